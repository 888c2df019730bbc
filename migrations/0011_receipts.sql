-- Delivery receipts: one entry per event with a final outcome. Read them with `pgoutbox trace`.
--
-- Each row packs the events of one table that one write settled. `relay` is the configured slot name, which shards share.
-- `keys` has 10 bytes per event: digests of its ID and its creation time. `details` has its time, partition and offset, and an
-- index into the JSON array in `outcomes`. The creation times are NULL unless every event has one.
CREATE TABLE IF NOT EXISTS pgoutbox.receipts (
    relay          text COLLATE "C" NOT NULL,
    table_oid      bigint           NOT NULL,
    table_name     text COLLATE "C" NOT NULL,
    written_at     timestamptz      NOT NULL DEFAULT clock_timestamp(),
    number         bigint           GENERATED ALWAYS AS IDENTITY,
    oldest_created timestamptz,
    newest_created timestamptz,
    settled_from   timestamptz      NOT NULL,
    outcomes       bytea            NOT NULL,
    details        bytea            NOT NULL,
    keys           bytea            NOT NULL,
    PRIMARY KEY (relay, table_oid, table_name, written_at, number)
);
COMMENT ON TABLE pgoutbox.receipts IS 'pgoutbox: the outcome of each event; see `pgoutbox trace`';

-- Rows that count as published but have no receipt. Retention keeps them.
CREATE TABLE IF NOT EXISTS pgoutbox.unaccounted (
    relay      text COLLATE "C" NOT NULL,
    table_oid  bigint           NOT NULL,
    table_name text COLLATE "C" NOT NULL,
    key        bytea            NOT NULL,
    id         text             NOT NULL,
    id_column  text             NOT NULL,
    created_at timestamptz,
    found_at   timestamptz      NOT NULL DEFAULT now(),
    PRIMARY KEY (relay, table_oid, key)
);
COMMENT ON TABLE pgoutbox.unaccounted IS 'pgoutbox: published rows without a receipt; see `pgoutbox audit`';

-- accounted_until  The audit has compared the rows committed before this time with the receipts.
-- expired_before   Rows created before this time need no receipt, because theirs may have expired.
-- cursors          Where the next audit of each table starts, as JSON.
CREATE TABLE IF NOT EXISTS pgoutbox.audit (
    relay           text COLLATE "C" PRIMARY KEY,
    accounted_until timestamptz,
    expired_before  timestamptz,
    cursors         text
);
COMMENT ON TABLE pgoutbox.audit IS 'pgoutbox: the progress of the receipt audit';
