
-- `format` is the version of the relay's stored state. pgoutbox rejects a version newer than it supports.
-- `probe_epoch` identifies the session that last set `timeline` to 0 to detect a rollback to format 0.
ALTER TABLE pgoutbox.relay
    ADD COLUMN IF NOT EXISTS format      integer NOT NULL DEFAULT 1,
    ADD COLUMN IF NOT EXISTS probe_epoch bigint;
