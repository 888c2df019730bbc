-- One row, if the schedule table exists: its columns. No privilege is needed, and no table is locked.
WITH schedule AS (
    SELECT oid, relnamespace FROM pg_class
    WHERE relnamespace = to_regnamespace('pgoutbox') AND relname = (parse_ident($schedule_name$))[2]::name
)
SELECT concat(system_identifier, '/', schedule.oid) AS identity,
       (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS now_micros,
       (SELECT json_agg(json_build_object(
                   'name', attname, 'number', attnum, 'is_own', attname IN ('deliver_at', $own_columns$),
                   -- A rewrite or a restore forgets `attmissingval`, which leaves only the current default, if that is a literal.
                   'initial_default', coalesce(array_to_string(attmissingval, ''), (
                       SELECT CASE WHEN expression !~ '[^0-9]' THEN expression
                                   ELSE replace(substring(expression FROM '^''(.*)''::'), '''''', '''') END
                       FROM (SELECT CASE attgenerated WHEN '' THEN pg_get_expr(adbin, 0) END AS expression
                             FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum) AS own))) ORDER BY attnum)
        FROM pg_attribute WHERE attrelid = schedule.oid AND attnum > 0 AND NOT attisdropped) AS columns,
       EXISTS (SELECT FROM pg_class AS state JOIN pg_attribute ON attrelid = state.oid AND attname = 'polled'
               WHERE state.relnamespace = schedule.relnamespace AND state.relname = 'relay'
                 AND has_schema_privilege(state.relnamespace, 'USAGE') AND has_table_privilege(state.oid, 'SELECT')) AS has_state
FROM schedule, pg_control_system()
