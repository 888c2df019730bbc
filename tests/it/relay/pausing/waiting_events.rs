//! Tests polling, resends, scheduled events, `pgoutbox wait` and the WAL budget during a pause.
//! While every sink is paused, the events stay in the source, within the WAL budget. If only
//! `billing` stays paused, the relay parks the invoices so that orders can continue.
//! `assert_wait_names_pause` checks that `pgoutbox wait` times out, and blames the pause of
//! `billing`.

use serde_json::json;

use super::{Fixture, is_firing, received_numbers};
use crate::support::{Database, PrivatePostgres, Relay, Server, wait_until};

on_postgres!(
    polled_rows_are_marked_only_once_they_are_parked,
    wait_and_resend_finish_after_the_paused_events,
    due_events_stay_cancellable_until_a_sink_is_resumed,
    with_every_sink_paused_the_disk_alert_fires_and_the_wal_budget_parks,
);

async fn polled_rows_are_marked_only_once_they_are_parked(server: Server) {
    let mut fixture = Fixture::new(server).await;
    fixture.configure("source.postgres.mode", "table");
    fixture.configure("source.postgres.tables.0.mark", "sent_at");
    let sql = fixture.database.sql();
    sql.run("ALTER TABLE outbox ADD seq bigserial UNIQUE, ADD sent_at timestamptz").await;
    let mut relay = fixture.init_and_start().await;

    let output = fixture.run("pgoutbox pause");
    // A polling relay loses the rows that are deleted before they are parked.
    assert!(output.contains("rows that the application deletes"), "{output}");
    fixture.database.insert("invoice", "a", 1).await;
    relay.wait_status("the event", |it| it["events_received"].as_u64() >= Some(1)).await;
    fixture.assert_wait_names_pause();
    let find_marked = "SELECT 1 FROM outbox WHERE sent_at IS NOT NULL";
    assert_eq!(sql.value(find_marked).await, None);

    fixture.run("pgoutbox resume --sink shipping");
    fixture.database.wait_parked([1]).await;
    wait_until("the mark", async || sql.value(find_marked).await).await;
    fixture.assert_wait_names_pause();

    // The event is parked now, so it must be delivered even without its row.
    sql.run("DELETE FROM outbox").await;
    fixture.assert_delivered_only_after_resume(&[1]).await;
}

async fn wait_and_resend_finish_after_the_paused_events(server: Server) {
    let fixture = Fixture::new(server).await;
    let _relay = fixture.init_and_start().await;
    fixture.database.insert("invoice", "a", 1).await;
    fixture.run("pgoutbox wait");
    fixture.run("pgoutbox pause --sink billing");
    fixture.database.insert("invoice", "a", 2).await;
    fixture.database.wait_parked([2]).await;

    let mut wait = Relay::start_command(&fixture.settings, "wait", &["--timeout", "5m"]);
    fixture.run("pgoutbox resend --all --no-wait");
    let message = fixture.assert_wait_names_pause();
    assert_eq!(wait.exit_status(), None);
    assert_eq!(received_numbers(&fixture.billing), [1]);

    let fix = message.split('`').find(|part| part.starts_with("pgoutbox resume")).expect(&message);
    fixture.run(fix);
    assert!(wait.wait_exit().await.success(), "{}", wait.whole_log());
    wait_until("the resent events", async || (fixture.billing.requests().len() >= 4).then_some(()))
        .await;
    // The parked event 2 arrives first, and then the resend repeats both events.
    assert_eq!(received_numbers(&fixture.billing), [1, 2, 1, 2]);
}

async fn due_events_stay_cancellable_until_a_sink_is_resumed(server: Server) {
    let mut fixture = Fixture::new(server).await;
    fixture.configure("source.postgres.tables.0.schedule", true);
    fixture.init();
    fixture.run("pgoutbox pause");
    let sql = fixture.database.sql();
    sql.run(
        "INSERT INTO pgoutbox.scheduled_outbox (aggregate_type, aggregate_id, type, payload, deliver_at)
         SELECT 'invoice', 'a', 'happened', jsonb_build_object('n', n), now() FROM generate_series(1, 2) n",
    )
    .await;

    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.assert_wait_names_pause();
    let cancel = "DELETE FROM pgoutbox.scheduled_outbox WHERE payload->>'n' = '1' RETURNING 1";
    assert!(sql.value(cancel).await.is_some(), "event 1 has left the schedule during the pause");

    fixture.run("pgoutbox resume --sink shipping");
    fixture.database.wait_parked([2]).await;
    fixture.assert_delivered_only_after_resume(&[2]).await;
}

async fn with_every_sink_paused_the_disk_alert_fires_and_the_wal_budget_parks(server: Server) {
    // On a shared server, the WAL of other tests would count against the budget.
    let postgres = PrivatePostgres::start(server, &[("max_wal_size", "2GB")]).await;
    let database = Database::create_on(&postgres.cluster(), "pausing").await;
    let mut fixture = Fixture::in_database(database).await;
    fixture.settings = fixture.settings.clone().with_short_waits();
    fixture.configure("source.postgres.wal_budget", "16MiB");
    fixture.configure("monitor.wal_volume_size", "4GiB");
    // Almost any growth forecasts a full disk within 999 hours.
    let rule = json!({"below": "999h", "for": "300ms"});
    fixture.configure("alerts.rules", json!([{"slot_seconds_to_full_disk": rule}]));
    let database = &fixture.database;
    let mut relay = fixture.init_and_start().await;

    fixture.run("pgoutbox pause");
    database.insert("invoice", "a", 1).await;
    database.insert("invoice", "a", 2).await;
    // A pause counts as an outage: events are parked only once the WAL budget is exceeded.
    relay.wait_status("the outage", |it| it["wal_budget"]["state"] == "waiting").await;
    assert!(database.parked_numbers("parked").await.is_empty());

    // The forecast can take a minute. These writes must stay within the budget until then, or
    // parking would free the WAL.
    wait_until("the disk alert", async || {
        write_unrelated_wal(database, /* kibibytes */ 16).await;
        relay.status().await.filter(|it| is_firing(it, "PgoutboxDiskExhaustion"))
    })
    .await;

    write_unrelated_wal(database, /* kibibytes */ 17 * 1024).await;
    database.wait_parked([1, 2]).await;
    database.wait_confirmed(database.wal_end().await).await;
    fixture.assert_delivered_only_after_resume(&[1, 2]).await;
}

async fn write_unrelated_wal(database: &Database, kibibytes: u32) {
    let sql =
        format!("SELECT pg_logical_emit_message(true, 'other', repeat('x', {kibibytes} * 1024))");
    database.sql().run(&sql).await;
}
