//! Tests that the members in a route's `omit` appear in nothing that leaves the relay. In every
//! payload, the omitted members have the value `secret`.

use std::fs;

use serde_json::json;
use tempfile::NamedTempFile;

use super::Fixture;
use crate::support::{Database, Reader, Relay, Server, Settings, wait_until};

on_postgres!(
    records_dead_letters_and_resends_lack_the_omitted_members,
    tail_stdout_and_the_log_lack_the_omitted_members,
    an_avro_record_has_the_default_of_an_omitted_member,
    a_json_schema_validates_the_payload_without_the_omitted_members
);

const CREATE_OUTBOX: &str = "CREATE TABLE outbox (
    id int PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload text)";

const OMIT: [&str; 2] = ["payload.email", "payload.items.phone"];
const PAYLOAD: &str = r#"{"z": 1.10, "email": "secret", "items": [{"phone": "secret", "a": 1}]}"#;
const REDUCED_PAYLOAD: &str = r#"{"z": 1.10, "items": [{"a": 1}]}"#;

async fn records_dead_letters_and_resends_lack_the_omitted_members(server: Server) {
    let fixture = Fixture::start(server, CREATE_OUTBOX, |settings, topics| {
        settings
            .with("routes.0.omit", json!(OMIT))
            .with("routes.0.dead_letter", json!({"topic": topics.name("dead")}))
    })
    .await;
    let partitions = 1;
    let replicas = 1;
    fixture.topics.create("order", partitions, replicas, &[("max.message.bytes", "2000")]).await;
    for suffix in ["dead", "copy"] {
        fixture.topics.create(suffix, partitions, replicas, /* config */ &[]).await;
    }

    // Event 2 is not JSON, and event 4 is too large for its topic even after compression.
    let insert = format!(
        "INSERT INTO outbox VALUES
           (1, 'order', 'a', 't', '{PAYLOAD}'), (2, 'order', 'b', 't', 'email=secret'),
           (3, 'order', 'c', 't', NULL),
           (4, 'order', 'd', 't', (SELECT json_build_object('email', 'secret', 'large',
                                     string_agg(md5(n::text), ''))::text
                                   FROM generate_series(1, 500) AS n))"
    );
    let records = fixture.insert_and_read(&insert, 3).await;
    let [letter, first, null] = &records[..] else { panic!("{records:?}") };
    assert_eq!((fixture.topic_suffix(letter), letter.header("id")), ("dead", Some("4")));
    assert!(letter.value.as_deref().unwrap().starts_with(br#"{"large" : "#));
    assert_eq!(first.value.as_deref(), Some(REDUCED_PAYLOAD.as_bytes()));
    assert_eq!(null.value, None);
    let dead_events = "SELECT count(*) FROM pgoutbox.parked WHERE fate = 'dead'";
    wait_until("event 2 to be stored as dead", async || {
        (fixture.database.sql().value(dead_events).await.unwrap() == "1").then_some(())
    })
    .await;

    let copy_topic = fixture.topics.name("copy");
    for arguments in [&["--id", "1", "--only"][..], &["--id", "1", "--to-topic", &copy_topic]] {
        let resend = || Relay::command(&fixture.settings, "resend", arguments);
        let output = tokio::task::block_in_place(resend);
        assert!(output.status.success(), "{output:?}");
    }
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(5);
    let records = reader.read_to_end();
    assert_eq!(records.len(), 5, "{records:?}");
    let resent = records.iter().filter(|record| record.header("pgoutbox-resent").is_some());
    let resent_values = Vec::from_iter(resent.map(|record| record.value.as_deref()));
    assert_eq!(resent_values, [Some(REDUCED_PAYLOAD.as_bytes()); 2]);
    let dead_row = "SELECT parked::text FROM pgoutbox.parked WHERE fate = 'dead'";
    let dead_row = fixture.database.sql().value(dead_row).await.unwrap();
    assert!(dead_row.contains("is not JSON"), "{dead_row}");
}

async fn tail_stdout_and_the_log_lack_the_omitted_members(server: Server) {
    let database = Database::create(server, "omit").await;
    database.sql().run(CREATE_OUTBOX).await;
    let settings = Settings::stdout(&database)
        .with("routes", json!([{"match": {"aggregate_type": "order"}, "omit": OMIT}]));
    Relay::init(&settings, &database.admin_url());
    // Event 1 is not JSON, and event 2 matches no route.
    let insert = format!(
        "INSERT INTO outbox VALUES (1, 'order', 'a', 't', 'email=secret'),
           (2, 'other', 'b', 't', '{PAYLOAD}'), (3, 'order', 'c', 't', '{PAYLOAD}')"
    );
    database.sql().run(&insert).await;

    let output = Relay::command(&settings, "tail", &["--unconfirmed", "-n", "3"]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.matches(REDUCED_PAYLOAD).count(), 2, "{text}");
    assert!(text.contains("`payload` is not JSON") && !text.contains("secret"), "{text}");

    let mut relay = Relay::start(&settings);
    assert_eq!(relay.wait_printed(1).await[0]["payload"], REDUCED_PAYLOAD);
    relay.wait_for_log(&["`payload` is not JSON"]).await;
    assert!(!relay.log().contains("secret"), "{}", relay.log());
}

async fn an_avro_record_has_the_default_of_an_omitted_member(server: Server) {
    let schema = NamedTempFile::new().unwrap();
    let fields = json!([
        {"name": "n", "type": "long"},
        {"name": "email", "type": ["null", "string"], "default": null},
    ]);
    fs::write(&schema, json!({"type": "record", "name": "R", "fields": fields}).to_string())
        .unwrap();
    let fixture = Fixture::start(server, CREATE_OUTBOX, |settings, _topics| {
        settings
            .with("routes.0.omit", json!(["payload.email", "payload.phone"]))
            .with("routes.0.avro", json!({"framing": "none", "value": {"file": schema.path()}}))
    })
    .await;

    // The schema has a field for `email`, but none for `phone`.
    let insert = r#"INSERT INTO outbox
        VALUES (1, 'order', 'a', 't', '{"email": "secret", "n": 3, "phone": "secret"}')"#;
    let records = fixture.insert_and_read(insert, 1).await;
    // Avro's zigzag encoding doubles `n`. The 0 selects the null branch of `email`.
    assert_eq!(records[0].value.as_deref(), Some(&[6, 0][..]));
}

async fn a_json_schema_validates_the_payload_without_the_omitted_members(server: Server) {
    let schema = NamedTempFile::new().unwrap();
    let rules = json!({"properties": {"email": false}, "required": ["z"]});
    fs::write(&schema, rules.to_string()).unwrap();
    let mut fixture = Fixture::start(server, CREATE_OUTBOX, |settings, _topics| {
        settings
            .with("routes.0.omit", json!(OMIT))
            .with("routes.0.json_schema", json!({"file": schema.path()}))
    })
    .await;

    // Event 1 is valid only without its `email`, and event 2 is invalid either way.
    let insert = format!(
        r#"INSERT INTO outbox VALUES (1, 'order', 'a', 't', '{PAYLOAD}'),
             (2, 'order', 'b', 't', '{{"email": "secret"}}')"#
    );
    let records = fixture.insert_and_read(&insert, 1).await;
    assert_eq!(records[0].value.as_deref(), Some(REDUCED_PAYLOAD.as_bytes()));

    let reason = wait_until("event 2 to be parked", async || {
        let reasons = "SELECT reason FROM pgoutbox.parked WHERE id = '2'";
        fixture.database.sql().rows(reasons).await.pop()?.pop()?
    })
    .await;
    assert!(reason.contains("JSON Schema") && !reason.contains("email"), "{reason}");
    fixture.relay.wait_for_log(&["JSON Schema"]).await;
    assert!(!fixture.relay.log().contains("secret"), "{}", fixture.relay.log());
}
