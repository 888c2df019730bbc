-- Moves the rows that `select.sql` has locked to the outbox, and leaves their number in the setting `pgoutbox.moved`.
-- `pgoutbox.deferred` says whether a lock has made it defer a row, `pgoutbox.recovered` whether a retry has succeeded, and
-- `pgoutbox.set_aside` whether a row has failed for the first time.
#variable_conflict use_variable
DECLARE
    layout record;
    began timestamptz := clock_timestamp();
    retries integer := cardinality(current_setting('pgoutbox.retried')::tid[]);
    due tid[] := current_setting('pgoutbox.retried')::tid[] || current_setting('pgoutbox.due')::tid[];
    chunk tid[];
    taken integer;
    deferred_keys text[] := '{}';
    chunk_size integer := $limit$;
    done integer := 0;
    moved integer := 0;
    ids bigint[];
    affected bigint;
    insert_sql text;
    place tid;
    has_arrived boolean;
    violated text;
    violated_table text;
    lacks_partition boolean;
    is_temporary boolean;
BEGIN
    IF cardinality(due) = 0 THEN
        RETURN;
    END IF;
    -- The lock of any writer. It keeps the columns from changing after the check.
    LOCK TABLE ONLY $outbox$, $schedule$ IN ROW EXCLUSIVE MODE;
    -- A migration has committed since the relay built this statement. The next move uses the new names.
    IF NOT $has_described_columns$ THEN
        RETURN;
    END IF;
    SELECT * INTO layout FROM ($layout$) AS described;
    IF layout.obstacle IS NOT NULL THEN
        RAISE USING MESSAGE = layout.obstacle;
    END IF;
    -- A migration of the schedule table has outdated the check for lost values in `select.sql`. The next move repeats it.
    IF layout.lost_columns_sql IS DISTINCT FROM $checked_lost_columns$ OR NOT $observed_columns$ <@ ARRAY(
        SELECT concat(attnum, ' ', attname) FROM pg_attribute WHERE attrelid = $schedule_name$::regclass AND NOT attisdropped) THEN
        RETURN;
    END IF;

    -- The outbox's triggers expect the usual settings, and a deferred constraint must fail its row instead of the commit.
    SET LOCAL search_path TO DEFAULT;
    SET CONSTRAINTS ALL IMMEDIATE;

    insert_sql := pg_catalog.format('INSERT INTO %s (%s) SELECT %s FROM %s WHERE ctid = ANY ($1) ORDER BY deliver_at, schedule_id',
                                    $outbox_name$, layout.targets, layout.sources, $schedule_name$);

    -- More than 64 subtransactions would slow down every snapshot on the server.
    FOR attempt IN 1..50 LOOP
        EXIT WHEN done >= pg_catalog.cardinality(due) OR attempt > 1 AND clock_timestamp() > began + interval '300 ms';
        chunk := due[done + 1 : done + CASE WHEN done < retries THEN 1 ELSE chunk_size END];
        taken := pg_catalog.cardinality(chunk);
        IF deferred_keys <> '{}' AND done >= retries THEN
            chunk := ARRAY(SELECT ctid FROM $schedule$ AS candidate WHERE ctid = ANY (chunk) AND (candidate.$key$::text = ANY (deferred_keys)) IS NOT TRUE);
        END IF;
        -- A row that can be deferred does not wait: many may share one lock, and a long move could meet a canceller's deadlock check.
        PERFORM set_config('lock_timeout', CASE WHEN $skips_locked$ OR $limit$ = 1 OR done < retries THEN '1ms' ELSE '100ms' END, true);
        -- A trigger may have cancelled some.
        ids := ARRAY(SELECT schedule_id FROM $schedule$ WHERE ctid = ANY (chunk));
        BEGIN
            IF layout.may_redirect THEN
                -- The rows are inserted one by one, to learn which of them the outbox has not kept itself.
                FOREACH place IN ARRAY ARRAY(SELECT ctid FROM $schedule$ WHERE ctid = ANY (chunk) ORDER BY deliver_at, schedule_id) LOOP
                    -- The trigger of an earlier row may have cancelled this one.
                    CONTINUE WHEN NOT EXISTS (SELECT FROM $schedule$ WHERE ctid = place);
                    EXECUTE insert_sql USING ARRAY[place];
                    GET DIAGNOSTICS affected = ROW_COUNT;
                    CONTINUE WHEN affected > 0;
                    EXECUTE layout.has_arrived_sql INTO has_arrived USING place;
                    IF NOT has_arrived THEN
                        RAISE 'a trigger or rule of the outbox discarded the row';
                    END IF;
                END LOOP;
            ELSE
                EXECUTE insert_sql USING chunk;
                GET DIAGNOSTICS affected = ROW_COUNT;
                IF affected < pg_catalog.cardinality(ids) THEN
                    RAISE 'a trigger or rule of the outbox discarded the row';
                END IF;
            END IF;
            DELETE FROM $schedule$ WHERE ctid = ANY (chunk);
            GET DIAGNOSTICS affected = ROW_COUNT;
            IF affected < pg_catalog.cardinality(ids) THEN
                IF EXISTS (SELECT FROM $schedule$ WHERE schedule_id = ANY (ids)) THEN
                    RAISE 'a trigger or rule of the schedule table prevented the deletion of the row';
                END IF;
            END IF;
            moved := moved + pg_catalog.cardinality(ids);
            PERFORM set_config('pgoutbox.recovered', 'on', true) WHERE done < retries;
            chunk_size := least(chunk_size * 2, $limit$);
        EXCEPTION WHEN OTHERS OR query_canceled OR assert_failure THEN
            GET STACKED DIAGNOSTICS violated = CONSTRAINT_NAME, violated_table = TABLE_NAME;
            lacks_partition := SQLSTATE = '23514' AND violated = '' AND violated_table <> '';
            is_temporary := SQLSTATE ~ '^(08|0A|25|3F|40|42|53|55|57|58|XX)';
            -- Retrying the whole batch keeps the order. If the error persists, the relay skips locked rows or shrinks the batch to one.
            IF is_temporary AND $limit$ > 1 AND done >= retries AND NOT ($skips_locked$ AND SQLSTATE = '55P03') THEN
                RAISE;
            END IF;
            IF pg_catalog.cardinality(chunk) > 1 THEN
                chunk_size := greatest(pg_catalog.cardinality(chunk) / 4, 1);
                CONTINUE;
            END IF;
            SET LOCAL lock_timeout = '100ms';
            PERFORM set_config('pgoutbox.deferred', 'on', true) WHERE SQLSTATE = '55P03';
            PERFORM set_config('pgoutbox.set_aside', 'on', true) WHERE done >= retries;
            IF (is_temporary OR lacks_partition) AND done >= retries THEN
                deferred_keys := deferred_keys || ARRAY(SELECT candidate.$key$::text FROM $schedule$ AS candidate WHERE ctid = ANY (chunk));
            END IF;
            UPDATE $schedule$ SET error = SQLSTATE || ': ' || left(SQLERRM, 500),
                schedule_retry_at = CASE WHEN is_temporary OR lacks_partition THEN
                    clock_timestamp() + interval '1 s' + least((now() - $due_since$) / 4, interval '1 min') END
            WHERE ctid = ANY (chunk);
        END;
        done := done + taken;
    END LOOP;
    PERFORM set_config('pgoutbox.moved', moved::text, true);
    -- No due row is left, so the next scan need not return to this batch.
    PERFORM set_config('pgoutbox.position', $recent$, true)
    WHERE done = pg_catalog.cardinality(due) AND done - retries < $limit$ AND deferred_keys = '{}' AND current_setting('pgoutbox.is_partial') = 'off';
END
