//! Tests the slot monitor's report and metrics, with and without the `pg_monitor` role.
//!
//! In the report, `missing` lists what the monitor cannot see and why, and `holding` lists the
//! transactions that keep the slot from advancing. A [`StalledSlot`] runs a relay that never reads
//! its slot.

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{MIB, SAMPLE_INTERVAL, StalledSlot, has_entry_containing, wait_report};
use crate::support::{Database, Relay, Server, Settings};

in_fast_suite!(the_lag_includes_unread_wal);
on_postgres!(
    a_role_without_pg_monitor_gets_a_partial_report_and_the_grant_statement,
    transactions_that_hold_the_slot_back_are_named,
    the_age_of_the_slots_catalog_xmin_is_reported,
    decoding_and_spill_statistics_are_reported,
    the_start_of_streaming_triggers_a_sample
);
on_each_postgres!(a_role_with_pg_monitor_sees_everything);

async fn set_up(
    server: Server,
    name_hint: &str,
    monitor: serde_json::Value,
) -> (Database, Settings) {
    let database = Database::create(server, name_hint).await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database).with("monitor", monitor);
    Relay::init(&settings, &database.admin_url());
    (database, settings)
}

async fn a_role_with_pg_monitor_sees_everything(server: Server) {
    let monitor =
        json!({"interval": SAMPLE_INTERVAL, "all_slots": true, "wal_volume_size": "1GiB"});
    let (database, settings) = set_up(server, "seeing", monitor).await;
    let name = database.name();
    database.sql().run(&format!("GRANT pg_monitor TO {name}")).await;
    // The witness is a second, inactive slot, which `all_slots` must report.
    database.create_witness_slot().await;
    let mut relay = Relay::streaming(&settings).await;
    database.insert("order", "1", 1).await;
    relay.wait_printed(1).await;
    let walsender = database.walsender().await.unwrap();

    // Other tests write to this server, so the lag is small but never zero.
    let report = wait_report(&relay, "a walsender that has sent", |report| {
        report["walsender"]["flush_lag_bytes"].is_u64()
            && report["lag_seconds"].as_f64().is_some_and(|lag| lag < 5.0)
    })
    .await;
    assert!(!has_entry_containing(&report, "missing", &["GRANT"]), "{report}");
    assert_eq!(report["failure"], json!(null));
    let slot = &report["slot"];
    assert_eq!(slot["name"], name);
    assert_eq!((&slot["active"], &slot["active_pid"]), (&json!(true), &json!(walsender.pid)));
    assert_eq!(slot["wal_status"], "reserved");
    assert!(slot["retained_wal_bytes"].as_u64().unwrap() > 0, "{slot}");
    assert!(slot["confirmed_lag_bytes"].is_u64(), "{slot}");
    assert_eq!(slot["inactive_seconds"], 0.0);

    // `synced` exists only from PostgreSQL 17 on.
    let expected_synced = if server.major() >= 17 { json!(false) } else { json!(null) };
    assert_eq!(slot["synced"], expected_synced);
    assert_eq!(has_entry_containing(&report, "missing", &["PostgreSQL 17"]), server.major() < 17);

    let sender = &report["walsender"];
    assert_eq!((&sender["pid"], &sender["sync_state"]), (&json!(walsender.pid), &json!("async")));
    // The server has no `max_slot_wal_keep_size`, so the monitor warns of unlimited WAL.
    assert!(
        has_entry_containing(&report, "warnings", &["max_slot_wal_keep_size", name]),
        "{report}"
    );
    let witness = format!("{name}_witness");
    let others = report["other_slots"].as_array().unwrap();
    assert!(others.iter().any(|other| other["name"] == witness), "{others:?}");
    assert!(others.iter().all(|other| other["name"] != name), "{others:?}");

    for (metric, labels, expected) in [
        ("slot_active", "relay=\"orders\"", 1.0),
        ("monitor_up", "relay=\"orders\"", 1.0),
        ("slot_wal_status", "status=\"reserved\"", 1.0),
        ("slot_wal_status", "status=\"lost\"", 0.0),
        ("walsender_synchronous", "relay=\"orders\"", 0.0),
        ("other_slot_active", &format!("slot=\"{witness}\""), 0.0),
    ] {
        let found = relay.metric(&format!("pgoutbox_{metric}"), &[labels]).await;
        assert_eq!(found, Some(expected), "{metric}{{{labels}}}");
    }
    let unlimited = relay.metric("pgoutbox_slot_seconds_to_exhaustion", &[]).await;
    assert_eq!(unlimited, None, "there is a forecast without a WAL limit");
}

