//! What delays a due row, and what does not.

use serde_json::json;

use super::{Schedule, TABLE, types};
use crate::support::{HttpMock, PrivatePostgres, Relay, Server, sized, wait_until};

on_postgres!(
    a_locked_aggregate_keeps_its_order,
    a_row_in_an_open_transaction_delays_only_its_key,
    a_retried_row_is_not_overtaken_while_another_key_fails,
    a_failing_event_does_not_stop_the_schedule,
    an_unpublished_table_does_not_stop_the_schedule
);
on_each_postgres!(a_mass_cancellation_delays_only_its_keys);

async fn a_locked_aggregate_keeps_its_order(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let it = Schedule::on(&postgres).await;
    it.init().unwrap();
    it.run("CREATE TABLE orders (id text PRIMARY KEY); INSERT INTO orders VALUES ('k'), ('free'); ALTER TABLE outbox ADD FOREIGN KEY (aggregate_id) REFERENCES orders").await;
    // Older rows are retried less often.
    it.run(&format!(
        "INSERT INTO {TABLE} (aggregate_type, aggregate_id, event_type, deliver_at, schedule_created_at)
         SELECT 'order', 'k', n, at, at FROM generate_series(1, 40) AS n, LATERAL (SELECT now() - (40 - n) * interval '100 ms' AS at) AS due"
    ))
    .await;
    it.add_for("free", "free", "0").await;
    let application = it.database.connect().await;
    application.run("BEGIN; SELECT FROM orders WHERE id = 'k' FOR UPDATE").await;
    let mut relay = Relay::start(&it.settings);
    assert_eq!(types(&mut relay, 1).await, ["free"]);
    application.run("COMMIT").await;
    it.add("41", "0").await;
    assert_eq!(types(&mut relay, 42).await[1..], Vec::from_iter((1..=41).map(|n| n.to_string())));
}

async fn a_row_in_an_open_transaction_delays_only_its_key(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let it = Schedule::on(&postgres).await;
    it.init().unwrap();
    it.add("earlier,held", "-1 min").await;
    // More than a batch.
    it.add(&["follower"; 3000].join(","), "-1 min").await;
    it.add_for("conflicting", &["conflicting"; 100].join(","), "0").await;
    it.add_for("free", "free", "0").await;
    let application = it.database.connect().await;
    application.run(&format!(
        "BEGIN; DELETE FROM {TABLE} WHERE event_type = 'held';
         INSERT INTO outbox SELECT id, aggregate_type, aggregate_id, event_type FROM {TABLE} WHERE event_type = 'conflicting'"
    )).await;
    let mut relay = Relay::start(&it.settings);
    assert_eq!(types(&mut relay, 2).await, ["earlier", "free"]);
    application.run("ROLLBACK").await;
    let mut sent = types(&mut relay, 3103).await;
    sent.retain(|it| it != "conflicting");
    sent.dedup();
    assert_eq!(sent, ["earlier", "free", "held", "follower"]);
}

/// The new failures make the next scan resume before the follower.
async fn a_retried_row_is_not_overtaken_while_another_key_fails(server: Server) {
    let it = Schedule::new(server, "", |it| it).await;
    it.run(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE lock_not_available; END $$;
         CREATE TRIGGER refuse BEFORE INSERT ON outbox FOR EACH ROW WHEN (NEW.event_type = 'locked') EXECUTE FUNCTION refuse()",
    )
    .await;
    it.add("locked", "-1 min").await;
    for key in 0..5 {
        it.add_for(&key.to_string(), "locked", "-50 s").await;
    }
    it.run(&format!("UPDATE {TABLE} SET error = '55P03', schedule_retry_at = 'infinity' WHERE aggregate_id = 'k'")).await;
    it.add("follower", "-40 s").await;
    let mut relay = Relay::start(&it.settings);
    it.wait_for_row("aggregate_id = '4' AND error IS NOT NULL").await;
    it.add_for("free", "free", "0").await;
    assert_eq!(types(&mut relay, 1).await, ["free"]);
}

/// More rows than one scan visits, and more keys than the relay remembers.
async fn a_mass_cancellation_delays_only_its_keys(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let it = Schedule::on(&postgres).await;
    it.init().unwrap();
    let rows: u64 = sized(45_000, 5_000_000);
    it.add("held", "-1 hour").await;
    it.run(&format!(
        "INSERT INTO {TABLE} (aggregate_type, aggregate_id, event_type, deliver_at)
         SELECT 'order', n, 'cancelled', now() - interval '1 min' FROM generate_series(1, {rows}) AS n"
    ))
    .await;
    it.add("follower", "-30 s").await;
    it.add_for("free", "free", "-20 s").await;
    let holder = it.database.connect().await;
    let canceller = it.database.connect().await;
    holder.run(&format!("BEGIN; SELECT FROM {TABLE} WHERE event_type = 'held' FOR UPDATE")).await;
    canceller.run(&format!("BEGIN; DELETE FROM {TABLE} WHERE event_type = 'cancelled'")).await;
    let mut relay = Relay::start(&it.settings);
    assert_eq!(types(&mut relay, 1).await, ["free"]);
    canceller.run("COMMIT").await;
    holder.run("COMMIT").await;
    assert_eq!(types(&mut relay, 3).await, ["free", "held", "follower"]);
}

async fn a_failing_event_does_not_stop_the_schedule(server: Server) {
    let hook =
        HttpMock::start(|it| (if it.contains("failing") { 500 } else { 200 }, String::new())).await;
    let sinks = json!({"out": {"http": {"url": hook.url}}});
    let it = Schedule::new(server, "", |it| it.with("sinks", sinks)).await;
    it.add("failing", "0").await;
    let mut relay = Relay::start(&it.settings);
    relay.wait_state("blocked").await;
    it.add_for("other", "healthy", "0").await;
    wait_until("the event of another key", async || {
        hook.take_requests().into_iter().find(|it| it.contains("healthy"))
    })
    .await;
}

async fn an_unpublished_table_does_not_stop_the_schedule(server: Server) {
    let tables = json!([{"table": "public.outbox", "schedule": true}, {"table": "public.other"}]);
    let it = Schedule::new(server, "", |it| it.with("source.postgres.tables", tables)).await;
    let mut relay = Relay::streaming(&it.settings).await;
    it.run(&format!("ALTER PUBLICATION {} DROP TABLE other", it.database.name())).await;
    relay.wait_state("halted").await;
    it.add("a", "0").await;
    assert_eq!(types(&mut relay, 1).await, ["a"]);
}
