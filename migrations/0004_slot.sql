-- Create the replication slot if it does not exist. This waits for open transactions to finish.
-- On PostgreSQL 17 and later, it is a failover slot.
DO $pgoutbox$
DECLARE
    existed boolean := EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $slot$);
BEGIN
    IF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = $publication$) THEN
        RAISE EXCEPTION 'publication % does not exist; see the errors above', $publication$;
    END IF;
    IF NOT existed AND EXISTS (SELECT FROM pgoutbox.relay WHERE slot = $slot$) THEN
        RAISE EXCEPTION 'slot % is gone; run `pgoutbox check` for the recovery', $slot$;
    END IF;
    IF NOT existed AND ($has_rows$) THEN
        $demand_choice$;
    END IF;
    PERFORM set_config('pgoutbox.began_at',
                       CASE WHEN existed THEN '' ELSE clock_timestamp()::text END, false);
    PERFORM set_config('pgoutbox.before',
                       CASE WHEN existed THEN '' ELSE pg_current_snapshot()::text END, false);
END
$pgoutbox$;
SELECT format('SELECT pg_create_logical_replication_slot(%L, ''pgoutput''%s)', $slot$,
              CASE WHEN current_setting('server_version_num')::integer >= 170000
                   THEN ', failover => true' END)
WHERE current_setting('pgoutbox.began_at', true) <> ''
\gexec

-- The slot lacks the rows that were committed while it was created.
DO $pgoutbox$
BEGIN
    IF current_setting('pgoutbox.began_at', true) <> '' AND ($has_rows$) THEN
        PERFORM pg_drop_replication_slot($slot$);
        $demand_choice$;
    END IF;
END
$pgoutbox$;

-- Record the slot in the relay state.
-- A new relay also gets a random salt for its deduplication IDs.
WITH created AS (
    INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, created_at,
                                published_from, published_to, published_at)
    SELECT slot.slot_name,
           control.system_identifier::text,
           ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint,
           slot.confirmed_flush_lsn,
           nullif(current_setting('pgoutbox.began_at'), '')::timestamptz,
           nullif(current_setting('pgoutbox.before'), '')::pg_snapshot,
           nullif(current_setting('pgoutbox.before'), '')::pg_snapshot,
           nullif(current_setting('pgoutbox.began_at'), '')::timestamptz
    FROM pg_replication_slots AS slot, pg_control_system() AS control
    WHERE slot.slot_name = $slot$
    ON CONFLICT DO NOTHING
    RETURNING slot
)
INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, home, published_of)
SELECT slot || '/state', '', 0, '0/0', NULL, replace(gen_random_uuid()::text, '-', '')
FROM created
ON CONFLICT DO NOTHING;
