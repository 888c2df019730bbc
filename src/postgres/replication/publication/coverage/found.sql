-- What publication $3 publishes of the tables with the schemas $1 and the names $2. `pg_publication_tables` and
-- `pg_partition_tree` would lock every table, so this reads the catalogs behind them.
SELECT wanted.index - 1 AS index, class.relkind AS kind, class.relpersistence AS persistence, own.is_published,
       (SELECT $row_filter$ WHERE prqual IS NOT NULL AND own.is_published) AS row_filter,
       coalesce(attributes.published, '{}') AS published_columns,
       coalesce(attributes.generated, '{}') AS generated_columns,
       coalesce(attributes.virtual, '{}') AS virtual_columns,
       coalesce(attributes.unpublished, '{}') AS unpublished_columns,
       (NOT pubviaroot AND (family.has_leaves AND (cover.is_covered OR cover.has_covered_ancestor)
                            OR family.has_listed_partition AND NOT puballtables)) IS TRUE AS publishes_partitions,
       family.unlogged[1] AS unlogged_partition,
       coalesce(family.keyless, '{}') AS keyless,
       coalesce(family.partitions, '{}') AS partitions,
       -- From PostgreSQL 19 on, a publication of all tables can have exceptions. This keeps those of other tables.
       CASE WHEN puballtables THEN (
           SELECT 'SET ALL TABLES' || coalesce(' EXCEPT (TABLE ' || string_agg(other.prrelid::regclass::text, ', ' ORDER BY other.oid) || ')', '')
           FROM pg_publication_rel AS other
           WHERE other.prpubid = publication.oid AND other.prrelid <> ALL (family.lineage)) END AS include
FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS wanted (schema, name, index)
JOIN pg_namespace AS schema ON schema.nspname = wanted.schema::name
JOIN pg_class AS class ON class.relnamespace = schema.oid AND class.relname = wanted.name::name
LEFT JOIN (SELECT *, to_jsonb(it) ->> 'pubgencols' AS generated FROM pg_publication AS it WHERE pubname = $3::text::name OFFSET 0)
    AS publication ON true
-- A row filter has no effect if the publication also has the table's schema.
LEFT JOIN LATERAL (
    SELECT prrelid, prqual, prattrs FROM pg_publication_rel
    WHERE prpubid = publication.oid AND prrelid = class.oid
      AND NOT EXISTS (SELECT FROM pg_publication_namespace WHERE pnpubid = publication.oid AND pnnspid = schema.oid) OFFSET 0) AS entry ON true
-- The table with its ancestors (depth -1) and its partitions.
CROSS JOIN LATERAL (
    WITH RECURSIVE tree (oid, depth) AS (
        SELECT class.oid, 0
        UNION ALL SELECT inhrelid, depth + 1 FROM pg_inherits JOIN tree ON inhparent = tree.oid WHERE class.relkind = 'p')
    SELECT bool_or(is_listed AND depth = 0) AS is_listed,
           bool_or(is_listed AND depth < 0) AS has_listed_ancestor,
           bool_or(is_listed AND depth > 0) AS has_listed_partition,
           bool_or(relkind = 'r' AND depth > 0) AS has_leaves,
           array_agg(oid) FILTER (WHERE depth <= 0) AS lineage,
           array_agg(name) FILTER (WHERE depth > 0) AS partitions,
           array_agg(name) FILTER (WHERE depth > 0 AND relkind = 'r' AND relpersistence = 'u') AS unlogged,
           array_agg(name) FILTER (WHERE depth >= 0 AND relkind = 'r' AND NOT has_identity) AS keyless
    FROM (SELECT * FROM tree
          UNION ALL SELECT relid::oid, -1 FROM pg_partition_ancestors(class.oid) WHERE class.relispartition AND relid <> class.oid) AS member
    CROSS JOIN LATERAL (
        SELECT relkind, relpersistence,
               json_build_object('schema', (SELECT nspname FROM pg_namespace WHERE oid = part.relnamespace), 'table', relname) AS name,
               coalesce((SELECT true FROM pg_publication_rel WHERE prpubid = publication.oid AND prrelid = part.oid),
                        (SELECT true FROM pg_publication_namespace WHERE pnpubid = publication.oid AND pnnspid = part.relnamespace),
                        false) AS is_listed,
               relreplident = 'f' OR (SELECT count(*) > 0 FROM pg_index WHERE indrelid = part.oid AND
                                      CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END) AS has_identity
        FROM pg_class AS part WHERE part.oid = member.oid OFFSET 0) AS facts) AS family
-- In a publication of all tables, an entry is an exception.
CROSS JOIN LATERAL (
    SELECT CASE WHEN puballtables THEN NOT (family.is_listed OR family.has_listed_ancestor) ELSE family.is_listed END AS is_covered,
           CASE WHEN puballtables THEN class.relispartition AND NOT family.has_listed_ancestor
                ELSE family.has_listed_ancestor END AS has_covered_ancestor) AS cover
-- Whether rows arrive under the table's own name.
CROSS JOIN LATERAL (
    SELECT class.relkind IN ('r', 'p') AND class.relpersistence = 'p'
           AND CASE WHEN pubviaroot THEN cover.is_covered AND NOT cover.has_covered_ancestor
                    ELSE class.relkind = 'r' AND (cover.is_covered OR cover.has_covered_ancestor) END AS is_published) AS own
-- Before PostgreSQL 18, generated columns are never published.
CROSS JOIN LATERAL (
    SELECT array_agg(attname::text ORDER BY attnum) FILTER (WHERE is_sent) AS published,
           array_agg(attname::text ORDER BY attnum) FILTER (WHERE attgenerated <> '' AND NOT is_sent) AS generated,
           array_agg(attname::text ORDER BY attnum) FILTER (WHERE attgenerated = 'v') AS virtual,
           array_agg(attname::text ORDER BY attnum) FILTER (WHERE attgenerated = '' AND own.is_published AND NOT is_sent) AS unpublished
    FROM pg_attribute
    CROSS JOIN LATERAL (
        SELECT own.is_published AND coalesce(attnum = ANY (prattrs), attgenerated = '' OR attgenerated = 's' AND publication.generated = 's', false)
            AS is_sent) AS sent
    WHERE attrelid = class.oid AND attnum > 0 AND NOT attisdropped) AS attributes
