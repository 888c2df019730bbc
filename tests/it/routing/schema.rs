//! Payloads behind the id of their schema, which a real registry gives.

use serde_json::{Value, json};

use crate::admin::setup::check;
use crate::support::{
    Database, PrivateRegistry, Proxy, Reader, Refusal, Relay, Server, Settings, Topics,
    kafka_brokers,
};

/// The test in `real_registry.rs` runs this scenario, which stops the registry.
pub(super) async fn payloads_begin_with_the_id_that_their_registry_gives(
    server: Server,
    registry: PrivateRegistry,
) {
    let first = registry.register("order", "AVRO", &record("a")).await;
    registry.register("order", "AVRO", &record("a_b")).await;
    let messages = r#"syntax = "proto3"; message A { string a = 1; } message B { string b = 1; }"#;
    let protobuf = registry.register("payment", "PROTOBUF", messages).await;

    let database = Database::create(server, "schema").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "schema");
    let proxy = Proxy::start(registry.port()).await;
    let url = PrivateRegistry::url(proxy.port());
    let route = |word: &str, schema: Value| json!({"match": {"aggregate_type": word}, "topic": topics.name(word), "schema": schema});
    let settings = Settings::new(&database, &topics).with(
        "routes",
        json!([
            route("order", json!({"registry": url, "subject": "order", "version": 1})),
            route("payment", json!({"registry": url, "subject": "payment", "message_index": 1})),
        ]),
    );
    Relay::init(&settings, &database.admin_url());

    let unknown = settings.clone().with("routes.0.schema.subject", "orders");
    let words = ["no version `1` of subject `orders`"];
    Refusal::of(&unknown, &[]).await.says(1, &words);
    check(&unknown).await.fix("error", &words);
    let fix = check(&settings).await.fix("ok", &["version 1 of subject `payment`", "the latest"]);
    assert!(fix.contains("`version: 1`"), "{fix}");

    // One that is away is waited for.
    proxy.cut();
    let mut relay = Relay::start(&settings);
    database.insert("order", "1", 1).await;
    relay.wait_for_log(&["retrying", "schema registry"]).await;
    assert_eq!(relay.state().await.as_deref(), Some("starting"));
    proxy.resume();
    relay.wait_state("streaming").await;

    // Once the ids are known, the registry may go.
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
    let framed = |id: u32, index: &[u8], payload: &str| {
        Some([&[0], &id.to_be_bytes()[..], index, payload.as_bytes()].concat())
    };
    // Protobuf's own numbers: one place, the second.
    let expected =
        [framed(first, &[], "{\"n\": 1}"), framed(protobuf, &[2, 2], "{\"n\": 2}"), None];
    assert_eq!(values, expected);
}

/// An Avro schema with one field.
fn record(field: &str) -> String {
    let fields = json!([{"name": field, "type": "string", "default": ""}]);
    json!({"type": "record", "name": "Order", "fields": fields}).to_string()
}
