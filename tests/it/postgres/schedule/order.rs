//! Tests that a scheduled row which cannot be moved to the outbox yet delays the later rows of its
//! key, and no others.
//!
//! `add_events` schedules an event of the key `k` for each of its comma-separated types. The tests
//! delay that key. A `follower` is a later event of the delayed key, and `free` is an event of an
//! unaffected key.
//!
//! Tests that keep a transaction open use a private server, because that transaction would delay
//! the slot creation of other tests.

use serde_json::json;

use super::{Fixture, SCHEDULE_TABLE, wait_for_event_types};
use crate::support::{HttpMock, PrivatePostgres, Relay, Server, small_unless_soak, wait_until};

on_postgres!(
    a_locked_aggregate_keeps_its_order,
    a_row_in_an_open_transaction_delays_only_its_key,
    a_retried_row_is_not_overtaken_while_another_key_fails,
    a_failing_event_does_not_stop_the_schedule,
    an_unpublished_table_does_not_stop_the_schedule
);
on_each_postgres!(a_mass_cancellation_delays_only_its_keys);

/// The outbox has a foreign key to the aggregate's row, so the application's lock on that row
/// blocks the move.
async fn a_locked_aggregate_keeps_its_order(server: Server) {
    let postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let fixture = Fixture::uninitialized_on(&postgres).await;
    fixture.init().unwrap();
    fixture.run_sql("CREATE TABLE orders (id text PRIMARY KEY); INSERT INTO orders VALUES ('k'), ('free'); ALTER TABLE outbox ADD FOREIGN KEY (aggregate_id) REFERENCES orders").await;
    // The events 1 to 40 became due 100 ms apart. The longer a row is overdue, the longer the relay
    // waits before retrying it. A relay that ignored the key's order would therefore move the
    // newer rows first.
    fixture.run_sql(&format!(
        "INSERT INTO {SCHEDULE_TABLE} (aggregate_type, aggregate_id, event_type, deliver_at, schedule_created_at)
         SELECT 'order', 'k', n, at, at FROM generate_series(1, 40) AS n, LATERAL (SELECT now() - (40 - n) * interval '100 ms' AS at) AS due"
    ))
    .await;
    fixture.add_events_for_key("free", "free", "0").await;

    let application = fixture.database.connect().await;
    application.run("BEGIN; SELECT FROM orders WHERE id = 'k' FOR UPDATE").await;
    let mut relay = Relay::start(&fixture.settings);
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["free"]);
    application.run("COMMIT").await;
    fixture.add_events("41", "0").await;
    // The first of the 42 events is `free`, and the events 1 to 41 must follow it in order.
    assert_eq!(
        wait_for_event_types(&mut relay, 42).await[1..],
        Vec::from_iter((1..=41).map(|n| n.to_string()))
    );
}

async fn a_row_in_an_open_transaction_delays_only_its_key(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let fixture = Fixture::uninitialized_on(&postgres).await;
    fixture.init().unwrap();
    fixture.add_events("earlier,held", "-1 min").await;
    // There are more followers than fit into one batch, which has at most 2,500 rows.
    fixture.add_events(&["follower"; 3000].join(","), "-1 min").await;
    fixture.add_events_for_key("conflicting", &["conflicting"; 100].join(","), "0").await;
    fixture.add_events_for_key("free", "free", "0").await;

    // The open transaction locks the row `held`, and inserts outbox rows with the IDs of the
    // `conflicting` rows. Moving a `conflicting` row therefore blocks on the outbox's primary
    // key.
    let application = fixture.database.connect().await;
    application.run(&format!(
        "BEGIN; DELETE FROM {SCHEDULE_TABLE} WHERE event_type = 'held';
         INSERT INTO outbox SELECT id, aggregate_type, aggregate_id, event_type FROM {SCHEDULE_TABLE} WHERE event_type = 'conflicting'"
    )).await;
    let mut relay = Relay::start(&fixture.settings);
    assert_eq!(wait_for_event_types(&mut relay, 2).await, ["earlier", "free"]);

    application.run("ROLLBACK").await;
    // Wait for all events: 3,000 followers, 100 conflicting ones, and the three others.
    let mut sent = wait_for_event_types(&mut relay, 3103).await;
    sent.retain(|event_type| event_type != "conflicting");
    // This reduces the consecutive followers to one entry.
    sent.dedup();
    assert_eq!(sent, ["earlier", "free", "held", "follower"]);
}

