-- A `Family` in JSON. The enclosing statement provides `class` from `pg_class`, `publication` from `pg_publication`,
-- and `tree` from tree.sql. `OFFSET 0` makes the planner look each row up by its index.
SELECT json_build_object(
    'publication', CASE WHEN publication.oid IS NOT NULL THEN json_build_object(
        'oid', publication.oid::bigint, 'xmin', publication.xmin::text::bigint, 'publishes_inserts', publication.pubinsert,
        'has_all_tables', publication.puballtables, 'is_via_root', publication.pubviaroot) END,
    'table', (array_agg(facts) FILTER (WHERE kinship = 'self'))[1],
    'ancestors', coalesce(array_agg(facts) FILTER (WHERE kinship = 'ancestor'), '{}'),
    'children', coalesce(array_agg(facts) FILTER (WHERE kinship = 'child'), '{}'),
    'unlogged_partition', CASE WHEN class.relkind = 'p' THEN (
        SELECT json_build_object('schema', (SELECT nspname FROM pg_namespace WHERE oid = relnamespace), 'table', relname)
        FROM unnest(tree.members) AS part
        CROSS JOIN LATERAL (
            SELECT relnamespace, relname FROM pg_class WHERE oid = part AND relkind = 'r' AND relpersistence = 'u' OFFSET 0) AS unlogged
        ORDER BY part LIMIT 1) END,
    -- A row filter has no effect if the publication also has the table's schema.
    'row_filter', (
        SELECT $row_filter$ FROM pg_publication_rel
        WHERE prpubid = publication.oid AND prrelid = class.oid AND prqual IS NOT NULL
          AND NOT EXISTS (SELECT FROM pg_publication_namespace WHERE pnpubid = publication.oid AND pnnspid = class.relnamespace)))
FROM (SELECT class.oid, 'self' AS kinship
      UNION ALL
      SELECT relid::oid, 'ancestor' FROM pg_partition_ancestors(class.oid) WHERE class.relispartition AND relid <> class.oid
      UNION ALL
      SELECT child, 'child' FROM unnest(tree.members) AS child WHERE class.relkind = 'r' AND child <> class.oid) AS member
CROSS JOIN LATERAL (
    SELECT json_build_object(
        'oid', own.oid::bigint, 'kind', own.relkind, 'persistence', own.relpersistence,
        'table_entry', (
            SELECT json_build_object('oid', oid::bigint, 'xmin', xmin::text::bigint, 'columns', prattrs::smallint[])
            FROM pg_publication_rel WHERE prpubid = publication.oid AND prrelid = own.oid),
        'schema_entry', (
            SELECT json_build_object(
                'oid', oid::bigint, 'xmin', xmin::text::bigint,
                -- ALTER TABLE ... SET SCHEMA rewrites this row.
                'moved_by', (SELECT xmin::text::bigint FROM pg_depend
                             WHERE classid = 'pg_class'::regclass AND objid = own.oid AND refclassid = 'pg_namespace'::regclass))
            FROM pg_publication_namespace WHERE pnpubid = publication.oid AND pnnspid = own.relnamespace)) AS facts
    FROM pg_class AS own WHERE own.oid = member.oid OFFSET 0) AS described
