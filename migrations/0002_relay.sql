-- Relay state. A row records that a slot has existed, which distinguishes a lost slot from a first start.
-- The slot itself stores the WAL position. `created_at` is NULL if another client created the slot.
CREATE SCHEMA IF NOT EXISTS pgoutbox;
CREATE TABLE IF NOT EXISTS pgoutbox.relay (
    slot              text        PRIMARY KEY,
    system_identifier text        NOT NULL,
    timeline          bigint      NOT NULL,
    created_lsn       pg_lsn      NOT NULL,
    created_at        timestamptz,
    updated_at        timestamptz NOT NULL DEFAULT now()
);
COMMENT ON TABLE pgoutbox.relay IS
    'pgoutbox: one row a slot that was created or adopted; delete it only to begin afresh';

-- Columns added since the first release. A value is NULL until it is known.
--
-- slot_limit      Upper bound on confirmed positions. A slot beyond it was recreated under the same name.
-- published_from  Rows visible in this snapshot predate the slot.
-- published_to    All other rows visible in this snapshot are published.
-- published_at    Time at which `published_to` was taken.
-- published_of    Identity of each table and its publication entry since that time.
-- home            OID of this table, which `pg_upgrade` preserves and `pg_dump` does not.
-- epoch           Fencing token, incremented per session. Only the latest session writes to `pgoutbox.parked`.
-- polled          Polling progress through the rows that are not visible in `published_to`.
-- held_by         Process that holds the polling lease.
-- held_until      Expiry time of that lease.
-- resend          Latest `pgoutbox resend` request and its progress.
--
-- A polling relay has no replication slot, so its `slot` column holds the relay's name.
ALTER TABLE pgoutbox.relay
    ADD COLUMN IF NOT EXISTS slot_limit     pg_lsn,
    ADD COLUMN IF NOT EXISTS published_from pg_snapshot,
    ADD COLUMN IF NOT EXISTS published_to   pg_snapshot,
    ADD COLUMN IF NOT EXISTS published_at   timestamptz,
    ADD COLUMN IF NOT EXISTS published_of   text,
    ADD COLUMN IF NOT EXISTS home           oid DEFAULT 'pgoutbox.relay'::regclass,
    ADD COLUMN IF NOT EXISTS epoch          bigint NOT NULL DEFAULT 0,
    ADD COLUMN IF NOT EXISTS polled         text,
    ADD COLUMN IF NOT EXISTS held_by        text,
    ADD COLUMN IF NOT EXISTS held_until     timestamptz,
    ADD COLUMN IF NOT EXISTS resend         jsonb;