/// The missing values appear as soon as the role is granted, without a restart.
async fn a_role_without_pg_monitor_gets_a_partial_report_and_the_grant_statement(server: Server) {
    let (database, settings) = set_up(server, "blind", json!({"interval": SAMPLE_INTERVAL})).await;
    let name = database.name();
    let relay = Relay::streaming(&settings).await;
    let grant = format!("GRANT pg_monitor TO \"{name}\"");
    let found = wait_report(&relay, "a walsender", |report| report["walsender"].is_object()).await;
    assert!(
        has_entry_containing(&found, "missing", &["sync_state", "transactions", &grant]),
        "{found}"
    );
    assert!(has_entry_containing(&found, "missing", &["pg_ls_waldir", &grant]), "{found}");
    assert_eq!(found["walsender"]["sync_state"], json!(null));
    let unknown = ["pgoutbox_holding_transaction_seconds", "pgoutbox_walsender_synchronous"];
    for metric in unknown {
        assert_eq!(relay.metric(metric, &[]).await, None, "{metric} is unknown, but has a value");
    }
    // These values need no privilege.
    assert_eq!(
        (&found["slot"]["active"], &found["slot"]["wal_status"]),
        (&json!(true), &json!("reserved"))
    );
    assert!(
        found["slot"]["retained_wal_bytes"].is_u64() && found["lag_seconds"].is_f64(),
        "{found}"
    );

    database.sql().run(&grant).await;
    wait_report(&relay, "all figures", |report| {
        !has_entry_containing(report, "missing", &["GRANT"])
            && report["walsender"]["sync_state"] == "async"
    })
    .await;
}

async fn transactions_that_hold_the_slot_back_are_named(server: Server) {
    let fixture =
        StalledSlot::start(server, &[("max_prepared_transactions", "2")], SAMPLE_INTERVAL).await;
    let database = &fixture.database;
    // The fixture has created the table `other`, which is not an outbox.
    let insert = "INSERT INTO other VALUES ('x')";
    database.sql().run(&format!("BEGIN; {insert}; PREPARE TRANSACTION 'forgotten'")).await;
    let open = database.connect().await;
    open.run("SET application_name = 'billing'").await;
    open.run(&format!("BEGIN; {insert}")).await;
    let pid: u64 = open.value("SELECT pg_backend_pid()").await.unwrap().parse().unwrap();

    let found = fixture
        .wait_for_report("both transactions", |report| {
            report["holding"].as_array().unwrap().len() == 2
        })
        .await;
    // The oldest transaction is listed first.
    let prepared = &found["holding"][0];
    let open_one = &found["holding"][1];
    assert_eq!(prepared["gid"], "forgotten");
    assert_eq!((&open_one["pid"], &open_one["gid"]), (&json!(pid), &json!(null)));
    assert_eq!(open_one["application_name"], "billing");
    for held in [prepared, open_one] {
        assert_eq!(held["database"], database.name());
        // The monitor lists only transactions that are at least one second old.
        assert!(held["age_seconds"].as_f64().unwrap() >= 1.0, "{held}");
    }
    let oldest = fixture.relay.metric("pgoutbox_holding_transaction_seconds", &[]).await;
    assert!(oldest.unwrap() >= prepared["age_seconds"].as_f64().unwrap());

    open.run("ROLLBACK").await;
    database.sql().run("ROLLBACK PREPARED 'forgotten'").await;
    fixture.wait_for_report("both to end", |report| report["holding"] == json!([])).await;
}

