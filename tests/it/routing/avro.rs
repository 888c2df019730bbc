//! Avro with a real registry and Kafka. The test in `real_registry.rs` runs these scenarios.

use serde_json::{Value, json};

use crate::admin::setup::check;
use crate::admin::verify::verify;
use crate::support::{
    Database, PrivateRegistry, Reader, Relay, Server, Settings, Topics, kafka_brokers,
};

pub(super) async fn each_topic_is_encoded_with_its_registered_schemas(
    server: Server,
    registry: &PrivateRegistry,
) {
    let topics = Topics::new(&kafka_brokers(), "avro");
    registry.register("money", "AVRO", include_str!("../../schemas/money.avsc")).await;
    let order = json!({"schemaType": "AVRO", "schema": include_str!("../../schemas/order.avsc"), "references": [{"name": "shop.Money", "subject": "money", "version": 1}]});
    let value_id = registry.register_with(&topics.name("order-value"), order).await;
    let key_id = registry.register("key", "AVRO", r#"{"type": "string"}"#).await;
    let database = Database::create(server, "avro").await;
    database.create_outbox().await;
    let avro = json!({"registry": PrivateRegistry::url(registry.port()), "key": {"subject": "key", "version": 1}, "value": {}});
    let settings = Settings::new(&database, &topics)
        .with("routes.0.avro", avro)
        .with("routes.0.refused", "drop")
        .with_short_waits();
    Relay::init(&settings, &database.admin_url());
    database.sql().run(r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'k', 'x', '{"n": 1, "total": 2.5}')"#).await;
    let decoded = json!({"n": 1, "total": "2.50"});
    let json_of = |command, arguments: &[&str]| -> Value {
        serde_json::from_slice(&Relay::command(&settings, command, arguments).stdout).unwrap()
    };
    assert_eq!(
        json_of("tail", &["--unconfirmed", "-n", "1", "--json"])["decoded_payload"],
        decoded
    );

    // A missing subject is not the event's fault, so `refused: drop` does not apply.
    let _relay = Relay::streaming(&settings).await;
    database.insert("payment", "k", 2).await;
    database.wait_parked([2]).await;
    let string_id =
        registry.register(&topics.name("payment-value"), "AVRO", r#"["null", "string"]"#).await;
    // The relay finds the new subject and retries the parked event by itself.
    let mut records = Reader::new(&topics).read_count(2).to_vec();
    records.sort_by_key(|it| it.topic.clone());
    let framed = |id: u32, data: &[u8]| Some([&[0], &id.to_be_bytes()[..], data].concat());
    assert_eq!(records[0].key, framed(key_id, b"\x02k"));
    assert_eq!(records[0].value, framed(value_id, &[2, 2, 0, 0, 0, 250]));
    assert_eq!(records[1].value, framed(string_id, b"\x02\x10{\"n\": 2}"));
    database.wait_parked([]).await;
    Relay::follow(&settings, "pgoutbox wait");
    let (is_complete, report) = verify(&settings, &[]);
    assert!(is_complete, "{report}");

    let native = format!("http://127.0.0.1:{}/apis/registry/v2", registry.port());
    let passed = check(&settings.clone().with("routes.0.avro.registry", native)).await.of("ok");
    assert!(passed.iter().any(|it| it.contains("2 recent rows passed")), "{passed:?}");
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/schemas/money.avsc");
    check(&settings.clone().with("routes.0.avro.key.file", file))
        .await
        .fix("error", &["differs from the schema of subject `key`"]);

    // The record's own version applies, not the latest.
    registry.register(&topics.name("order-value"), "AVRO", r#"{"type": "long"}"#).await;
    let traced = json_of("trace", &[records[0].header("id").unwrap(), "--record", "--json"]);
    let record = &traced["events"][0]["record"];
    assert_eq!((&record["decoded_key"], &record["decoded_value"]), (&json!("k"), &decoded));
}

pub(super) async fn a_new_version_reaches_a_standby_and_resends(
    server: Server,
    registry: &PrivateRegistry,
) {
    let topics = Topics::new(&kafka_brokers(), "avro");
    let record = |field| {
        json!({"type": "record", "name": "R", "fields": [{"name": field, "type": "int", "default": 0}]}).to_string()
    };
    let old_id = registry.register("standby", "AVRO", &record("n")).await;
    let database = Database::create(server, "avro").await;
    database.create_outbox().await;
    let avro =
        json!({"registry": PrivateRegistry::url(registry.port()), "value": {"subject": "standby"}});
    let settings = Settings::new(&database, &topics).with("routes.0.avro", avro).with_short_waits();
    Relay::init(&settings, &database.admin_url());
    let mut active = Relay::streaming(&settings).await;
    let mut standby = Relay::start(&settings.clone().with_free_http_port());
    standby.wait_state("standby").await;
    database.insert("order", "k", 1).await;
    Relay::follow(&settings, "pgoutbox wait");

    let new_id = registry.register("standby", "AVRO", &record("m")).await;
    standby.wait_for_log(&["configuration reloaded"]).await;
    active.terminate().await;
    database.sql().run(r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'k', 'x', '{"m": 2}')"#).await;
    Relay::follow(&settings, "pgoutbox wait");
    let records = Reader::new(&topics).read_count(2).to_vec();
    assert_eq!(records[1].value.as_ref().unwrap()[1..5], new_id.to_be_bytes());

    standby.terminate().await;
    let _relay = Relay::streaming(&settings).await;
    tokio::task::block_in_place(|| Relay::follow(&settings, "pgoutbox resend --key k"));
    let values =
        Vec::from_iter(Reader::new(&topics).read_count(4).iter().map(|it| it.value.clone()));
    assert_eq!(values[..2], values[2..]);

    // A local file keeps selecting its own version.
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, record("n")).unwrap();
    let pinned =
        settings.with("routes.0.avro.value.file", json!(file.path())).with_free_http_port();
    let passed = check(&pinned).await.of("ok");
    assert!(passed.iter().any(|it| it.ends_with(&format!("has schema ID {old_id}"))), "{passed:?}");

    let other_id = json!({"value": {"file": file.path(), "id": 999}});
    let (_, report) = verify(&pinned.with("routes.0.avro", other_id), &["--migration"]);
    assert!(report.to_string().contains("routes[0].avro.value.version"), "{report}");
}
