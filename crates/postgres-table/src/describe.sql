-- Describes the tables named by parameters 1 and 2, those that match the patterns 3 and 4, and those with the OIDs in 5.
-- Parameter 6 is the publication, 7 is tree.sql, and 8 is family.sql.
-- No table is locked, so a migration of one does not block this.
WITH wanted AS MATERIALIZED (
    SELECT oid, bool_or(is_configured) AS is_configured FROM (
        SELECT class.oid, true AS is_configured
        FROM unnest(@1@::text[], @2@::text[]) AS named (schema, name)
        JOIN pg_namespace AS schema ON schema.nspname = named.schema::name
        JOIN pg_class AS class ON class.relnamespace = schema.oid AND class.relname = named.name::name
        UNION ALL
        SELECT class.oid, true
        FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
        WHERE cardinality(@3@::text[]) > 0 AND class.relkind IN ('r', 'p') AND NOT class.relispartition
          AND schema.nspname !~ '^(pg_.*|information_schema|pgoutbox)$'
          AND EXISTS (SELECT FROM unnest(@3@::text[], @4@::text[]) AS pattern (schema, name)
                      WHERE schema.nspname ~ pattern.schema AND class.relname ~ pattern.name)
        UNION ALL
        SELECT unnest(@5@::bigint[])::oid, false) AS found
    GROUP BY oid
)
SELECT class.oid::bigint, wanted.is_configured,
       json_build_object('schema', schema.nspname, 'table', class.relname) AS name,
       tree.members::bigint[], class.relkind = 'p' AS is_partitioned, class.relowner::regrole::text AS owner,
       ARRAY(
           SELECT member::bigint FROM unnest(tree.members) AS member
           CROSS JOIN LATERAL (SELECT relname, (SELECT nspname FROM pg_namespace WHERE oid = relnamespace) AS nspname
                               FROM pg_class WHERE oid = member OFFSET 0) AS own
           WHERE cardinality(@3@::text[]) > 0 AND class.relkind = 'p' AND member <> class.oid
             AND EXISTS (SELECT FROM unnest(@3@::text[], @4@::text[]) AS pattern (schema, name)
                         WHERE own.nspname ~ pattern.schema AND own.relname ~ pattern.name)) AS matching_partitions,
       coalesce(has_schema_privilege(schema.oid, 'USAGE') AND has_table_privilege(class.oid, 'SELECT'), false) AS is_granted,
       coalesce(has_schema_privilege(schema.oid, 'USAGE') AND has_any_column_privilege(class.oid, 'SELECT'), false) AS has_column_privilege,
       -- The catalog row of a system column keeps the ID of the transaction that created the table.
       ((SELECT xmin FROM pg_publication_rel WHERE prpubid = publication.oid AND prrelid = class.oid)
        = (SELECT xmin FROM pg_attribute WHERE attrelid = class.oid AND attnum = -1)) IS FALSE AS is_published_late,
       row_security_active(class.oid) AS hides_rows,
       class.relnatts AS last_column_number, (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint) AS next_xid,
       -- The stored state may be missing, have an old format or be closed to this role, and an error would abort the caller's transaction.
       (SELECT count(*) = 2 FROM pg_class AS state JOIN pg_attribute ON attrelid = state.oid AND attname IN ('resend', 'epoch')
        WHERE state.relname = 'relay' AND state.relnamespace = to_regnamespace('pgoutbox')
          AND has_schema_privilege(state.relnamespace, 'USAGE') AND has_table_privilege(state.oid, 'SELECT')) AS may_read_state,
       ARRAY(
           SELECT json_build_object(
               'name', attname, 'number', attnum, 'own_type', atttypid::text, 'is_short', attlen > 0, 'is_nullable', NOT attnotnull,
               'category', type.typcategory, 'is_custom', type.typtype = 'd' OR attcollation >= 16384,
               -- The modifier of a domain is on the innermost one.
               'modifier', CASE WHEN type.typtype <> 'd' THEN nullif(atttypmod, -1) ELSE (
                   WITH RECURSIVE base AS (
                       SELECT type.oid AS next, -1 AS typtypmod
                       UNION ALL SELECT own.typbasetype, own.typtypmod FROM base JOIN pg_type AS own ON own.oid = base.next)
                   SELECT nullif(max(typtypmod), -1) FROM base) END,
               'is_computed', attidentity <> '' OR attgenerated <> '',
               -- A partitioned table has no rows, so only its partitions record this value.
               'fast_default', CASE WHEN atthasmissing THEN array_to_string(attmissingval, '') WHEN class.relkind = 'p' THEN (
                   SELECT array_to_string(own.attmissingval, '') FROM pg_attribute AS own
                   WHERE own.attrelid = ANY (tree.members) AND own.attname = pg_attribute.attname AND own.atthasmissing LIMIT 1) END,
               'labels', CASE WHEN type.typtype = 'e' THEN ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = type.oid ORDER BY enumsortorder) END,
               -- pgoutput reports the base type of a domain.
               'type_oid', CASE WHEN type.typtype <> 'd' THEN type.oid::bigint ELSE (
                   WITH RECURSIVE base AS (
                       SELECT type.oid, type.typbasetype
                       UNION ALL SELECT next.oid, next.typbasetype FROM base JOIN pg_type AS next ON next.oid = base.typbasetype)
                   SELECT oid::bigint FROM base WHERE typbasetype = 0) END,
               'default', CASE WHEN attidentity <> '' THEN 'nextval()' WHEN attgenerated <> '' THEN 'generated'
                               WHEN atthasdef THEN (SELECT pg_get_expr(adbin, 0) FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum)
                               ELSE type.typdefault END)
           FROM pg_attribute
           CROSS JOIN LATERAL (SELECT oid, typtype, typcategory, typbasetype, typdefault FROM pg_type WHERE oid = atttypid OFFSET 0) AS type
           WHERE attrelid = class.oid AND attnum > 0 AND NOT attisdropped
           ORDER BY attnum) AS columns,
       ARRAY(
           SELECT json_build_object('column', used.attnum, 'name', seqrelid::regclass::text, 'increment', seqincrement, 'cache', seqcache)
           FROM (SELECT refobjsubid AS attnum, objid AS sequence FROM pg_depend
                 WHERE refclassid = 'pg_class'::regclass AND refobjid = class.oid AND classid = 'pg_class'::regclass AND deptype = 'i'
                 UNION ALL
                 SELECT adnum, link.refobjid FROM pg_attrdef CROSS JOIN LATERAL (
                     SELECT refobjid FROM pg_depend
                     WHERE classid = 'pg_attrdef'::regclass AND objid = pg_attrdef.oid AND refclassid = 'pg_class'::regclass OFFSET 0) AS link
                 WHERE adrelid = class.oid) AS used
           CROSS JOIN LATERAL (SELECT * FROM pg_sequence WHERE seqrelid = used.sequence OFFSET 0) AS own
           WHERE seqincrement <> 1 OR seqcache > 1) AS unordered_sequences,
       -- A unique index does not span inheritance children.
       (SELECT ARRAY(SELECT attname::text FROM pg_attribute
                     WHERE attrelid = class.oid AND attnum = ANY (indkey[0:indnkeyatts - 1]) ORDER BY attnum)
        FROM pg_index
        WHERE indrelid = class.oid AND indisunique AND indisvalid AND indpred IS NULL AND indexprs IS NULL
          AND (class.relkind = 'p' OR cardinality(tree.members) = 1)
        ORDER BY indisprimary DESC, indexrelid LIMIT 1) AS key,
       CASE WHEN publication.oid IS NOT NULL THEN (@8@) END AS family
FROM wanted
JOIN pg_class AS class ON class.oid = wanted.oid
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
LEFT JOIN pg_publication AS publication ON publication.pubname = @6@::text::name
CROSS JOIN LATERAL (@7@) AS tree
ORDER BY class.oid
