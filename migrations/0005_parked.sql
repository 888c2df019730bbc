
-- Parked events: those that could not be delivered, and later events with the same ordering key. The relay
-- stores and retries them; manage them with `pgoutbox parked`. Rows whose `fate` is `skipped` or `dead`
-- remain until an operator deletes them.
--
-- An event is identified by its commit LSN, its ordinal in the transaction (which depends on the
-- configuration) and its ID. `unit_hash` stands in for the ordering key, which may be too long to index.
-- Bytes that the database encoding cannot represent are escaped; read them with `decode(VALUE, 'escape')`.
-- This applies to `column_values` only if `is_escaped` is true, and always to the other text columns.
-- A value that was too large to read is NULL, and `column_lengths` holds its length. Such values are in
-- a further row, whose `slot` ends in `/values/state`.
CREATE TABLE IF NOT EXISTS pgoutbox.parked (
    slot           text        NOT NULL,
    commit_lsn     pg_lsn      NOT NULL,
    ordinal        bigint      NOT NULL,
    id             text        NOT NULL,
    fate           text        NOT NULL CHECK (fate IN ('parked', 'halted', 'dead', 'skipped')),
    sink           text,
    destination    text        NOT NULL,
    key            text[],
    aggregate_id   text,
    event_type     text,
    code           text,
    reason         text,
    fix            text,
    class          text,
    attempts       bigint      NOT NULL DEFAULT 0,
    first_tried_at timestamptz,
    last_tried_at  timestamptz,
    committed_at   timestamptz NOT NULL,
    parked_at      timestamptz NOT NULL DEFAULT now(),
    skipped_at     timestamptz,
    skipped_by     text,
    skip_reason    text,
    xid            bigint      NOT NULL,
    table_schema   text        NOT NULL,
    table_name     text        NOT NULL,
    column_names   text[]      NOT NULL,
    column_types   bigint[]    NOT NULL,
    column_values  text[]      NOT NULL,
    column_lengths bigint[],
    is_escaped     boolean     NOT NULL,
    size           bigint      NOT NULL,
    id_hash        bigint      NOT NULL,
    unit_hash      bigint      NOT NULL,
    PRIMARY KEY (slot, commit_lsn, ordinal, id_hash)
);
CREATE INDEX IF NOT EXISTS parked_unit ON pgoutbox.parked (slot, unit_hash, commit_lsn, ordinal);
COMMENT ON TABLE pgoutbox.parked IS
    'pgoutbox: events that could not be delivered yet; see `pgoutbox parked`';
