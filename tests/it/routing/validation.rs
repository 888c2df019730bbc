//! Tests the validation of payloads against local schema files, in a running relay and in `pgoutbox
//! config test`.

use std::fs;

use serde_json::json;
use tempfile::NamedTempFile;

use crate::admin::setup::check;
use crate::common::REPOSITORY;
use crate::support::{Database, Relay, Server, Settings};

in_fast_suite!(
    an_invalid_event_is_delivered_in_order_after_the_schema_is_corrected,
    config_test_applies_local_schemas_offline
);
on_postgres!(a_schema_needs_a_small_multiple_of_a_large_event_in_memory);

async fn an_invalid_event_is_delivered_in_order_after_the_schema_is_corrected(server: Server) {
    let database = Database::create(server, "validation").await;
    let schema = NamedTempFile::new().unwrap();
    database.create_outbox().await;
    fs::write(&schema, r#"{"properties": {"n": {"maximum": 9}}}"#).unwrap();
    let settings = Settings::stdout(&database)
        .with("routes", json!([{"json_schema": {"file": schema.path()}}]))
        .with_short_waits();
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    // The first event exceeds the maximum, and the second waits behind it.
    for (key, n) in [("a", 987_654_321), ("a", 2), ("b", 3)] {
        database.insert("order", key, n).await;
    }
    database.wait_parked([987_654_321, 2]).await;
    let status = relay
        .wait_status("the reason", |it| it.to_string().contains("`$.n` fails `maximum`"))
        .await;
    // The payload's value must not leak into the status or the log.
    assert!(!format!("{status}{}", relay.log()).contains("987654321"));
    check(&settings)
        .await
        .expect_finding_and_get_fix("warning", &["1 recent row", "`$.n` fails `maximum`"]);

    fs::write(&schema, r#"{"required": ["n"]}"#).unwrap();
    relay.reload(&settings);
    let printed = relay.wait_printed(3).await;
    let payloads: Vec<_> = printed.into_iter().map(|mut event| event["payload"].take()).collect();
    assert_eq!(payloads, [r#"{"n": 3}"#, r#"{"n": 987654321}"#, r#"{"n": 2}"#]);
}

fn config_test_applies_local_schemas_offline() {
    let folder = format!("{REPOSITORY}/tests/schemas");
    let file = NamedTempFile::new().unwrap();
    let case = |payload, expect| json!({"name": "case", "row": {"id": 1, "aggregate_type": "a", "aggregate_id": "k", "payload": payload}, "expect": expect});
    // The schema `order.avsc` has a long `n` and an optional `total`.
    let tests = [
        case(json!({"n": 1}), json!({"value": {"n": 1, "total": null}})),
        // This is the same value in Confluent's wire format: the magic byte `00`, the schema ID
        // `00000000`, `02` for `n` = 1 in zigzag encoding, and `00` for the null branch of
        // `total`.
        case(json!({"n": 1}), json!({"value": "\\x00000000000200"})),
        case(json!(null), json!({"value": null})),
        case(json!({"n": "1"}), json!({"outcome": "undeliverable"})),
    ];
    fs::write(&file, json!({"tests": tests}).to_string()).unwrap();

    let run_config_test = |value_schema| {
        let route = json!({"avro": {"registry": "${env:UNSET_REGISTRY}", "value": value_schema}});
        let settings = Settings::from(
            json!({"source": {"postgres": {"url": "postgres://unused/unused"}}, "routes": [route]}),
        );
        Relay::subcommand(&settings, "config", &["test", file.path().to_str().unwrap()])
    };
    let local = run_config_test(
        json!({"file": format!("{folder}/order.avsc"), "references": [format!("{folder}/money.avsc")]}),
    );
    assert!(local.status.success(), "{local:?}");

    // Without a local file, the schema is unavailable offline.
    let registry_only = run_config_test(json!({}));
    assert!(String::from_utf8_lossy(&registry_only.stderr).contains("only in a registry"));
}

async fn a_schema_needs_a_small_multiple_of_a_large_event_in_memory(server: Server) {
    let database = Database::create(server, "validation").await;
    let schema = NamedTempFile::new().unwrap();
    database.create_outbox().await;
    let lines = json!({"type": "array", "items": {"required": ["a"]}});
    fs::write(&schema, json!({"anyOf": [lines, {"type": "null"}]}).to_string()).unwrap();
    let settings = Settings::stdout(&database)
        .with("routes", json!([{"json_schema": {"file": schema.path()}}]));
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    let peak_before = relay.peak_memory();

    // Each event has 2 MB of tiny objects. In the first, every one of them is invalid.
    for member in ["b", "a"] {
        let sql = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', '{member}', 'x', jsonb_agg(jsonb_build_object('{member}', 1)) FROM generate_series(1, 200000)"
        );
        database.sql().run(&sql).await;
    }
    relay.wait_printed(1).await;
    let growth = relay.peak_memory().saturating_sub(peak_before);
    assert!(growth < 64 << 20, "the peak grew by {} MiB", growth >> 20);
}