/// A follower must wait for its key's first row, even if a scan of the schedule starts after that
/// row. Here the first row awaits a retry. Five failing rows of other keys lie between it and the
/// follower.
async fn a_retried_row_is_not_overtaken_while_another_key_fails(server: Server) {
    let fixture = Fixture::initialized(server).await;
    fixture.run_sql(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE lock_not_available; END $$;
         CREATE TRIGGER refuse BEFORE INSERT ON outbox FOR EACH ROW WHEN (NEW.event_type = 'locked') EXECUTE FUNCTION refuse()",
    )
    .await;
    fixture.add_events("locked", "-1 min").await;
    for key in 0..5 {
        fixture.add_events_for_key(&key.to_string(), "locked", "-50 s").await;
    }
    // Make the row of key `k` look as if it had failed with lock_not_available (55P03), and is
    // never due for its retry.
    fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET error = '55P03', schedule_retry_at = 'infinity' WHERE aggregate_id = 'k'")).await;
    fixture.add_events("follower", "-40 s").await;

    let mut relay = Relay::start(&fixture.settings);
    // Wait until the last of the five other rows has failed.
    fixture.wait_for_scheduled_row("aggregate_id = '4' AND error IS NOT NULL").await;
    fixture.add_events_for_key("free", "free", "0").await;
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["free"]);
}

/// The relay limits both the rows that one scan of the schedule visits (20,000), and its list of
/// keys with a locked row (512 KiB). An uncommitted deletion locks enough rows to exceed both
/// limits. The relay must still reach `free`, and keep `follower` behind `held`.
async fn a_mass_cancellation_delays_only_its_keys(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let fixture = Fixture::uninitialized_on(&postgres).await;
    fixture.init().unwrap();
    let rows: u64 = small_unless_soak(45_000, 5_000_000);
    fixture.add_events("held", "-1 hour").await;
    fixture.run_sql(&format!(
        "INSERT INTO {SCHEDULE_TABLE} (aggregate_type, aggregate_id, event_type, deliver_at)
         SELECT 'order', n, 'cancelled', now() - interval '1 min' FROM generate_series(1, {rows}) AS n"
    ))
    .await;
    fixture.add_events("follower", "-30 s").await;
    fixture.add_events_for_key("free", "free", "-20 s").await;

    let holder = fixture.database.connect().await;
    let canceller = fixture.database.connect().await;
    holder
        .run(&format!("BEGIN; SELECT FROM {SCHEDULE_TABLE} WHERE event_type = 'held' FOR UPDATE"))
        .await;
    canceller
        .run(&format!("BEGIN; DELETE FROM {SCHEDULE_TABLE} WHERE event_type = 'cancelled'"))
        .await;
    let mut relay = Relay::start(&fixture.settings);
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["free"]);
    canceller.run("COMMIT").await;
    holder.run("COMMIT").await;
    assert_eq!(wait_for_event_types(&mut relay, 3).await, ["free", "held", "follower"]);
}

async fn a_failing_event_does_not_stop_the_schedule(server: Server) {
    let webhook = HttpMock::start(|request| {
        let status_code = if request.contains("failing") { 500 } else { 200 };
        let body = String::new();
        (status_code, body)
    })
    .await;
    let sinks = json!({"out": {"http": {"url": webhook.url}}});
    let fixture = Fixture::with_settings(server, |settings| settings.with("sinks", sinks)).await;
    fixture.add_events("failing", "0").await;
    let mut relay = Relay::start(&fixture.settings);
    relay.wait_state("blocked").await;
    fixture.add_events_for_key("other", "healthy", "0").await;
    wait_until("the event of another key", async || {
        webhook.take_requests().into_iter().find(|request| request.contains("healthy"))
    })
    .await;
}

/// Removing the table `other` from the publication, which is named after the database, halts the
/// relay. The scheduled events of `outbox` must still be moved and delivered.
async fn an_unpublished_table_does_not_stop_the_schedule(server: Server) {
    let tables = json!([{"table": "public.outbox", "schedule": true}, {"table": "public.other"}]);
    let fixture =
        Fixture::with_settings(server, |settings| settings.with("source.postgres.tables", tables))
            .await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture
        .run_sql(&format!("ALTER PUBLICATION {} DROP TABLE other", fixture.database.name()))
        .await;
    relay.wait_state("halted").await;
    fixture.add_events("a", "0").await;
    assert_eq!(wait_for_event_types(&mut relay, 1).await, ["a"]);
}
