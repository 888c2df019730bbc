-- One row: the INSERT's column and value lists, or the first obstacle to moving and its fix. No table is locked.
WITH pair AS (
    SELECT max(class.oid) FILTER (WHERE is_outbox) AS outbox, max(class.oid) FILTER (WHERE NOT is_outbox) AS schedule,
           bool_or(relrowsecurity) AS has_policies, bool_and(has_schema_privilege($role$, relnamespace, 'USAGE')) AS has_usage
    FROM (VALUES (true, parse_ident($outbox_name$)), (false, parse_ident($schedule_name$))) AS wanted (is_outbox, parts)
    JOIN pg_namespace AS schema ON nspname = parts[1]::name
    JOIN pg_class AS class ON relnamespace = schema.oid AND relname = parts[2]::name
), target AS (
    SELECT attname, attnum, atttypid, format_type(atttypid, atttypmod) AS type_name, $is_fresh$ AS is_fresh,
           attnotnull AND NOT atthasdef AS is_required,
           (SELECT CASE attgenerated WHEN '' THEN pg_get_expr(adbin, 0) END FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum) AS own_default,
           CASE WHEN attname = $mark$ THEN $unsent$ WHEN NOT atthasdef AND attidentity = '' THEN 'now()' END AS fresh_value
    FROM pg_attribute, pair WHERE attrelid = outbox AND attnum > 0 AND NOT attisdropped
), scheduled AS (
    SELECT attname AS source_name, atttypid AS source_type
    FROM pg_attribute, pair
    WHERE attrelid = schedule AND attnum > 0 AND NOT attisdropped
      AND attname NOT IN ($own_columns$)
), renamed AS (
    -- The outbox's columns that the schedule table has only under a former name.
    SELECT former_name, current_name,
           former_name IN (SELECT attname FROM target)
               OR count(*) OVER (PARTITION BY former_name) > 1 OR count(*) OVER (PARTITION BY current_name) > 1 AS is_ambiguous
    FROM unnest($former_names$::name[], $current_names$::name[]) AS recorded (former_name, current_name)
    WHERE former_name IN (SELECT source_name FROM scheduled) AND current_name NOT IN (SELECT source_name FROM scheduled)
), source AS (
    SELECT coalesce(current_name, source_name) AS attname, source_name, source_type
    FROM scheduled LEFT JOIN renamed ON former_name = source_name AND NOT is_ambiguous
), paired AS (
    SELECT *, CASE WHEN is_fresh THEN fresh_value WHEN source_type IS NOT NULL THEN quote_ident(source_name) END AS expression
    FROM target FULL JOIN source USING (attname)
), losses AS (
    -- For each loss in a vital column, the SQL that yields the column's name if the row `candidate` is older and has a blank there.
    SELECT format('CASE WHEN extract(epoch FROM candidate.schedule_created_at) * 1000000 <= %s AND (%s) THEN %L END', noticed_micros::bigint, CASE
               WHEN source_name IS NULL THEN 'true'
               -- In a key, the default with which the column was added is as wrong as NULL.
               WHEN attname = ANY ($key_columns$) THEN format('num_nulls(candidate.%1$I) = 1 OR concat(candidate.%1$I) = %2$L',
                                                              source_name, history -> 'columns' -> source_name::text ->> 'initial_default')
               ELSE format('num_nulls(candidate.%I) = 1', source_name)
           END, attname) AS name_if_lost
    FROM paired, (SELECT $history$::jsonb AS history) AS stored, jsonb_each_text(history -> 'losses') AS loss (lost_name, noticed_micros)
    WHERE attname = ANY ($vital_columns$) AND NOT is_fresh
      -- A loss also covers the outbox column that was renamed from the lost name, or has replaced it.
      AND (lost_name = coalesce(source_name, attname)
           OR lost_name NOT IN (SELECT attname FROM target) AND (lost_name, attname) IN (SELECT * FROM unnest($former_names$, $current_names$))
           OR (lost_name, attname) IN (SELECT * FROM unnest($replaced_names$, $replacement_names$)))
), new_id AS (
    -- The outbox's ID column, and the SQL for the ID that it has just given to the scheduled row at the `ctid` in the first parameter.
    SELECT attname, CASE
               WHEN NOT is_fresh AND expression IS NOT NULL THEN format('(SELECT %s FROM %s WHERE ctid = $1)', expression, $schedule_name$)
               WHEN own_default LIKE 'nextval(%' THEN replace(own_default, 'nextval(', 'currval(')
               WHEN is_fresh THEN format('currval(pg_get_serial_sequence(%L, %L))', $outbox_name$, attname)
           END AS id_sql
    FROM paired WHERE attname = ANY ($ids$) AND attnum > 0 ORDER BY array_position($ids$, attname::text) LIMIT 1
), obstacles (rank, obstacle, fix) AS (
    SELECT 1, 'the table or its outbox does not exist', NULL FROM pair WHERE outbox IS NULL OR schedule IS NULL
    UNION ALL
    SELECT 1, format('it belongs to the outbox `%s`', substr(comment, length($comment_prefix$) + 1)),
           format('set `schedule: {table: scheduled_NAME}` and run `init`, or take it over: `COMMENT ON TABLE %s IS NULL`', $schedule_name$)
    FROM pair, obj_description(schedule, 'pg_class') AS comment
    WHERE CASE WHEN outbox IS NOT NULL AND comment <> $comment$ THEN EXISTS (
        SELECT FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = relnamespace
        WHERE comment = concat($comment_prefix$, nspname, '.', relname) AND relkind IN ('r', 'p')) END
    UNION ALL
    SELECT 2, 'the table or its outbox has row-level security', 'disable row-level security, or remove `schedule`' FROM pair WHERE has_policies
    UNION ALL
    SELECT 3, 'the relay''s role lacks privileges', NULL FROM pair
    WHERE NOT has_usage OR NOT has_table_privilege($role$, outbox, 'INSERT')
       OR EXISTS (SELECT FROM unnest('{SELECT,UPDATE,DELETE}'::text[]) AS needed WHERE NOT has_table_privilege($role$, schedule, needed))
       OR EXISTS ($denied_sequences$)
    UNION ALL
    SELECT 4, format('column `%s` is ambiguous: the outbox has renamed such a column to `%s`', former_name, current_name),
           format('`ALTER TABLE %s RENAME %I TO %I`, or if it has other values, `ALTER TABLE %1$s ADD %3$I %4$s`',
                  $schedule_name$, former_name, current_name, type_name)
    FROM renamed JOIN target ON attname = current_name WHERE is_ambiguous AND NOT is_fresh
    UNION ALL
    SELECT 5, format('the outbox has no column `%s`', source_name),
           format('rename the column as in the outbox, or discard its values: `ALTER TABLE %s DROP %I`', $schedule_name$, source_name)
    FROM paired WHERE atttypid IS NULL AND attname <> 'deliver_at'
    UNION ALL
    SELECT 6, format('column `%s` has another type in the outbox', source_name),
           format('`ALTER TABLE %s ALTER %I DROP DEFAULT, ALTER %2$I TYPE %3$s USING %2$I%5$s::%3$s, ALTER %2$I SET DEFAULT %4$s`',
                  $schedule_name$, source_name, type_name, coalesce(own_default, 'NULL'),
                  -- There is no cast between two enums.
                  (SELECT '::text' FROM pg_type WHERE oid = atttypid AND typcategory IN ('E', 'A')))
    FROM paired WHERE NOT is_fresh AND atttypid <> source_type AND source_name <> 'deliver_at'
      AND NOT ARRAY[atttypid, source_type] <@ ARRAY['text'::regtype::oid, 'varchar'::regtype::oid]
    UNION ALL
    SELECT 7, format('the outbox requires column `%s`', attname),
           CASE WHEN attname IN ($own_columns$)
                THEN format('the schedule reserves that name: give the column a default, or `ALTER TABLE %s ALTER %I DROP NOT NULL`', $outbox_name$, attname)
                ELSE format('`ALTER TABLE %s ADD %I %s`, and fill it in the same transaction', $schedule_name$, attname, type_name) END
    FROM paired WHERE is_required AND NOT is_fresh AND expression IS NULL
)
SELECT obstacle, fix, targets, sources,
       -- A trigger may redirect the rows to an inheritance child, and PostgreSQL then reports none as inserted.
       -- `relhassubclass` can outlast the last child, which only costs `move.sql` a slower way of inserting.
       (SELECT relkind = 'r' AND relhassubclass AND (relhastriggers OR relhasrules) FROM pg_class, pair WHERE oid = outbox) AS may_redirect,
       -- The query for whether that row has reached the outbox or a child. `age` excludes an older row with the same ID.
       coalesce((SELECT format('SELECT EXISTS (SELECT FROM %s WHERE %I = %s AND age(xmin) <= 0)', $outbox_name$, attname, id_sql)
                 FROM new_id WHERE id_sql IS NOT NULL), 'SELECT false') AS has_arrived_sql,
       (SELECT 'array_remove(ARRAY[' || string_agg(name_if_lost, ', ' ORDER BY name_if_lost) || '], NULL)' FROM losses) AS lost_columns_sql
FROM (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) AS targets, string_agg(expression, ', ' ORDER BY attnum) AS sources
      FROM paired WHERE attnum > 0 AND expression IS NOT NULL) AS lists
LEFT JOIN (SELECT obstacle, fix FROM obstacles ORDER BY rank, obstacle LIMIT 1) AS first ON true
