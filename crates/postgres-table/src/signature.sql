-- Changes with every DDL statement on the publication or on a relay's tables, because that gives some catalog row a new `xmin`. The tables
-- are those with a configured name, a known OID or a matching name, and their relatives. Indexes keep the cost independent of other tables.
-- The result ends in `+` unless `short_signature.sql` would give the same.
WITH RECURSIVE own AS (
    @1@
), descendant (oid, link) AS (
    SELECT inhrelid, xmin FROM pg_inherits WHERE inhparent = ANY (ARRAY(SELECT oid FROM own WHERE relhassubclass))
    UNION ALL
    SELECT next.* FROM descendant, LATERAL (SELECT inhrelid, xmin FROM pg_inherits WHERE inhparent = descendant.oid OFFSET 0) AS next
), ancestor (oid, link) AS (
    SELECT inhparent, xmin FROM pg_inherits WHERE inhrelid = ANY (ARRAY(SELECT oid FROM own WHERE relispartition))
    UNION ALL
    SELECT next.* FROM ancestor, LATERAL (SELECT inhparent, xmin FROM pg_inherits WHERE inhrelid = ancestor.oid OFFSET 0) AS next
), family AS (
    SELECT xmin, relnamespace FROM own
    UNION ALL
    SELECT xmin, relnamespace FROM pg_class WHERE oid = ANY (ARRAY(SELECT oid FROM descendant UNION ALL SELECT oid FROM ancestor))
), publication AS (
    SELECT oid, xmin FROM pg_publication WHERE pubname = @2@
)
SELECT concat(count(*), '/', sum(hashtext(xmin::text)),
              (SELECT '+' FROM own WHERE relhassubclass OR relispartition UNION ALL SELECT '+' FROM publication LIMIT 1)) FROM (
    SELECT xmin FROM family
    UNION ALL SELECT link FROM descendant
    UNION ALL SELECT link FROM ancestor
    UNION ALL SELECT xmin FROM pg_attribute
              WHERE attrelid = ANY (ARRAY(SELECT oid FROM own WHERE @3@)) AND attnum > 0
    UNION ALL SELECT xmin FROM pg_namespace WHERE oid = ANY (ARRAY(SELECT relnamespace FROM family))
    UNION ALL SELECT xmin FROM publication
    UNION ALL SELECT xmin FROM pg_publication_rel WHERE prpubid = (SELECT oid FROM publication)
    UNION ALL SELECT xmin FROM pg_publication_namespace WHERE pnpubid = (SELECT oid FROM publication)) AS versions
