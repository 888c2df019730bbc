-- Maintenance functions for an outbox table with daily partitions. The row type of the first argument restricts each
-- function to one table. They run as that table's owner, because the relay's role owns no objects. Permission to call
-- `drop_partition` is equivalent to the DELETE privilege on the table.

-- Creates the missing partitions for today and the next `days` days, and returns their names. Skips a day that already
-- has rows in the default partition.
CREATE OR REPLACE FUNCTION pgoutbox.make_partitions(outbox public.outbox, days integer) RETURNS SETOF text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp SET timezone = 'UTC' SET datestyle = 'ISO, MDY' SET lock_timeout = '200ms'
AS $pgoutbox$
DECLARE
    root oid := (SELECT typrelid FROM pg_type WHERE oid = pg_typeof(outbox));
    day timestamptz;
    leaf text;
BEGIN
    FOR day IN SELECT generate_series(date_trunc('day', now()), now() + least(days, 30) * interval '1 day', '1 day') LOOP
        CONTINUE WHEN EXISTS (
            SELECT FROM pg_inherits
            JOIN pg_class ON pg_class.oid = inhrelid
            CROSS JOIN LATERAL (SELECT pg_get_expr(relpartbound, pg_class.oid) AS text) AS bounds
            WHERE inhparent = root
              AND substring(bounds.text FROM $$FROM \('([^']+)$$)::timestamptz <= day
              AND substring(bounds.text FROM $$TO \('([^']+)$$)::timestamptz > day);
        leaf := (SELECT format('%I.%I', nspname, relname || to_char(day, '_YYYYMMDD'))
                 FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE pg_class.oid = root);
        BEGIN
            -- Unlike PARTITION OF, attaching a partition does not block writers.
            EXECUTE format('CREATE TABLE %s (LIKE %s INCLUDING ALL EXCLUDING IDENTITY)', leaf, root::regclass);
            EXECUTE format('ALTER TABLE %s ATTACH PARTITION %s FOR VALUES FROM (%L) TO (%L)',
                           root::regclass, leaf, day, day + interval '1 day');
            RETURN NEXT leaf;
        EXCEPTION
            WHEN check_violation THEN NULL;
            -- Another relay created the partition first.
            WHEN duplicate_table OR unique_violation THEN NULL;
        END;
    END LOOP;
END
$pgoutbox$;

-- Drops the partition `leaf` if all its rows are visible in every snapshot in `seen` and none has an ID in `kept`.
-- Returns `dropped`, `needed`, or `in use` if another session would be blocked. A concurrent write to the partition
-- waits for the function to return and ends the scan early.
CREATE OR REPLACE FUNCTION pgoutbox.drop_partition(outbox public.outbox, leaf regclass, seen pg_snapshot[], kept text[])
    RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp SET lock_timeout = '100ms'
AS $pgoutbox$
DECLARE
    blocks constant integer := 1000;
    published text := (SELECT string_agg(format(
        '(pg_visible_in_snapshot(xid, %L) OR age(xmin) > age(pg_snapshot_xmin(%L)::xid))', it, it), ' AND ')
        FROM unnest(seen) AS it);
    is_needed boolean;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_inherits JOIN pg_type ON typrelid = inhparent
                   WHERE inhrelid = leaf AND pg_type.oid = pg_typeof(outbox)) THEN
        RAISE '% is not a partition of %', leaf, pg_typeof(outbox);
    ELSIF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'rows that were written just now can be seen only with READ COMMITTED';
    END IF;
    EXECUTE format('LOCK TABLE ONLY %s IN SHARE MODE', leaf);
    FOR block IN 0 .. pg_relation_size(leaf) / current_setting('block_size')::integer BY blocks LOOP
        EXECUTE format(
            'SELECT EXISTS (SELECT FROM ONLY %s WHERE ctid >= %L AND ctid < %L AND (%s) IS NOT TRUE
                            UNION ALL SELECT FROM ONLY %1$s WHERE ctid >= %2$L AND ctid < %3$L AND id::text = ANY ($1))',
            leaf, format('(%s,0)', block), format('(%s,0)', block + blocks), published) INTO is_needed USING kept;
        IF is_needed THEN
            RETURN 'needed';
        ELSIF EXISTS (SELECT FROM pg_locks WHERE relation = leaf AND NOT granted) THEN
            RETURN 'in use';
        END IF;
    END LOOP;
    FOR try IN 1 .. 8 LOOP
        BEGIN
            -- All writers are blocked while this statement waits for its lock.
            EXECUTE format('DROP TABLE %s', leaf);
            RETURN 'dropped';
        EXCEPTION WHEN lock_not_available THEN
            EXIT WHEN EXISTS (SELECT FROM pg_locks WHERE relation = leaf AND NOT granted);
            PERFORM pg_sleep(0.25);
        END;
    END LOOP;
    RETURN 'in use';
END
$pgoutbox$;

REVOKE EXECUTE ON FUNCTION pgoutbox.make_partitions(public.outbox, integer),
    pgoutbox.drop_partition(public.outbox, regclass, pg_snapshot[], text[]) FROM PUBLIC;
DO $pgoutbox$
DECLARE
    item record;
BEGIN
    FOR item IN
        SELECT pg_proc.oid::regprocedure AS signature, relowner::regrole AS owner,
               NOT has_schema_privilege(relowner, pronamespace, 'CREATE') AS lacks_create
        FROM pg_proc JOIN pg_class ON reltype = proargtypes[0]
        WHERE proname IN ('make_partitions', 'drop_partition') AND pronamespace = 'pgoutbox'::regnamespace
          AND proowner <> relowner
    LOOP
        -- Unless a superuser makes the change, the new owner needs CREATE on the schema at that moment.
        IF item.lacks_create THEN
            EXECUTE format('GRANT CREATE ON SCHEMA pgoutbox TO %s', item.owner);
        END IF;
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', item.signature, item.owner);
        IF item.lacks_create THEN
            EXECUTE format('REVOKE CREATE ON SCHEMA pgoutbox FROM %s', item.owner);
        END IF;
    END LOOP;
END
$pgoutbox$;
