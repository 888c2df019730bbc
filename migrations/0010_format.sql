
-- `format` is the version of the relay's stored state. A binary refuses a row with a newer one.
-- `probe_epoch` is the session that last set `timeline` to 0 in order to detect a rollback to format 0.
ALTER TABLE pgoutbox.relay
    ADD COLUMN IF NOT EXISTS format      integer NOT NULL DEFAULT 1,
    ADD COLUMN IF NOT EXISTS probe_epoch bigint;
