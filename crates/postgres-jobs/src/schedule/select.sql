-- Locks a batch of due rows for `move.sql`, and leaves them in the settings `pgoutbox.retried` and `pgoutbox.due`.
-- A scan from `pgoutbox.position` finds them again, and `pgoutbox.scanned` has the seconds that this one took.
--
-- A retried row, or one that another transaction has locked, blocks the later rows of its key. They stay in the table unchanged.
-- `pgoutbox.blocked` has the blocked keys with rows before that position. Like the variables of type jsonb, it maps each key to the
-- `deliver_at` and `schedule_id` after which its rows must wait. If there are too many, the scan looks up the keys that it visits.
--
-- A scan visits a limited number of overdue rows, so that it passes any number of blocked ones in several short transactions.
-- `pgoutbox.at_horizon` says that it has reached that limit.
#variable_conflict use_variable
DECLARE
    began timestamptz := clock_timestamp();
    remembered jsonb := current_setting('pgoutbox.blocked');
    blocked jsonb;
    skipped jsonb;
    has_more_blocked boolean;
    due tid[];
    horizon record;
    last record;
BEGIN
    -- One mover at a time, so that rows enter the outbox in due order. The first key is the bytes of `pgob`.
    IF NOT pg_try_advisory_xact_lock(1885826914, $schedule_name$::regclass::oid::integer) OR $subscription$ IS NOT NULL THEN
        RETURN;
    END IF;
    SET LOCAL enable_sort = off;
    SET LOCAL enable_seqscan = off;
    -- Of duplicate keys, the object keeps the last.
    SELECT coalesce(jsonb_object_agg(key, jsonb_build_array(deliver_at, schedule_id) ORDER BY deliver_at DESC, schedule_id DESC), '{}'),
           count(*) = 10000 OR $has_more_blocked$
    INTO blocked, has_more_blocked
    FROM (SELECT candidate.$key$::text AS key, deliver_at, schedule_id FROM $schedule$ AS candidate
          WHERE $is_retried$ AND candidate.$key$ IS NOT NULL LIMIT 10000) AS retried;
    PERFORM set_config('pgoutbox.retried', ARRAY(
        $retried_rows$ AND NOT $is_blocked$ ORDER BY schedule_retry_at LIMIT least($limit$, $retries$) FOR UPDATE SKIP LOCKED)::text, true);
    blocked := ($earliest$ (SELECT * FROM jsonb_each(blocked) UNION ALL SELECT * FROM jsonb_each(remembered)) AS entries);
    -- The search for a due row has found only dead index entries before its position.
    SELECT coalesce(max(deliver_at), now()) AS deliver_at, coalesce(max(schedule_id), 9223372036854775807) AS schedule_id INTO horizon
    FROM (SELECT deliver_at, schedule_id FROM $schedule$ WHERE error IS NULL AND (deliver_at, schedule_id) >= ($due_position$) AND deliver_at < $lookback$
          ORDER BY deliver_at, schedule_id OFFSET $scan_limit$ LIMIT 1) AS found;

    -- A row that has lost its key in a migration cannot block the later rows of that key, so all rows wait. This includes locked rows,
    -- whose values an operator may be filling in.
    IF EXISTS ($due_rows$ AND $is_in_range$ AND cardinality($lost_columns$) > 0)
        OR EXISTS (SELECT FROM $schedule$ AS candidate WHERE $is_retried$ AND cardinality($lost_columns$) > 0) THEN
        RAISE null_value_not_allowed USING MESSAGE = 'due rows have no value for a column that a migration has replaced';
    END IF;

    -- A scan reveals the locked rows. If it has selected rows behind them, it is repeated without those.
    LOOP
        due := ARRAY($due_rows$ AND $is_in_range$ AND NOT $is_blocked$ AND (has_more_blocked AND (
                SELECT jsonb_object_agg(key::text, true)
                FROM (SELECT visited.$key$ AS key FROM $schedule$ AS visited
                      WHERE error IS NULL AND (deliver_at, schedule_id) >= ($start$) AND $is_in_range$ GROUP BY 1 OFFSET 0) AS keys
                -- `IS TRUE` leaves only the index of the key to the planner.
                WHERE (SELECT true FROM $schedule$ AS other WHERE other.$key$ = keys.key
                       AND ($is_retried$ OR error IS NULL AND (deliver_at, schedule_id) < ($start$)) IS TRUE LIMIT 1)
            ) ? candidate.$key$::text) IS NOT TRUE
            ORDER BY deliver_at, schedule_id LIMIT $limit$ FOR UPDATE SKIP LOCKED);
        EXIT WHEN due = '{}' AND $has_more_blocked$;
        -- A full batch ends before the horizon.
        SELECT coalesce(max(deliver_at), horizon.deliver_at) AS deliver_at, coalesce(max(schedule_id), horizon.schedule_id) AS schedule_id
        INTO last FROM $schedule$ WHERE ctid = due[$limit$];
        SELECT jsonb_object_agg(key, first) INTO skipped FROM (
            SELECT candidate.$key$::text AS key, jsonb_build_array(min(deliver_at), min(schedule_id)) AS first
            FROM $schedule$ AS candidate WHERE error IS NULL AND (deliver_at, schedule_id) >= ($due_position$) AND deliver_at <= last.deliver_at
              AND (deliver_at, schedule_id) <= (last.deliver_at, last.schedule_id)
              AND candidate.$key$ IS NOT NULL AND ctid NOT IN (SELECT unnest(due)) GROUP BY 1) AS keys;
        EXIT WHEN skipped IS NULL;
        blocked := ($earliest$ (SELECT * FROM jsonb_each(blocked) UNION ALL SELECT * FROM jsonb_each(skipped)) AS entries);
        EXIT WHEN NOT EXISTS (SELECT FROM $schedule$ AS candidate WHERE ctid = ANY (due) AND $is_blocked$);
        IF clock_timestamp() > began + interval '200 ms' THEN
            -- The batch may be short although rows are left, so the next scan resumes at its first row.
            PERFORM set_config('pgoutbox.position', $first_due$, true), set_config('pgoutbox.is_partial', 'on', true);
            due := ARRAY(SELECT place FROM unnest(due) AS place
                         WHERE (SELECT NOT $is_blocked$ FROM $schedule$ AS candidate WHERE ctid = place));
            EXIT;
        END IF;
    END LOOP;
    IF cardinality(due) < $limit$ AND horizon.deliver_at < now() THEN
        PERFORM set_config('pgoutbox.is_partial', 'on', true), set_config('pgoutbox.at_horizon', 'on', true);
        PERFORM set_config('pgoutbox.position', format('%L, %s', horizon.deliver_at, horizon.schedule_id), true)
        WHERE due = '{}' AND current_setting('pgoutbox.position') = '';
    END IF;
    PERFORM set_config('pgoutbox.position', $first_due$, true) WHERE current_setting('pgoutbox.position') = '';
    PERFORM set_config('pgoutbox.due', due::text, true), set_config('pgoutbox.blocked', ($earliest$ (
        SELECT * FROM jsonb_each(remembered) UNION ALL SELECT * FROM jsonb_each(skipped) WHERE (value ->> 0)::timestamptz < $lookback$
    ) AS entries)::text, true);
    PERFORM set_config('pgoutbox.scanned', $elapsed$::text, true);
    SET LOCAL enable_sort = on;
    SET LOCAL enable_seqscan = on;
END
