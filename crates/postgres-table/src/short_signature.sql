-- Equals `signature.sql` while the tables have no relatives and the publication does not exist, but is cheaper to plan. The result changes when that
-- ends, because a table's first relative updates its row in `pg_class`.
WITH own AS (
    @1@
)
SELECT concat(count(*), '/', sum(hashtext(xmin::text))) FROM (
    SELECT xmin FROM own
    UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid = ANY (ARRAY(SELECT oid FROM own WHERE @3@)) AND attnum > 0
    UNION ALL SELECT xmin FROM pg_namespace WHERE oid = ANY (ARRAY(SELECT relnamespace FROM own))
    UNION ALL SELECT xmin FROM pg_publication WHERE pubname = @2@) AS versions
