-- The inbox records which messages each consumer has processed. A handler claims a message in the same
-- transaction as its own changes, so both commit or both roll back; see docs/inbox.md.
--
-- The primary key has no further columns, because they would allow a message to be claimed twice. There is
-- no secondary index, because the table is written for every message and is not otherwise queried.
CREATE SCHEMA IF NOT EXISTS pgoutbox;
CREATE TABLE IF NOT EXISTS pgoutbox.inbox (
    consumer    text        NOT NULL,
    message_id  text        NOT NULL,
    received_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (consumer, message_id)
);

-- Counts duplicates. Unlike a counter row, a sequence does not block concurrent handlers or roll back.
CREATE SEQUENCE IF NOT EXISTS pgoutbox.inbox_duplicates;
GRANT SELECT ON SEQUENCE pgoutbox.inbox_duplicates TO PUBLIC;

-- Returns true if the message is new to this consumer. Waits for any open transaction that has claimed it.
CREATE OR REPLACE FUNCTION pgoutbox.claim(consumer text, message_id text) RETURNS boolean
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO pgoutbox.inbox VALUES ($1, $2) ON CONFLICT DO NOTHING;
    IF FOUND THEN
        RETURN true;
    END IF;
    PERFORM pg_catalog.nextval('pgoutbox.inbox_duplicates');
    RETURN false;
END
$$;

-- Deletes messages older than `keep`. Scans the table once and commits every 100 blocks, so it needs no
-- index and holds locks only briefly.
CREATE OR REPLACE PROCEDURE pgoutbox.clean_inbox(keep interval)
LANGUAGE plpgsql AS $$
DECLARE
    since timestamptz := pg_catalog.now() - keep;
    blocks bigint := pg_catalog.pg_relation_size('pgoutbox.inbox')
                     / pg_catalog.current_setting('block_size')::bigint;
BEGIN
    FOR block IN 0..blocks BY 100 LOOP
        DELETE FROM pgoutbox.inbox
        WHERE ctid >= pg_catalog.format('(%s,0)', block)::tid
          AND ctid < pg_catalog.format('(%s,0)', block + 100)::tid
          AND received_at < since;
        COMMIT;
    END LOOP;
END
$$;
