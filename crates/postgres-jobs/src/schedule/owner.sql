-- Gives the schedule table to the owner of the outbox, whose migrations must alter both.
DECLARE
    owners record;
    lacks_create boolean;
BEGIN
    FOR owners IN $wrong_owner$ LOOP
        -- Unless a superuser makes the change, the new owner needs CREATE on the schema at that moment.
        lacks_create := NOT has_schema_privilege(owners.wanted, 'pgoutbox', 'CREATE');
        EXECUTE concat('GRANT USAGE, CREATE ON SCHEMA pgoutbox TO ', owners.wanted);
        EXECUTE concat('ALTER TABLE ', $schedule_name$, ' OWNER TO ', owners.wanted);
        IF lacks_create THEN
            EXECUTE concat('REVOKE CREATE ON SCHEMA pgoutbox FROM ', owners.wanted);
        END IF;
        -- The previous owner may be the role of the application or of the relay.
        EXECUTE concat('GRANT SELECT, INSERT, UPDATE, DELETE ON ', $schedule_name$, ' TO ', owners.actual);
    END LOOP;
EXCEPTION WHEN insufficient_privilege THEN
    RAISE WARNING 'cannot change the owner of %: %', $schedule_name$, SQLERRM;
END
