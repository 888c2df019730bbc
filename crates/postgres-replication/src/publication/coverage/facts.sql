-- The `RelationFacts` of the tables with the schemas $1 and the names $2, and then of their inheritance children, for
-- publication $3. `pg_publication_tables` would lock every table, so this reads the catalogs behind it.
-- For each table, $4 and $5 say whether it has `retention` and a `schedule`, and $6 names its `mark` column. They may be empty.
SELECT wanted.index - 1 AS index,
       CASE WHEN class.oid <> wanted.root THEN json_build_object(
           'schema', (SELECT nspname FROM pg_namespace WHERE oid = class.relnamespace), 'table', class.relname) END AS child,
       ($family$) AS family,
       -- An inheritance child is read through its parent, and needs no privileges.
       ARRAY(
           SELECT format('GRANT %s TO %I', missing.privilege, current_user)
           FROM format('%s.%I', class.relnamespace::regnamespace, class.relname) AS table_name
           CROSS JOIN LATERAL (
               SELECT 1, format('USAGE ON SCHEMA %s', class.relnamespace::regnamespace)
               WHERE NOT has_schema_privilege(class.relnamespace, 'USAGE')
               UNION ALL
               SELECT 2, format('SELECT ON %s', table_name) WHERE NOT has_any_column_privilege(class.oid, 'SELECT')
               UNION ALL
               SELECT 3, format('DELETE ON %s', table_name) WHERE wanted.has_retention AND NOT has_table_privilege(class.oid, 'DELETE')
               UNION ALL
               SELECT 4, format('UPDATE (%I) ON %s', attname, table_name) FROM pg_attribute
               WHERE attrelid = class.oid AND attname = wanted.status_column::name AND NOT has_column_privilege(attrelid, attnum, 'UPDATE')
               UNION ALL
               SELECT 5, format('INSERT ON %s', table_name) WHERE wanted.has_schedule AND NOT has_any_column_privilege(class.oid, 'INSERT')
               UNION ALL
               -- An insert needs the sequences of the column defaults.
               SELECT 6, format('USAGE ON SEQUENCE %s.%I', counter.relnamespace::regnamespace, counter.relname) FROM pg_attrdef
               JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = pg_attrdef.oid AND refclassid = 'pg_class'::regclass
               JOIN pg_sequence ON seqrelid = refobjid
               JOIN pg_class AS counter ON counter.oid = seqrelid
               WHERE wanted.has_schedule AND adrelid = class.oid AND NOT has_sequence_privilege(seqrelid, 'USAGE, UPDATE')
               ) AS missing (step, privilege)
           WHERE class.oid = wanted.root ORDER BY missing.step) AS missing_grants,
       ARRAY(
           SELECT facts FROM unnest(CASE WHEN class.relkind = 'p' THEN tree.members ELSE ARRAY[class.oid] END) AS member
           CROSS JOIN LATERAL (
               SELECT part.oid <> class.oid AS is_partition, relkind AS kind,
                      json_build_object('schema', (SELECT nspname FROM pg_namespace WHERE oid = part.relnamespace), 'table', relname) AS name,
                      coalesce((SELECT true FROM pg_publication_rel WHERE prpubid = publication.oid AND prrelid = part.oid),
                               (SELECT true FROM pg_publication_namespace WHERE pnpubid = publication.oid AND pnnspid = part.relnamespace),
                               false) AS is_listed,
                      relreplident = 'f' OR (
                          SELECT count(*) > 0 FROM pg_index
                          WHERE indrelid = part.oid AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END)
                          AS has_replica_identity
               FROM pg_class AS part WHERE part.oid = member OFFSET 0) AS facts) AS partition_tree,
       ARRAY(
           SELECT facts FROM (
               SELECT attname AS name, attnum AS number, nullif(attgenerated, '') AS generated
               FROM pg_attribute WHERE attrelid = class.oid AND attnum > 0 AND NOT attisdropped) AS facts
           ORDER BY number) AS columns,
       -- The column `pubgencols` exists from PostgreSQL 18 on.
       (SELECT to_jsonb(own) ->> 'pubgencols' = 's' FROM pg_publication AS own WHERE pubname = $3::text::name) IS TRUE
           AS publishes_generated,
       ARRAY(
           SELECT json_build_object('oid', prrelid::bigint, 'sql_name', prrelid::regclass::text)
           FROM pg_publication_rel WHERE publication.puballtables AND prpubid = publication.oid ORDER BY oid) AS exceptions
FROM (
    SELECT named.index, class.oid AS root, member AS oid, named.has_retention, named.has_schedule, named.status_column
    FROM unnest($1::text[], $2::text[], $4::boolean[], $5::boolean[], $6::text[])
         WITH ORDINALITY AS named (schema, name, has_retention, has_schedule, status_column, index)
    JOIN pg_namespace AS schema ON schema.nspname = named.schema::name
    JOIN pg_class AS class ON class.relnamespace = schema.oid AND class.relname = named.name::name
    CROSS JOIN unnest(CASE WHEN class.relkind = 'r' AND class.relhassubclass THEN ($tree$) ELSE ARRAY[class.oid] END) AS member
    ) AS wanted
CROSS JOIN LATERAL (SELECT * FROM pg_class WHERE oid = wanted.oid OFFSET 0) AS class
LEFT JOIN pg_publication AS publication ON publication.pubname = $3::text::name
CROSS JOIN LATERAL ($tree$) AS tree
ORDER BY class.oid <> wanted.root, wanted.index, class.oid
