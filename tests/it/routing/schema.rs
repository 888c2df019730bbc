//! Tests a route's `schema` setting with a real registry. The relay looks up the schema's ID, and
//! puts it before the unchanged payload in Confluent's wire format.

use serde_json::{Value, json};

use crate::admin::setup::check;
use crate::support::{
    Database, PrivateRegistry, Proxy, Reader, Refusal, Relay, Server, Settings, Topics,
    kafka_brokers,
};

/// The test in `real_registry.rs` runs this scenario, which stops the registry.
pub(super) async fn payloads_are_prefixed_with_their_registered_schema_id(
    server: Server,
    registry: PrivateRegistry,
) {
    let first_version_id = registry.register("order", "AVRO", &avro_schema_with_field("a")).await;
    // The route for orders names version 1, so the relay must not use this newer version.
    registry.register("order", "AVRO", &avro_schema_with_field("a_b")).await;
    let messages = r#"syntax = "proto3"; message A { string a = 1; } message B { string b = 1; }"#;
    let protobuf_id = registry.register("payment", "PROTOBUF", messages).await;

    let database = Database::create(server, "schema").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "schema");
    let proxy = Proxy::start(registry.port()).await;
    let url = PrivateRegistry::url(proxy.port());
    let route = |aggregate_type: &str, schema: Value| json!({"match": {"aggregate_type": aggregate_type}, "topic": topics.name(aggregate_type), "schema": schema});
    let settings = Settings::new(&database, &topics).with(
        "routes",
        json!([
            route("order", json!({"registry": url, "subject": "order", "version": 1})),
            route("payment", json!({"registry": url, "subject": "payment", "message_index": 1})),
        ]),
    );
    Relay::init(&settings, &database.admin_url());

    // With an unknown subject, `run` exits with code 1 and `check` reports an error.
    let unknown = settings.clone().with("routes.0.schema.subject", "orders");
    let expected_text = ["no version `1` of subject `orders`"];
    let failed_run = Refusal::from_run(&unknown, /* arguments */ &[]).await;
    failed_run.assert_error(/* exit code */ 1, &expected_text);
    check(&unknown).await.expect_finding_and_get_fix("error", &expected_text);

    // For a route that names no version, `check` suggests setting the current one.
    let fix = check(&settings)
        .await
        .expect_finding_and_get_fix("ok", &["version 1 of subject `payment`", "the latest"]);
    assert!(fix.contains("`version: 1`"), "{fix}");

    // The relay waits at startup while the registry is unavailable.
    proxy.cut();
    let mut relay = Relay::start(&settings);
    database.insert("order", "1", 1).await;
    relay.wait_for_log(&["retrying", "schema registry"]).await;
    assert_eq!(relay.state().await.as_deref(), Some("starting"));
    proxy.resume();
    relay.wait_state("streaming").await;

    // Once the relay has the IDs, it no longer needs the registry.
    drop(registry);
    database.insert("payment", "1", 2).await;
    database
        .sql()
        .run("INSERT INTO outbox (aggregate_type, aggregate_id, type) VALUES ('payment', '1', 'x')")
        .await;
    let mut reader = Reader::new(&topics);
    let mut records = reader.read_count(3).to_vec();
    records.sort_by_key(|record| (record.topic.clone(), record.offset));
    let values: Vec<_> = records.into_iter().map(|record| record.value).collect();

    // The wire format is a zero byte, the schema ID, Protobuf's message indexes if any, and the
    // payload.
    let framed = |id: u32, index: &[u8], payload: &str| {
        Some([&[0], &id.to_be_bytes()[..], index, payload.as_bytes()].concat())
    };
    // The payment's `message_index: 1` is written as the list `[1]`: its length 1, and then its
    // element 1. Zigzag encoding doubles both, which gives `[2, 2]`. The last event has a NULL
    // payload, which gets no prefix.
    let expected = [
        framed(first_version_id, &[], "{\"n\": 1}"),
        framed(protobuf_id, &[2, 2], "{\"n\": 2}"),
        None,
    ];
    assert_eq!(values, expected);
}

fn avro_schema_with_field(field: &str) -> String {
    let fields = json!([{"name": field, "type": "string", "default": ""}]);
    json!({"type": "record", "name": "Order", "fields": fields}).to_string()
}
