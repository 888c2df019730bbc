//! Rows that the outbox does not take.

use serde_json::json;

use super::{Schedule, TABLE, types};
use crate::admin::setup::check;
use crate::support::{Browser, Relay, Server, wait_until};

on_each_postgres!(a_rejected_row_is_kept_and_reported_and_stops_no_other);
on_postgres!(
    a_missing_partition_is_retried,
    moving_stops_while_the_columns_differ,
    a_row_that_cannot_be_deleted_does_not_enter_the_outbox,
    an_unreadable_schedule_fails_wait_but_not_trace,
    the_fix_for_a_replaced_enum_works
);

/// Its trigger depends on the default `search_path`.
const REJECTING: &str = "
    CREATE TABLE kinds (name text PRIMARY KEY);
    INSERT INTO kinds VALUES ('a'), ('b'), ('checked'), ('discarded');
    GRANT SELECT ON kinds TO PUBLIC;
    ALTER TABLE outbox ADD CHECK (event_type <> 'checked'), ADD FOREIGN KEY (event_type) REFERENCES kinds DEFERRABLE INITIALLY DEFERRED;
    CREATE FUNCTION screen() RETURNS trigger LANGUAGE plpgsql
        AS $$BEGIN PERFORM FROM kinds; RETURN CASE WHEN NEW.event_type <> 'discarded' THEN NEW END; END$$;
    CREATE TRIGGER screen BEFORE INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION screen()";

async fn a_rejected_row_is_kept_and_reported_and_stops_no_other(server: Server) {
    let rules = json!([{"schedule_errors": {"above": 0, "for": "0s"}}]);
    let it = Schedule::new(server, "", |it| it.with("alerts.rules", rules)).await;
    it.run(REJECTING).await;
    it.add("a,checked,unknown,discarded,b", "0").await;
    let mut relay = Relay::start(&it.settings);
    assert_eq!(types(&mut relay, 2).await, ["a", "b"]);
    // A slot can deliver a commit before other sessions see it.
    wait_until("the move to be visible", async || {
        it.database.sql().value("SELECT 1 FROM outbox WHERE event_type = 'b'").await
    })
    .await;
    assert_eq!(
        it.value(&format!("SELECT array_agg(left(error, 5) ORDER BY schedule_id) FROM {TABLE}"))
            .await,
        "{23514,23503,P0001}"
    );
    let error = it.command("wait", &[]).unwrap_err();
    assert!(error.contains("rejected 3 scheduled events"), "{error}");
    relay
        .wait_status("the alert", |it| {
            it["alerts"][0]["metric"] == "schedule_errors"
                && it["monitor"]["schedules"][0]["failed_rows"] == 3
        })
        .await;
    assert_eq!(relay.metric("pgoutbox_schedule_failed_rows", &[]).await, Some(3.0));

    it.run(&format!("UPDATE {TABLE} SET event_type = 'a'")).await;
    it.run(error.split('`').find(|it| it.starts_with("UPDATE")).unwrap()).await;
    relay.wait_printed(5).await;
}

async fn a_missing_partition_is_retried(server: Server) {
    let table = "CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text, payload jsonb)
                     PARTITION BY LIST (event_type);
                 CREATE TABLE b PARTITION OF outbox FOR VALUES IN ('b')";
    let it = Schedule::new(server, table, |it| it).await;
    // More than one round can set aside or retry.
    it.run(&format!("INSERT INTO {TABLE} (aggregate_type, aggregate_id, event_type, deliver_at) SELECT 'order', n, 'a', now() FROM generate_series(1, 120) AS n")).await;
    it.add("b", "0").await;
    let mut relay = Relay::start(&it.settings);
    it.wait_for_row("schedule_retry_at IS NOT NULL").await;
    assert_eq!(types(&mut relay, 1).await, ["b"]);
    it.run("CREATE TABLE a PARTITION OF outbox FOR VALUES IN ('a')").await;
    assert_eq!(types(&mut relay, 121).await[120], "a");
}

async fn a_row_that_cannot_be_deleted_does_not_enter_the_outbox(server: Server) {
    let it = Schedule::new(server, "", |it| it).await;
    // The outbox's trigger cancels rows that are being moved, which is no error.
    it.run(&format!(
        "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
         CREATE TRIGGER keep BEFORE DELETE ON {TABLE} FOR EACH ROW WHEN (OLD.event_type = 'kept') EXECUTE FUNCTION keep();
         CREATE FUNCTION cancel() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN DELETE FROM {TABLE} WHERE id = NEW.id; RETURN NEW; END';
         CREATE TRIGGER cancel AFTER INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION cancel()"
    ))
    .await;
    it.add("kept,other", "0").await;
    let mut relay = Relay::start(&it.settings);
    assert_eq!(types(&mut relay, 1).await[0], "other");
    it.wait_for_row("event_type = 'kept' AND error LIKE '%prevented the deletion%'").await;
}

async fn an_unreadable_schedule_fails_wait_but_not_trace(server: Server) {
    let it = Schedule::new(server, "", |it| it).await;
    let _relay = Relay::streaming(&it.settings).await;
    it.add("sent", "0").await;
    it.command("wait", &[]).unwrap();
    it.run(&format!("ALTER TABLE {TABLE} ENABLE ROW LEVEL SECURITY")).await;
    it.add("hidden", "0").await;
    assert!(it.command("wait", &[]).unwrap_err().contains("row-level security"));
    assert!(it.command("trace", &["--key", "k"]).unwrap().contains("delivered"));
    assert!(it.command("trace", &["--key", "other"]).unwrap_err().contains(TABLE));
}

async fn the_fix_for_a_replaced_enum_works(server: Server) {
    let table = "CREATE TYPE kind AS ENUM ('a');
                 CREATE TABLE outbox (id serial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload jsonb,
                     kind kind DEFAULT 'a', schedule_id text)";
    let it = Schedule::new(server, table, |it| it).await;
    it.add("a", "0").await;
    it.run("ALTER TYPE kind RENAME TO old; CREATE TYPE kind AS ENUM ('a', 'b'); ALTER TABLE outbox ALTER kind DROP DEFAULT, ALTER kind TYPE kind USING kind::text::kind").await;
    it.run(check(&it.settings).await.fix("warning", &["column `kind`"]).trim_matches('`')).await;
    Relay::start(&it.settings).wait_printed(1).await;
}

async fn moving_stops_while_the_columns_differ(server: Server) {
    let it = Schedule::new(server, "", |it| it).await;
    it.add("a", "-1 hour").await;
    it.run(&format!("UPDATE {TABLE} SET schedule_created_at = deliver_at; ALTER TABLE {TABLE} ALTER payload TYPE text, ALTER payload SET DEFAULT 'x'; ALTER TABLE outbox ADD harmless int")).await;
    let mut relay = Relay::streaming(&it.settings).await;
    let mut browser = Browser::start().await;
    relay.wait_for_log(&["scheduled events are delayed", "column `payload`"]).await;
    browser.open(&format!("http://127.0.0.1:{}/", it.settings.http_port())).await;
    browser.wait_for("body", &["1 overdue event", "has another type in the outbox"]).await;
    assert!(relay.metric("pgoutbox_schedule_overdue_seconds", &[]).await > Some(3599.0));

    let fix = check(&it.settings.clone().with_free_http_port())
        .await
        .fix("warning", &["column `payload`"]);
    it.run(fix.trim_matches('`')).await;
    relay.wait_printed(1).await;
    wait_until("no overdue row", async || {
        relay.metric("pgoutbox_schedule_overdue_rows", &[]).await.filter(|it| *it == 0.0)
    })
    .await;
}