/// The lag comes from the server, so it is reported even if the relay has never read from its slot.
async fn the_lag_includes_unread_wal(server: Server) {
    let begin = Instant::now();
    let fixture = StalledSlot::start(server, &[], SAMPLE_INTERVAL).await;
    fixture.wait_for_report("a look before the write", |_| true).await;
    fixture.write_wal(MIB).await;
    // Wait for the write to show in bytes first. Waiting only for two seconds of lag could return a
    // report from before the write.
    let has_write = |report: &Value| {
        report["slot"]["confirmed_lag_bytes"].as_u64().is_some_and(|lag| lag >= MIB as u64)
    };
    fixture.wait_for_report("a look after the write", has_write).await;
    let late = |report: &Value| report["lag_seconds"].as_f64().unwrap() >= 2.0;
    let found = fixture.wait_for_report("a lag of two seconds", late).await;
    // The lag cannot exceed the slot's age.
    assert!(found["lag_seconds"].as_f64().unwrap() < begin.elapsed().as_secs_f64(), "{found}");
    for bytes in [&found["slot"]["confirmed_lag_bytes"], &found["unread_wal_bytes"]] {
        assert!(bytes.as_u64().unwrap() >= MIB as u64, "{found}");
    }
    let shown = fixture.relay.metric("pgoutbox_slot_confirmed_lag_bytes", &[]).await;
    assert!(shown.is_some_and(|bytes| bytes >= MIB as f64), "{shown:?}");
    assert!(fixture.relay.metric("pgoutbox_slot_lag_seconds", &[]).await.unwrap() >= 2.0);
}

async fn the_age_of_the_slots_catalog_xmin_is_reported(server: Server) {
    let fixture = StalledSlot::start(server, &[], SAMPLE_INTERVAL).await;
    for _ in 0..50 {
        fixture.database.sql().run("SELECT pg_current_xact_id()").await;
    }
    let age = |report: &Value| report["slot"]["catalog_xmin_age"].as_f64();
    let found = fixture
        .wait_for_report("an age of 50 transactions", |report| {
            age(report).is_some_and(|xids| xids >= 50.0)
        })
        .await;
    let shown = fixture.relay.metric("pgoutbox_slot_catalog_xmin_age", &[]).await;
    assert!(shown.unwrap() >= age(&found).unwrap(), "{shown:?}");
}

/// The walsender inherits the role's small `logical_decoding_work_mem`, so a transaction of 500 kB
/// spills to disk.
async fn decoding_and_spill_statistics_are_reported(server: Server) {
    let (database, settings) = set_up(server, "spills", json!({"interval": SAMPLE_INTERVAL})).await;
    let name = database.name();
    database.sql().run(&format!("ALTER ROLE {name} SET logical_decoding_work_mem = '64kB'")).await;
    let mut relay = Relay::streaming(&settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  SELECT 'order', i, 'happened', jsonb_build_object('p', repeat('x', 1000))
                  FROM generate_series(1, 500) i";
    database.sql().run(insert).await;
    relay.wait_printed(500).await;

    // The server updates the spill counters immediately, and the totals only at the end of the
    // transaction.
    let found = wait_report(&relay, "a transaction that was spilled and decoded", |report| {
        let decoding = &report["slot"]["decoding"];
        decoding["spilled_transactions"].as_u64().is_some_and(|count| count >= 1)
            && decoding["bytes"].as_u64().is_some_and(|bytes| bytes >= 500_000)
    })
    .await;
    let decoding = &found["slot"]["decoding"];
    let count = |counter: &str| decoding[counter].as_u64().unwrap();
    assert!(count("spilled_bytes") >= 500_000, "{decoding}");
    assert!(count("transactions") >= 1, "{decoding}");
    // pgoutput protocol 1, the default, never streams a transaction in progress.
    assert_eq!((count("streamed_transactions"), count("streamed_bytes")), (0, 0), "{decoding}");
    for (counter, minimum) in [("spilled_transactions", 1.0), ("spilled_bytes", 500_000.0)] {
        let label = format!("counter=\"{counter}\"");
        let shown = relay.metric("pgoutbox_slot_decoding", &[&label]).await;
        assert!(shown.is_some_and(|value| value >= minimum), "{counter}: {shown:?}");
    }
}

/// The first sample precedes the walsender's start, and the next regular one is ten minutes later.
async fn the_start_of_streaming_triggers_a_sample(server: Server) {
    let (database, settings) = set_up(server, "begins", json!({"interval": "10m"})).await;
    let relay = Relay::streaming(&settings).await;
    let found =
        wait_report(&relay, "a slot that is read", |it| it["slot"]["active"] == json!(true)).await;
    let pid = database.walsender().await.unwrap().pid;
    assert_eq!(found["slot"]["active_pid"], json!(pid));
}
