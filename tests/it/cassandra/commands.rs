//! Tests what an operator sees with a Cassandra source: errors for wrong settings, monitoring, and
//! the example configuration.
//!
//! The node is in the data center `dc1`, and the rows' buckets are minutes in UTC, such as
//! `2026-01-02T03:04`.

use regex::Regex;
use serde_json::{Value, json};

use super::fixture::{Fixture, assert_fails_with, exit_code_and_output, run_successfully};
use crate::support::{
    Browser, OutboxRow, Relay, Settings, cassandra_node, free_port, kafka_brokers,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_setting_gets_one_error_with_a_fix() {
    let fixture = Fixture::new().await;
    // Event 1 has key 3, which puts it in partition 3, the last of four.
    fixture.insert(1, 3).await;
    run_successfully(&fixture.settings, "check");

    let closed_address = json!(format!("127.0.0.1:{}", free_port()));
    // Each case is a setting, a wrong value for it, and the words that the error and its fix must
    // contain.
    for (key, value, words) in [
        ("contact_points", closed_address, ["connecting to Cassandra", "nodetool status"]),
        ("datacenter", json!("eu"), ["no data center `eu`", "`dc1`"]),
        ("keyspace", json!("missing"), ["keyspace `missing` does not exist", "CREATE KEYSPACE"]),
        ("table", json!("missing"), ["does not exist", "--create-table"]),
        ("columns.value", json!("valeu"), ["no column `valeu`", "`value`"]),
        ("columns.offset", json!("key"), ["unsupported type `blob`", "timeuuid"]),
        ("group", json!("other"), ["has no relay state", "pgoutbox init"]),
        ("partitions", json!(2), ["partition 3", "at least 4"]),
        ("buckets.time_zone", json!("+03:00"), ["do not match", "time_zone: '+00:00'"]),
        ("buckets.minutes", json!("%Y%m%d%H%M"), ["do not match", "'%Y-%m-%dT%H:%M'"]),
    ] {
        let text =
            assert_fails_with(&fixture.settings_with_source_option(key, value), "check", &words);
        assert_eq!(text.lines().filter(|line| line.starts_with("error")).count(), 1, "{text}");
    }

    assert_fails_with(
        &fixture.settings_with_source_option("partitions", 2),
        "run",
        &["partition 3"],
    );
    assert_fails_with(
        &fixture.settings_with_source_option("buckets.time_zone", "+03:00"),
        "run",
        &["do not match"],
    );

    // The error about credentials in an address does not repeat the password.
    let text = assert_fails_with(
        &fixture.settings_with_source_option("contact_points", "me:secret@a"),
        "check",
        &["`user`"],
    );
    assert!(!text.contains("secret"));
}

#[test]
fn postgresql_only_commands_fail_with_one_line() {
    let source = json!({"contact_points": "127.0.0.1:1", "keyspace": "k", "group": "g", "topics": "t", "partitions": 1});
    let settings =
        Settings::from(json!({"source": {"cassandra": source}, "sinks": {"out": {"stdout": {}}}}));
    for line in ["recover", "verify", "tail", "init --inbox", "init --notify"] {
        assert_eq!(
            assert_fails_with(&settings, line, &["needs PostgreSQL"]).lines().count(),
            1,
            "{line}"
        );
    }
}

/// The relay deliberately reads `delay` behind the present, here 20 minutes, which must not count
/// as lag.
#[tokio::test(flavor = "multi_thread")]
async fn monitoring_excludes_the_delay_and_mentions_no_slot() {
    let fixture = Fixture::new().await;
    // The row is 30 minutes old, so the relay reads it despite the delay. No route matches its
    // payload version 2, so it is parked and the alert `PgoutboxParked` fires.
    fixture.keyspace.insert(OutboxRow { version: 2, ..OutboxRow::aged(1, 0, 1800) }).await;
    let settings = fixture
        .settings_with_source_option("delay", "20m")
        .with("routes.0.match.payload_version", "1");
    let mut relay = Relay::streaming(&settings).await;
    // The lag would be at least 1200 s if it included the delay. The two limits below only need to
    // be well under that.
    let is_current =
        |status: &Value| status["monitor"]["lag_seconds"].as_f64().is_some_and(|lag| lag < 60.0);
    let status = relay
        .wait_status("a parked event", |status| {
            is_current(status) && status.to_string().contains("PgoutboxParked")
        })
        .await;
    assert!(relay.metric("pgoutbox_lag_seconds", &[]).await.unwrap() < 600.0);

    let mut browser = Browser::start().await;
    browser.open(&settings.web_ui_link()).await;
    browser.wait_for("#lag", &["not counting the configured delay"]).await;
    browser.wait_for("#problem", &["o route", "1 event"]).await;
    browser.assert_layout_fits("Cassandra").await;
    let visible = browser.text_of_each_tab().await.join("\n");

    // No output may use PostgreSQL's terms.
    let postgres_terms =
        Regex::new(r"(?i).*(slot|\bwal\b|_wal_|lsn|postgres|publication).*").unwrap();
    let (_, metrics) = relay.get("/metrics").await.unwrap();
    let (_, status_text) = exit_code_and_output(&settings, "status");
    let texts = [
        format!("{status:#}"),
        visible,
        metrics,
        status_text,
        relay.log(),
        run_successfully(&settings, "parked list"),
    ];
    let found: Vec<_> = texts
        .iter()
        .flat_map(|text| postgres_terms.find_iter(text))
        .map(|it| it.as_str())
        .collect();
    assert!(found.is_empty(), "{found:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_delivers_a_row() {
    let mut fixture = Fixture::for_keyspace(crate::support::Keyspace::create().await).await;
    // Give the example the test's keyspace and topic prefix. `name("")` returns just that prefix.
    let example = include_str!("../../../connectors/cassandra.yaml")
        .replace("keyspace: shop", &format!("keyspace: {}", fixture.keyspace.name))
        .replace("outbox.event.", &fixture.topics.name(""));
    // The example's `http` section is cut off, so that the relay gets a free port.
    let mut settings = Settings::from_yaml(example.split("\nhttp:").next().unwrap());
    // The example reads these variables, which a test does not inherit for a server that was
    // started on demand.
    settings.environment.push(("CASSANDRA_NODES", cassandra_node()));
    settings.environment.push(("KAFKA_BROKERS", kafka_brokers()));
    run_successfully(&settings, "init --create-table");
    fixture.keyspace.insert(OutboxRow::aged(1, 0, 60)).await;
    run_successfully(&settings, "check");
    let _relay = Relay::streaming(&settings).await;
    fixture.assert_delivered(&[1]);
}
