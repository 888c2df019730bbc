//! Tests Avro encoding with a real schema registry and Kafka. The test in `real_registry.rs` runs
//! these scenarios.

use serde_json::{Value, json};

use crate::admin::setup::check;
use crate::admin::verify::verify;
use crate::common::REPOSITORY;
use crate::support::{
    Database, PrivateRegistry, Reader, Relay, Server, Settings, Topics, kafka_brokers,
};

pub(super) async fn each_topic_is_encoded_with_its_registered_schemas(
    server: Server,
    registry: &PrivateRegistry,
) {
    let topics = Topics::new(&kafka_brokers(), "avro");
    // An order has a long `n` and an optional `total`. The total is a `Money`: a 4-byte decimal
    // with two fraction digits.
    registry.register("money", "AVRO", include_str!("../../schemas/money.avsc")).await;
    let order = json!({"schemaType": "AVRO", "schema": include_str!("../../schemas/order.avsc"), "references": [{"name": "shop.Money", "subject": "money", "version": 1}]});
    let value_id = registry.register_with(&topics.name("order-value"), order).await;
    let key_id = registry.register("key", "AVRO", r#"{"type": "string"}"#).await;

    let database = Database::create(server, "avro").await;
    database.create_outbox().await;
    // The empty `value` selects the default subject, which is the topic's name followed by
    // `-value`.
    let avro = json!({"registry": PrivateRegistry::url(registry.port()), "key": {"subject": "key", "version": 1}, "value": {}});
    let settings = Settings::new(&database, &topics)
        .with("routes.0.avro", avro)
        .with("routes.0.refused", "drop")
        .with_short_waits();
    Relay::init(&settings, &database.admin_url());

    // `tail` shows the payload as a consumer would decode it.
    database.sql().run(r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'k', 'x', '{"n": 1, "total": 2.5}')"#).await;
    let decoded = json!({"n": 1, "total": "2.50"});
    let json_output = |command, arguments: &[&str]| -> Value {
        serde_json::from_slice(&Relay::command(&settings, command, arguments).stdout).unwrap()
    };
    assert_eq!(
        json_output("tail", &["--unconfirmed", "-n", "1", "--json"])["decoded_payload"],
        decoded
    );

    // The payment's subject is not registered yet. That is not the event's fault, so it is parked
    // in spite of `refused: drop`.
    let _relay = Relay::streaming(&settings).await;
    database.insert("payment", "k", 2).await;
    database.wait_parked([2]).await;
    let string_id =
        registry.register(&topics.name("payment-value"), "AVRO", r#"["null", "string"]"#).await;
    // The relay finds the new subject and retries the parked event automatically.
    let mut records = Reader::new(&topics).read_count(2).to_vec();
    records.sort_by_key(|it| it.topic.clone());

    // Confluent's wire format is a zero byte, the schema ID and the data. Avro's zigzag encoding
    // doubles each integer.
    let framed = |id: u32, data: &[u8]| Some([&[0], &id.to_be_bytes()[..], data].concat());
    // The key is a string of length 1.
    assert_eq!(records[0].key, framed(key_id, b"\x02k"));
    // The first 2 encodes `n` = 1. The second selects union branch 1, a non-null total. The last
    // four bytes are 2.50 in hundredths.
    assert_eq!(records[0].value, framed(value_id, &[2, 2, 0, 0, 0, 250]));
    // `\x02` selects union branch 1, the string. `\x10` encodes its length, 8.
    assert_eq!(records[1].value, framed(string_id, b"\x02\x10{\"n\": 2}"));

    database.wait_parked([]).await;
    Relay::run_command_line(&settings, "pgoutbox wait");
    // `verify` must find the encoded record of each row.
    let (is_complete, report) = verify(&settings, &[]);
    assert!(is_complete, "{report}");

    // `check` also accepts the URL of the registry's native Apicurio API.
    let native_api_url = format!("http://127.0.0.1:{}/apis/registry/v2", registry.port());
    let passed = check(&settings.clone().with("routes.0.avro.registry", native_api_url))
        .await
        .findings("ok");
    assert!(passed.iter().any(|it| it.contains("2 recent rows passed")), "{passed:?}");

    // `check` reports a local schema file that differs from the registered schema.
    let file = format!("{REPOSITORY}/tests/schemas/money.avsc");
    check(&settings.clone().with("routes.0.avro.key.file", file))
        .await
        .expect_finding_and_get_fix("error", &["differs from the schema of subject `key`"]);

    // `trace` decodes a record with the schema version that encoded it, not with the latest.
    registry.register(&topics.name("order-value"), "AVRO", r#"{"type": "long"}"#).await;
    let traced = json_output("trace", &[records[0].header("id").unwrap(), "--record", "--json"]);
    let record = &traced["events"][0]["record"];
    assert_eq!((&record["decoded_key"], &record["decoded_value"]), (&json!("k"), &decoded));
}

pub(super) async fn a_standby_loads_a_new_schema_version_and_resends_keep_their_encoding(
    server: Server,
    registry: &PrivateRegistry,
) {
    let topics = Topics::new(&kafka_brokers(), "avro");
    let schema_with_field = |field| {
        json!({"type": "record", "name": "R", "fields": [{"name": field, "type": "int", "default": 0}]}).to_string()
    };
    let old_id = registry.register("standby", "AVRO", &schema_with_field("n")).await;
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
    Relay::run_command_line(&settings, "pgoutbox wait");

    // The standby loads a new version, and uses it after the takeover.
    let new_id = registry.register("standby", "AVRO", &schema_with_field("m")).await;
    standby.wait_for_log(&["configuration reloaded"]).await;
    active.terminate().await;
    database.sql().run(r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'k', 'x', '{"m": 2}')"#).await;
    Relay::run_command_line(&settings, "pgoutbox wait");
    let records = Reader::new(&topics).read_count(2).to_vec();
    // Bytes 1 to 4 of a value are its schema ID.
    assert_eq!(records[1].value.as_ref().unwrap()[1..5], new_id.to_be_bytes());

    // After a restart, a resend produces the same two values, although they need different
    // versions.
    standby.terminate().await;
    let _relay = Relay::streaming(&settings).await;
    tokio::task::block_in_place(|| Relay::run_command_line(&settings, "pgoutbox resend --key k"));
    let values =
        Vec::from_iter(Reader::new(&topics).read_count(4).iter().map(|it| it.value.clone()));
    assert_eq!(values[..2], values[2..]);

    // A local schema file selects the registered version that equals it, even if there is a newer
    // one.
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, schema_with_field("n")).unwrap();
    let pinned =
        settings.with("routes.0.avro.value.file", json!(file.path())).with_free_http_port();
    let passed = check(&pinned).await.findings("ok");
    assert!(passed.iter().any(|it| it.ends_with(&format!("has schema ID {old_id}"))), "{passed:?}");

    // If the records have a schema ID other than the configured one, `verify` names the setting
    // that selects a version.
    let other_id = json!({"value": {"file": file.path(), "id": 999}});
    let (_, report) = verify(&pinned.with("routes.0.avro", other_id), &["--migration"]);
    assert!(report.to_string().contains("routes[0].avro.value.version"), "{report}");
}
