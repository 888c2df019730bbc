//! Tests the monitor's warnings about a slot that is about to be invalidated, and about a relay
//! that has become a synchronous standby, so that the application's commits wait for it.
//!
//! A [`StalledSlot`] has a relay that never reads its slot, so the slot retains all new WAL.

use super::{MIB, SAMPLE_INTERVAL, StalledSlot, has_entry_containing, wait_report};
use crate::support::{Database, PrivatePostgres, Relay, Server, Settings};

on_postgres!(the_monitor_warns_before_a_slot_is_invalidated, a_synchronous_walsender_is_an_error,);

const WAL_LIMIT_SETTING: [(&str, &str); 1] = [("max_slot_wal_keep_size", "64MB")];

async fn the_monitor_warns_before_a_slot_is_invalidated(server: Server) {
    let mut fixture = StalledSlot::start(server, &WAL_LIMIT_SETTING, SAMPLE_INTERVAL).await;
    let safe_wal_size = |report: &serde_json::Value| report["slot"]["safe_wal_size"].as_i64();
    let first = fixture.wait_for_report("a limit", |report| safe_wal_size(report).is_some()).await;
    assert_eq!(first["max_slot_wal_keep_size"], 64 * MIB);
    assert_eq!(first["slot"]["wal_status"], "reserved");
    assert!(!has_entry_containing(&first, "warnings", &["wal_status"]), "{first}");
    assert!(!has_entry_containing(&first, "warnings", &["max_slot_wal_keep_size"]), "{first}");

    fixture.write_wal(40 * MIB).await;
    let max_remaining = safe_wal_size(&first).unwrap() - 40 * MIB as i64;
    let within_limit = fixture
        .wait_for_report("less room", |report| safe_wal_size(report).unwrap() <= max_remaining)
        .await;
    assert_eq!(within_limit["slot"]["wal_status"], "reserved");
    assert!(within_limit["slot"]["retained_wal_bytes"].as_u64().unwrap() >= 40 * MIB as u64);

    // A total of 80 MiB exceeds the limit, so the next checkpoint could invalidate the slot.
    fixture.write_wal(40 * MIB).await;
    let unreserved = |report: &serde_json::Value| report["slot"]["wal_status"] == "unreserved";
    let over_limit = fixture.wait_for_report("the last moment", unreserved).await;
    assert!(safe_wal_size(&over_limit).unwrap() <= 0, "{over_limit}");
    assert_eq!(over_limit["seconds_to_exhaustion"], 0.0);
    assert!(
        has_entry_containing(&over_limit, "warnings", &["unreserved", fixture.database.name()]),
        "{over_limit}"
    );
    let words = ["\"level\":\"WARN\"", "unreserved", fixture.database.name()];
    fixture.relay.wait_for_log(&words).await;
    let metric = "pgoutbox_slot_wal_status";
    assert_eq!(fixture.relay.metric(metric, &["status=\"unreserved\""]).await, Some(1.0));
    assert_eq!(fixture.relay.metric(metric, &["status=\"reserved\""]).await, Some(0.0));
    assert_eq!(fixture.relay.metric("pgoutbox_slot_seconds_to_exhaustion", &[]).await, Some(0.0));
}

async fn a_synchronous_walsender_is_an_error(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "sync").await;
    database.create_outbox().await;
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    let monitor = serde_json::json!({"interval": SAMPLE_INTERVAL});
    let settings = Settings::stdout(&database).with("monitor", monitor);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    let set_synchronous_standbys =
        async |names| database.sql().alter_system("synchronous_standby_names", names).await;

    // `*` also matches the relay, which must disconnect and halt.
    set_synchronous_standbys("*").await;
    let warning_words = ["synchronous_standby_names", "commits wait"];
    wait_report(&relay, "a warning", |report| {
        has_entry_containing(report, "warnings", &warning_words)
    })
    .await;
    let error = ["\"level\":\"ERROR\"", warning_words[0], warning_words[1]];
    relay.wait_for_log(&error).await;
    let metric = "pgoutbox_walsender_synchronous";
    assert_eq!(relay.metric(metric, &[]).await, Some(1.0));
    relay.wait_state("halted").await;
    assert!(database.walsender().await.is_none());
    // The metric must keep showing the cause of the halt, although the walsender is gone.
    assert_eq!(relay.metric(metric, &[]).await, Some(1.0));

    set_synchronous_standbys("").await;
    relay.wait_state("streaming").await;
    wait_report(&relay, "the walsender", |report| report["walsender"]["sync_state"] == "async")
        .await;
    wait_report(&relay, "no warning", |report| {
        !has_entry_containing(report, "warnings", &warning_words)
    })
    .await;
    assert_eq!(relay.metric(metric, &[]).await, Some(0.0));
}
