-- One row, if the schedule table exists: its columns and those of its outbox. No privilege is needed, and no table is locked.
WITH schedule AS (
    SELECT oid, relfilenode, relnamespace FROM pg_class
    WHERE relnamespace = to_regnamespace('pgoutbox') AND relname = (parse_ident($schedule_name$))[2]::name
), outbox AS (
    SELECT class.oid FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = relnamespace
    WHERE nspname = (parse_ident($outbox_name$))[1]::name AND relname = (parse_ident($outbox_name$))[2]::name
), drops AS (
    -- The transactions that have dropped a column. The one that created the table, and with it `ctid`, destroyed no values.
    SELECT dropped.xmin::text AS dropped_by FROM schedule
    JOIN pg_attribute AS dropped ON dropped.attrelid = schedule.oid AND dropped.attisdropped
    JOIN pg_attribute AS created ON created.attrelid = schedule.oid AND created.attname = 'ctid'
    WHERE dropped.xmin::text <> created.xmin::text
)
SELECT concat(system_identifier, '/', schedule.oid) AS identity, relfilenode::bigint AS file,
       (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS now_micros,
       (SELECT json_agg(json_build_object(
                   'name', attname, 'number', attnum, 'is_own', attname IN ('deliver_at', $own_columns$),
                   'has_default', atthasdef, 'initial_default', array_to_string(attmissingval, ''),
                   'was_defined_with_drop', pg_attribute.xmin::text IN (SELECT dropped_by FROM drops)) ORDER BY attnum)
        FROM pg_attribute WHERE attrelid = schedule.oid AND attnum > 0 AND NOT attisdropped) AS columns,
       (SELECT coalesce(json_agg(json_build_object('name', attname, 'number', attnum, 'is_fresh', $is_fresh$) ORDER BY attnum), '[]')
        FROM pg_attribute, outbox WHERE attrelid = outbox.oid AND attnum > 0 AND NOT attisdropped) AS outbox_columns,
       EXISTS (SELECT FROM drops) AS has_dropped_column,
       EXISTS (SELECT FROM pg_class AS state JOIN pg_attribute ON attrelid = state.oid AND attname = 'polled'
               WHERE state.relnamespace = schedule.relnamespace AND state.relname = 'relay'
                 AND has_schema_privilege(state.relnamespace, 'USAGE') AND has_table_privilege(state.oid, 'SELECT')) AS has_state
FROM schedule, pg_control_system()
