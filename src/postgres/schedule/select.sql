-- Locks a batch of due rows for `move.sql`, and leaves them in the settings `pgoutbox.retried` and `pgoutbox.due`.
-- A scan from `pgoutbox.position` finds them again, and `pgoutbox.scanned` has the seconds that this one took.
#variable_conflict use_variable
DECLARE
    due tid[];
BEGIN
    -- One mover at a time, so that rows enter the outbox in due order. The first key is the bytes of `pgob`.
    IF NOT pg_try_advisory_xact_lock(1885826914, $schedule_name$::regclass::oid::integer) THEN
        RETURN;
    END IF;
    SET LOCAL enable_sort = off;
    due := ARRAY($due_rows$ LIMIT $limit$ FOR UPDATE SKIP LOCKED);
    PERFORM set_config('pgoutbox.due', due::text, true),
            set_config('pgoutbox.retried', ARRAY($retried_rows$ LIMIT least($limit$, $retries$) FOR UPDATE SKIP LOCKED)::text, true),
            set_config('pgoutbox.position', coalesce((SELECT format('%L, %s', deliver_at, schedule_id) FROM $schedule$
                                                      WHERE ctid = due[1] AND deliver_at < $lookback$), $recent$), true);
    PERFORM set_config('pgoutbox.scanned', $elapsed$::text, true);
    SET LOCAL enable_sort = on;
END
