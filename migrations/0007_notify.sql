-- Wake the polling relay when rows are committed. The notification channel is named after the trigger.
CREATE OR REPLACE FUNCTION pgoutbox.notify() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_catalog.pg_notify(TG_NAME, '');
    RETURN NULL;
END
$$;
