
-- Store the initial polling position, unless that would skip rows. An existing position is kept.
-- A new relay also gets a random salt for its deduplication IDs.
WITH created AS (
    INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, created_at,
                                published_from, published_to, published_at, polled)
    SELECT $slot$,
           system_identifier::text,
           1, '0/0', now(), pg_current_snapshot(), pg_current_snapshot(), now(),
           json_build_object('lsn', '0/0', 'rows', 0)
    FROM pg_control_system()
    WHERE NOT ($has_rows$)
    ON CONFLICT DO NOTHING
    RETURNING slot
)
INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, home, published_of)
SELECT slot || '/state', '', 0, '0/0', NULL, replace(gen_random_uuid()::text, '-', '')
FROM created
ON CONFLICT DO NOTHING;
