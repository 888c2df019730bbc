//! Tests the slot monitor while the server is down or refuses new connections.

use serde_json::json;

use super::{SAMPLE_INTERVAL, StalledSlot, wait_report};
use crate::support::{Database, Relay, Server, Settings, wait_until};

on_postgres!(
    an_outage_is_reported_once_and_sampling_resumes,
    the_slot_is_sampled_while_logins_are_refused
);

/// During the outage, the report keeps the last sample and its time, and says why there is no newer
/// one.
async fn an_outage_is_reported_once_and_sampling_resumes(server: Server) {
    // This fixture has a private server, which the test can stop.
    let server_settings = &[];
    let mut fixture = StalledSlot::start(server, server_settings, SAMPLE_INTERVAL).await;
    let before = fixture.wait_for_report("a look", |_| true).await;
    assert_eq!(before["failure"], json!(null));
    assert!(fixture.postgres.stop("immediate").has_stopped);

    let during_outage =
        fixture.wait_for_report("a failure", |report| report["failure"].is_string()).await;
    assert_eq!(during_outage["slot"]["name"], before["slot"]["name"]);
    assert_eq!(fixture.relay.metric("pgoutbox_monitor_up", &[]).await, Some(0.0));
    // The lag metrics must disappear, because their outdated values could suggest that there is no
    // lag.
    for name in ["confirmed_lag_bytes", "lag_seconds", "retained_wal_bytes"] {
        wait_until("the lag metric to disappear", async || {
            let value = fixture.relay.metric(&format!("pgoutbox_slot_{name}"), &[]).await;
            value.is_none().then_some(())
        })
        .await;
    }
    fixture.relay.wait_for_log(&["\"level\":\"WARN\"", "slot monitoring failed"]).await;

    fixture.postgres.start_again().await;
    let after_outage = wait_report(&fixture.relay, "a look at the server that is back", |report| {
        report["failure"].is_null()
    })
    .await;
    // RFC 3339 timestamps sort chronologically as strings.
    assert!(after_outage["looked_at"].as_str() > during_outage["looked_at"].as_str());
    assert_eq!(fixture.relay.metric("pgoutbox_monitor_up", &[]).await, Some(1.0));
    let warning_count = fixture.relay.log().matches("slot monitoring").count();
    assert_eq!(warning_count, 1, "the outage was not logged exactly once");
}

/// The monitor keeps its connection if it cannot get a new one, and renews it once it can.
async fn the_slot_is_sampled_while_logins_are_refused(server: Server) {
    let database = Database::create(server, "refused").await;
    database.create_outbox().await;
    // The monitor replaces its connection every 60 s, or every `wal_sender_timeout` if that is
    // shorter.
    let settings = Settings::stdout(&database)
        .with("monitor.interval", SAMPLE_INTERVAL)
        .with("source.postgres.wal_sender_timeout", "3s");
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;
    wait_report(&relay, "the first sample", |_| true).await;

    let sql = database.sql();
    let role = database.name();
    sql.run(&format!("ALTER ROLE {role} CONNECTION LIMIT 0")).await;
    // A query on a connection that is older than the renewal interval shows that the monitor has
    // kept it.
    let overdue_connection = "SELECT max(pid) FROM pg_stat_activity
        WHERE datname = current_database() AND application_name LIKE '% monitor'
          AND query_start > backend_start + interval '4 s'";
    let kept_pid = wait_until("a sample after a refused renewal", async || {
        let status = relay.status().await?;
        assert_eq!(status["monitor"]["failure"], json!(null));
        sql.value(overdue_connection).await
    })
    .await;

    // The samples on the kept connection are current: they show the WAL of a new event.
    let before = wait_report(&relay, "a sample", |_| true).await;
    let event_number = 1;
    database.insert("order", "1", event_number).await;
    wait_report(&relay, "a new WAL position", |report| {
        report["wal_position"] != before["wal_position"]
    })
    .await;

    // Once logins are allowed again, the monitor replaces that connection.
    sql.run(&format!("ALTER ROLE {role} CONNECTION LIMIT -1")).await;
    let kept_connection = format!("SELECT max(pid) FROM pg_stat_activity WHERE pid = {kept_pid}");
    wait_until("the renewal", async || sql.value(&kept_connection).await.is_none().then_some(()))
        .await;
    let before = wait_report(&relay, "a sample", |_| true).await;
    wait_report(&relay, "a sample on the new connection", |report| {
        report["looked_at"] != before["looked_at"]
    })
    .await;
    assert!(!relay.log().contains("slot monitoring failed"));
    assert_eq!(relay.log().matches("cannot open a new connection").count(), 1);
}
