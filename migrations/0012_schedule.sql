-- The schedule table. INSERT schedules an event, UPDATE reschedules it, and DELETE cancels it.
-- It has the outbox's columns, except those that get fresh values when the relay moves the row.
DECLARE
    outbox pg_class := (SELECT class FROM pg_class AS class WHERE oid = $outbox_name$::regclass);
    schedule text := $schedule_name$;
    item text;
BEGIN
    IF outbox.relrowsecurity THEN
        RAISE 'a schedule table would bypass the row-level security of the outbox';
    END IF;
    IF to_regclass(schedule) IS NOT NULL THEN
        RETURN;
    END IF;
    IF to_regnamespace('pgoutbox') IS NULL THEN
        CREATE SCHEMA pgoutbox;
    END IF;
    -- Dead rows collect at the start of the index that the relay polls, so vacuum runs early.
    CREATE TABLE $schedule$ (LIKE $outbox$ INCLUDING DEFAULTS)
        WITH (autovacuum_vacuum_scale_factor = 0.02, vacuum_index_cleanup = on);
    FOR item IN SELECT attname FROM pg_attribute WHERE attrelid = outbox.oid AND attnum > 0 AND NOT attisdropped
        AND (attname IN ('deliver_at', $own_columns$) OR $is_fresh$)
    LOOP
        EXECUTE concat('ALTER TABLE ', schedule, ' DROP ', quote_ident(item));
    END LOOP;
    ALTER TABLE $schedule$
        ADD deliver_at          timestamptz NOT NULL,
        ADD error               text,
        ADD schedule_id         bigint      GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        ADD schedule_created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
        ADD schedule_retry_at   timestamptz;
    -- A relay for another outbox refuses to use it.
    COMMENT ON TABLE $schedule$ IS $comment$;
    CREATE INDEX ON $schedule$ (deliver_at, schedule_id) WHERE error IS NULL;
    CREATE INDEX ON $schedule$ (schedule_retry_at) WHERE error IS NOT NULL;
    -- For cancelling by event ID or aggregate ID.
    FOR item IN SELECT attname FROM pg_attribute WHERE attrelid = schedule::regclass AND attname = ANY ($indexed$) LOOP
        EXECUTE concat('CREATE INDEX ON ', schedule, ' (', quote_ident(item), ')');
    END LOOP;

    -- Whoever may write an event may schedule one.
    FOR item IN SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM aclexplode(coalesce(outbox.relacl, acldefault('r', outbox.relowner))) WHERE privilege_type = 'INSERT'
    LOOP
        EXECUTE concat('GRANT USAGE ON SCHEMA pgoutbox TO ', item);
        EXECUTE concat('GRANT SELECT, INSERT, UPDATE, DELETE ON ', schedule, ' TO ', item);
    END LOOP;
END
