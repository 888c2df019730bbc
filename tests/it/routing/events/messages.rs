//! Payloads that must stay whole wherever a route puts them, and what else a route gives a message.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::{Scene, table};
use crate::support::{
    Database, EXCHANGE, QueueKind, Rabbit, RabbitReader, RabbitVersion, Reader, Relay, Server,
    Settings, Topics, wait_until,
};

on_each_postgres!(a09_a30_payloads_are_whole_wherever_kafka_has_them);

on_postgres!(
    a_message_has_the_partition_and_time_of_its_row,
    a_partition_that_the_topic_lacks_halts_until_it_is_there,
);

on_each_rabbitmq!(a09_a30_payloads_are_whole_wherever_rabbitmq_has_them);

/// Where a route puts the payload; the event's type says it.
const PLACES: [&str; 5] = ["plain", "member", "string", "header", "cloud"];

/// A type, a payload, and what PostgreSQL prints of it.
fn payloads() -> Vec<(&'static str, String, String)> {
    let deep = format!("{}1{}", "[".repeat(1000), "]".repeat(1000));
    let numbers =
        r#"{"n":1234567890123456789,"m":18446744073709551623,"d":1.10,"e":1E400,"n" : 0}"#;
    let same = [
        ("json", r#"{"b" : 1}"#),
        ("json", numbers),
        ("json", r#"["\u0000", "\ud800", "😀"]"#),
        ("json", &deep),
        ("jsonb", r#""s""#),
        ("jsonb", "null"),
        ("text", r#"{"x":1}"#),
        ("text", r#"already "quoted""#),
        ("bytea", r"\x00ff41"),
    ];
    let same = same.map(|(kind, text)| (kind, text.to_owned(), text.to_owned()));
    let ordered = ("jsonb", r#"{"b":1, "a":2}"#.to_owned(), r#"{"a": 2, "b": 1}"#.to_owned());
    same.into_iter().chain([ordered]).collect()
}

/// Tables, one for each type, and the statement that writes every payload for every place.
fn rows() -> (String, String, usize) {
    let columns = "id text PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text";
    let tables = ["json", "jsonb", "text", "bytea"]
        .map(|kind| format!("CREATE TABLE t_{kind} ({columns}, payload {kind}, seconds bigint)"));
    let mut rows = Vec::new();
    for (number, (kind, payload, _)) in payloads().iter().enumerate() {
        for place in PLACES.iter().filter(|place| has(place, kind)) {
            rows.push(format!(
                "INSERT INTO t_{kind} VALUES ('{place}-{number}', 'a', 'k', '{place}', $p${payload}$p$)"
            ));
        }
    }
    (tables.join(";"), rows.join(";"), rows.len())
}

/// Bytes are no text.
fn has(place: &str, kind: &str) -> bool {
    (place, kind) != ("string", "bytea")
}

/// The routes to `target`.
fn routes(target: &Value) -> Value {
    let route = |place: &str, more: Value| {
        let mut route = target.clone();
        route["match"] = json!({"event_type": place});
        route.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        route
    };
    json!([
        route("plain", json!({})),
        route("member", json!({"value": {"p": "${payload}"}})),
        route("string", json!({"value": {"p": "${payload|text}"}})),
        route("header", json!({"headers": {"p": "${payload}"}})),
        route("cloud", json!({"cloudevents": {"mode": "structured", "source": "/shop"}})),
    ])
}

fn outbox_tables(settings: Settings) -> Settings {
    let tables = ["t_json", "t_jsonb", "t_text", "t_bytea"].map(table);
    settings.with("source.postgres.tables", Vec::from(tables))
}

/// Judges messages by id, each with its value and its header `p`.
fn judge(found: &HashMap<String, (Vec<u8>, Option<Vec<u8>>)>) {
    for (number, (kind, _, text)) in payloads().into_iter().enumerate() {
        let quoted = serde_json::to_string(&text).unwrap();
        let (bytes, json, data) = match kind {
            "bytea" => (b"\x00\xffA".to_vec(), r#""AP9B""#.to_owned(), "data_base64"),
            "text" => (text.clone().into_bytes(), quoted.clone(), "data"),
            _ => (text.clone().into_bytes(), text.clone(), "data"),
        };
        for place in PLACES.iter().filter(|place| has(place, kind)) {
            let (value, header) = &found[&format!("{place}-{number}")];
            let shown = String::from_utf8_lossy(value);
            match *place {
                "plain" => assert_eq!(*value, bytes, "{shown}"),
                "member" => assert_eq!(shown, format!(r#"{{"p":{json}}}"#)),
                "string" => assert_eq!(shown, format!(r#"{{"p":{quoted}}}"#)),
                "header" => assert_eq!(header.as_ref(), Some(&bytes), "{shown}"),
                _ => assert!(shown.ends_with(&format!(r#","{data}":{json}}}"#)), "{shown}"),
            }
        }
    }
}

async fn a09_a30_payloads_are_whole_wherever_kafka_has_them(server: Server) {
    let (tables, insert, count) = rows();
    let scene = Scene::start(server, &tables, |settings, topics| {
        let target = json!({"sink": "events", "topic": topics.name("all")});
        outbox_tables(settings).with("routes", routes(&target))
    })
    .await;
    let records = scene.records(&insert, count).await;
    let found = records.into_iter().map(|record| {
        let header = record.headers.iter().find(|(name, _)| name == "p");
        let header = header.and_then(|(_, value)| value.clone());
        (record.header("id").unwrap().to_owned(), (record.value.unwrap(), header))
    });
    judge(&found.collect());
}

/// Its binary CloudEvents, the time and the tombstone are looked at along the way.
async fn a09_a30_payloads_are_whole_wherever_rabbitmq_has_them(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "messages");
    rabbit.create_exchange(EXCHANGE, "fanout", json!({}));
    rabbit.create_queue("all", QueueKind::Classic, json!({}));
    rabbit.bind(EXCHANGE, "all", "");
    let (tables, insert, count) = rows();
    let database = Database::create(version.postgres(), "messages").await;
    let publish = format!("CREATE PUBLICATION {} FOR ALL TABLES", database.name());
    database.sql().run(&format!("{tables}; {publish} WITH (publish = 'insert')")).await;
    let mut routes = routes(&json!({"exchange": EXCHANGE}));
    routes.as_array_mut().unwrap().push(json!({
        "exchange": EXCHANGE, "timestamp": {"column": "seconds", "unit": "s"},
        "empty_payload": "tombstone",
        "cloudevents": {"source": "/shop", "extensions": {"place": "${event_type}"}},
    }));
    let settings = outbox_tables(Settings::rabbit(&database, &rabbit)).with("routes", routes);
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;
    let events = "INSERT INTO t_json VALUES ('binary', 'a', 'k', 'Paid', '{}', 1796029500);
                  INSERT INTO t_text VALUES ('empty', 'a', 'k', 'Paid', ' ')";
    database.sql().run(&format!("{insert}; {events}")).await;
    let mut reader = RabbitReader::new(&rabbit, &["all"]).await;
    let messages = reader.read_count(count + 2).await;
    let found = messages.iter().map(|message| {
        let mut headers = message.headers().into_iter();
        let header = match message.field("p") {
            Some(lapin::types::AMQPValue::ByteArray(bytes)) => Some(bytes.as_slice().to_vec()),
            _ => headers.find(|(name, _)| name == "p").and_then(|(_, value)| value),
        };
        (message.id().unwrap().to_owned(), (message.body.clone(), header))
    });
    judge(&found.collect());

    let message = |id| messages.iter().find(|message| message.id() == Some(id)).unwrap();
    let content_type = |id| message(id).properties.content_type().as_ref().unwrap().as_str();
    for (number, (kind, ..)) in payloads().iter().enumerate() {
        let expected = match *kind {
            "json" | "jsonb" => "application/json",
            "bytea" => "application/octet-stream",
            _ => "text/plain",
        };
        let id = format!("plain-{number}");
        let plain = messages.iter().find(|message| message.id() == Some(&id)).unwrap();
        let content_type = plain.properties.content_type().as_ref().unwrap().as_str();
        assert_eq!(content_type, expected, "{kind}");
    }
    assert_eq!(content_type("cloud-0"), "application/cloudevents+json; charset=UTF-8");
    assert_eq!(content_type("binary"), "application/json");
    for (name, value) in [
        ("cloudEvents_specversion", "1.0"),
        ("cloudEvents_id", "binary"),
        ("cloudEvents_source", "/shop"),
        ("cloudEvents_type", "Paid"),
        ("cloudEvents_subject", "k"),
        ("cloudEvents_place", "Paid"),
        ("cloudEvents_time", "2026-11-30T09:05:00.000000Z"),
    ] {
        assert_eq!(message("binary").header(name), Some(value), "{name}");
    }
    assert_eq!(*message("binary").properties.timestamp(), Some(1_796_029_500));
    assert!(message("empty").body.is_empty() && message("empty").field("pgoutbox-null").is_some());
}

const SHARDS: &str = "
    CREATE TABLE outbox (id int PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text,
      payload text, shard int, written timestamptz)";

/// To the topic of the aggregate type, which nobody asks about before the first event.
fn by_shard(settings: Settings, topics: &Topics) -> Settings {
    let route = json!([{
        "sink": "events", "topic": topics.name("${aggregate_type}"), "partition": "shard",
        "timestamp": {"column": "written"}, "empty_payload": "tombstone",
        "cloudevents": {"source": "/shop"},
    }]);
    let refresh = "topic.metadata.refresh.interval.ms";
    settings.with("routes", route).with_kafka_property(refresh, "1000")
}

async fn a_message_has_the_partition_and_time_of_its_row(server: Server) {
    let scene = Scene::start(server, SHARDS, by_shard).await;
    scene.topics.create("shards", 12, 1, &[]).await;
    let insert = "INSERT INTO outbox VALUES (1, 'shards', 'ord-1001', 'Paid', 'v', 11, '2026-11-30 09:05:00.5+00'),
                  (2, 'shards', 'ord-1001', 'Paid', '', 3, NULL), (3, 'shards', 'ord-1001', 'Paid', 'v', NULL, NULL)";
    let records = scene.records(insert, 3).await;
    let partitions: Vec<i32> = records.iter().map(|record| record.partition).collect();
    assert_eq!(partitions, [11, 3, 6], "without one, the key's");
    assert_eq!(records[0].timestamp, Some(1_796_029_500_500));
    assert!(records[1].timestamp > records[0].timestamp, "the commit's");
    assert_eq!((&records[1].value, records[1].key.as_deref()), (&None, Some(&b"ord-1001"[..])));
    for (name, value) in [
        ("content-type", "text/plain"),
        ("ce_specversion", "1.0"),
        ("ce_id", "1"),
        ("ce_source", "/shop"),
        ("ce_type", "Paid"),
        ("ce_subject", "ord-1001"),
        ("ce_time", "2026-11-30T09:05:00.500000Z"),
    ] {
        assert_eq!(records[0].header(name), Some(value), "{name}");
    }
}

async fn a_partition_that_the_topic_lacks_halts_until_it_is_there(server: Server) {
    let halting = |settings, topics: &Topics| by_shard(settings, topics).halting();
    let mut scene = Scene::start(server, SHARDS, halting).await;
    scene.topics.create("shards", 2, 1, &[]).await;
    let insert = "INSERT INTO outbox VALUES (1, 'shards', 'k', 'Paid', 'v', 5, NULL), (2, 'shards', 'k', 'Paid', 'v', 5, NULL),
                  (3, 'shards', 'other', 'Paid', 'v', 1, NULL)";
    scene.database.sql().run(insert).await;
    scene.relay.wait_state("halted").await;
    let (_, reason) = scene.relay.get("/readyz").await.unwrap();
    assert!(reason.contains("partition 5") && reason.contains("--partitions 6"), "{reason}");
    let mut reader = Reader::new(&scene.topics);
    assert_eq!(reader.read_count(1)[0].header("id"), Some("3"), "other keys go on");
    scene.topics.grow("shards", 6).await;
    scene.relay.wait_state("streaming").await;
    let line = scene.relay.wait_for_log(&["PgoutboxPartitionsChanged", "alert firing"]).await;
    assert!(line.contains(&scene.topics.name("shards")), "{line}");
    wait_until("all are there", async || {
        let records = reader.read_to_end();
        let ids: Vec<_> = records.iter().filter(|record| record.partition == 5).collect();
        let ids: Vec<_> = ids.iter().map(|record| record.header("id").unwrap()).collect();
        (ids.starts_with(&["1", "2"])).then_some(())
    })
    .await;
}
