//! Tests that a payload arrives unchanged wherever a route puts it in a message, and that a route
//! can set a message's partition, timestamp and CloudEvents attributes.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::{Fixture, table_config};
use crate::support::{
    Database, EXCHANGE, QueueKind, Rabbit, RabbitReader, RabbitVersion, Reader, Relay, Server,
    Settings, Topics, wait_until,
};

on_each_postgres!(kafka_payloads_are_unchanged_in_every_placement);

on_postgres!(
    a_message_has_the_partition_and_time_of_its_row,
    a_missing_partition_halts_the_relay_until_it_is_added,
);

on_each_rabbitmq!(rabbitmq_payloads_are_unchanged_in_every_placement);

/// The ways in which a route can embed the payload: as the whole value, as a member of a JSON
/// object, as a string in such an object, in a header, or in a structured CloudEvent. An event's
/// type names its placement, and selects the route.
const PLACEMENTS: [&str; 5] = ["plain", "member", "string", "header", "cloud"];

/// Returns each test payload as its column type, the text that is inserted, and the text that
/// PostgreSQL outputs.
fn payloads() -> Vec<(&'static str, String, String)> {
    let deeply_nested = format!("{}1{}", "[".repeat(1000), "]".repeat(1000));
    let numbers =
        r#"{"n":1234567890123456789,"m":18446744073709551623,"d":1.10,"e":1E400,"n" : 0}"#;
    let unchanged = [
        ("json", r#"{"b" : 1}"#),
        ("json", numbers),
        ("json", r#"["\u0000", "\ud800", "😀"]"#),
        ("json", &deeply_nested),
        ("jsonb", r#""s""#),
        ("jsonb", "null"),
        ("text", r#"{"x":1}"#),
        ("text", r#"already "quoted""#),
        ("bytea", r"\x00ff41"),
    ];
    let unchanged =
        unchanged.map(|(column_type, text)| (column_type, text.to_owned(), text.to_owned()));
    let normalized = ("jsonb", r#"{"b":1, "a":2}"#.to_owned(), r#"{"a": 2, "b": 1}"#.to_owned());
    unchanged.into_iter().chain([normalized]).collect()
}

/// Returns the SQL that creates one table per column type, the SQL that inserts every payload for
/// every placement, and the number of those rows. An event's ID is its placement and the index of
/// its payload, such as `plain-0`. The column `seconds` stays NULL in these rows. The RabbitMQ test
/// takes a timestamp from it.
fn payload_sql() -> (String, String, usize) {
    let columns = "id text PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text";
    let tables = ["json", "jsonb", "text", "bytea"].map(|column_type| {
        format!("CREATE TABLE t_{column_type} ({columns}, payload {column_type}, seconds bigint)")
    });
    let mut rows = Vec::new();
    for (number, (column_type, payload, _)) in payloads().iter().enumerate() {
        for placement in PLACEMENTS.iter().filter(|placement| is_supported(placement, column_type))
        {
            rows.push(format!(
                "INSERT INTO t_{column_type} VALUES ('{placement}-{number}', 'a', 'k', '{placement}', $p${payload}$p$)"
            ));
        }
    }
    (tables.join(";"), rows.join(";"), rows.len())
}

/// Returns whether a column type supports a placement. Only `bytea` has a limit: it cannot be
/// embedded as text.
fn is_supported(placement: &str, column_type: &str) -> bool {
    (placement, column_type) != ("string", "bytea")
}

/// Returns one route for each placement. `target` has the settings that name their common
/// destination.
fn placement_routes(target: &Value) -> Value {
    let route = |placement: &str, options: Value| {
        let mut route = target.clone();
        route["match"] = json!({"event_type": placement});
        route.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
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

fn with_payload_tables(settings: Settings) -> Settings {
    let tables = ["t_json", "t_jsonb", "t_text", "t_bytea"].map(table_config);
    settings.with("source.postgres.tables", Vec::from(tables))
}

/// Asserts that every payload has arrived unchanged in every placement. `received` maps each event
/// ID to the message's value and its header `p`.
fn assert_payloads_unchanged(received: &HashMap<String, (Vec<u8>, Option<Vec<u8>>)>) {
    for (number, (column_type, _, text)) in payloads().into_iter().enumerate() {
        let quoted = serde_json::to_string(&text).unwrap();
        // Determine the payload as raw bytes and as JSON, and the CloudEvents member that holds it.
        // In JSON, the `bytea` payload `\x00ff41` becomes the Base64 string `AP9B`.
        let (bytes, json, data_member) = match column_type {
            "bytea" => (b"\x00\xffA".to_vec(), r#""AP9B""#.to_owned(), "data_base64"),
            "text" => (text.clone().into_bytes(), quoted.clone(), "data"),
            _ => (text.clone().into_bytes(), text.clone(), "data"),
        };
        for placement in PLACEMENTS.iter().filter(|placement| is_supported(placement, column_type))
        {
            let (value, header) = &received[&format!("{placement}-{number}")];
            let value_text = String::from_utf8_lossy(value);
            match *placement {
                "plain" => assert_eq!(*value, bytes, "{value_text}"),
                "member" => assert_eq!(value_text, format!(r#"{{"p":{json}}}"#)),
                "string" => assert_eq!(value_text, format!(r#"{{"p":{quoted}}}"#)),
                "header" => assert_eq!(header.as_ref(), Some(&bytes), "{value_text}"),
                _ => assert!(
                    value_text.ends_with(&format!(r#","{data_member}":{json}}}"#)),
                    "{value_text}"
                ),
            }
        }
    }
}

async fn kafka_payloads_are_unchanged_in_every_placement(server: Server) {
    let (tables, insert, count) = payload_sql();
    let fixture = Fixture::start(server, &tables, |settings, topics| {
        let target = json!({"sink": "events", "topic": topics.name("all")});
        with_payload_tables(settings).with("routes", placement_routes(&target))
    })
    .await;
    let records = fixture.insert_and_read(&insert, count).await;
    let received = records.into_iter().map(|record| {
        let header = record.headers.iter().find(|(name, _)| name == "p");
        let header = header.and_then(|(_, value)| value.clone());
        (record.header("id").unwrap().to_owned(), (record.value.unwrap(), header))
    });
    assert_payloads_unchanged(&received.collect());
}

/// This also checks the content types, a CloudEvent in binary mode, a timestamp from a column, and
/// a tombstone.
async fn rabbitmq_payloads_are_unchanged_in_every_placement(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "messages");
    rabbit.create_exchange(EXCHANGE, "fanout", /* arguments */ json!({}));
    rabbit.create_queue("all", QueueKind::Classic, /* arguments */ json!({}));
    rabbit.bind(EXCHANGE, /* queue */ "all", /* routing key */ "");
    let (tables, insert, count) = payload_sql();
    let database = Database::create(version.postgres(), "messages").await;
    let publish = format!("CREATE PUBLICATION {} FOR ALL TABLES", database.name());
    database.sql().run(&format!("{tables}; {publish} WITH (publish = 'insert')")).await;

    // Add a catch-all route for the two events of type `Paid` that are inserted below, which match
    // no placement.
    let mut routes = placement_routes(&json!({"exchange": EXCHANGE}));
    routes.as_array_mut().unwrap().push(json!({
        "exchange": EXCHANGE, "timestamp": {"column": "seconds", "unit": "s"},
        "empty_payload": "tombstone",
        "cloudevents": {"source": "/shop", "extensions": {"place": "${event_type}"}},
    }));
    let settings = with_payload_tables(Settings::rabbit(&database, &rabbit)).with("routes", routes);
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;

    // The event `binary` has the time 2026-11-30 09:05 UTC. The blank payload of `empty` becomes a
    // tombstone.
    let events = "INSERT INTO t_json VALUES ('binary', 'a', 'k', 'Paid', '{}', 1796029500);
                  INSERT INTO t_text VALUES ('empty', 'a', 'k', 'Paid', ' ')";
    database.sql().run(&format!("{insert}; {events}")).await;
    let mut reader = RabbitReader::new(&rabbit, &["all"]).await;
    let messages = reader.read_count(count + 2).await;
    let received = messages.iter().map(|message| {
        let mut headers = message.headers().into_iter();
        // `headers` would return a binary value in its `Debug` format, so take its raw bytes.
        let header = match message.raw_header("p") {
            Some(lapin::types::AMQPValue::ByteArray(bytes)) => Some(bytes.as_slice().to_vec()),
            _ => headers.find(|(name, _)| name == "p").and_then(|(_, value)| value),
        };
        (message.id().unwrap().to_owned(), (message.body.clone(), header))
    });
    assert_payloads_unchanged(&received.collect());

    let message = |id| messages.iter().find(|message| message.id() == Some(id)).unwrap();
    let content_type = |id| message(id).properties.content_type().as_ref().unwrap().as_str();
    for (number, (column_type, ..)) in payloads().iter().enumerate() {
        let expected = match *column_type {
            "json" | "jsonb" => "application/json",
            "bytea" => "application/octet-stream",
            _ => "text/plain",
        };
        let id = format!("plain-{number}");
        let plain = messages.iter().find(|message| message.id() == Some(&id)).unwrap();
        let content_type = plain.properties.content_type().as_ref().unwrap().as_str();
        assert_eq!(content_type, expected, "{column_type}");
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
    // AMQP has no null body, so a tombstone is an empty body with the header `pgoutbox-null`.
    assert!(
        message("empty").body.is_empty() && message("empty").raw_header("pgoutbox-null").is_some()
    );
}

/// Creates an outbox whose `shard` column holds an event's Kafka partition, and whose `written`
/// column holds its timestamp. The names `shard` and `shards` in these tests have nothing to do
/// with sharded relays.
const CREATE_OUTBOX_WITH_PARTITION: &str = "
    CREATE TABLE outbox (id int PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text,
      payload text, shard int, written timestamptz)";

/// Routes each event to the partition in its `shard` column. The topic depends on the aggregate
/// type, so the relay does not request its metadata before the first event, and a test can create
/// it after the relay has started.
fn route_by_partition_column(settings: Settings, topics: &Topics) -> Settings {
    let route = json!([{
        "sink": "events", "topic": topics.name("${aggregate_type}"), "partition": "shard",
        "timestamp": {"column": "written"}, "empty_payload": "tombstone",
        "cloudevents": {"source": "/shop"},
    }]);
    let refresh = "topic.metadata.refresh.interval.ms";
    settings.with("routes", route).with_kafka_property(refresh, "1000")
}

async fn a_message_has_the_partition_and_time_of_its_row(server: Server) {
    let fixture =
        Fixture::start(server, CREATE_OUTBOX_WITH_PARTITION, route_by_partition_column).await;
    // The route's timestamp is sent as it is, so the default retention would delete row 1's record.
    fixture.topics.create("shards", 12, 1, &[("retention.ms", "-1")]).await;
    let insert = "INSERT INTO outbox VALUES (1, 'shards', 'ord-1001', 'Paid', 'v', 11, '2026-11-30 09:05:00.5+00'),
                  (2, 'shards', 'ord-1001', 'Paid', '', 3, NULL), (3, 'shards', 'ord-1001', 'Paid', 'v', NULL, NULL)";
    let records = fixture.insert_and_read(insert, 3).await;

    // Row 3 names no partition, and Kafka's default partitioner maps its key to partition 6 of 12.
    // Row 2 has no time, and gets that of its commit.
    let partitions: Vec<i32> = records.iter().map(|record| record.partition).collect();
    assert_eq!(partitions, [11, 3, 6], "a record is in the wrong partition");
    // This is row 1's `written` in milliseconds since the Unix epoch.
    assert_eq!(records[0].timestamp, Some(1_796_029_500_500));
    assert!(records[1].timestamp > records[0].timestamp, "row 2 lacks the time of its commit");
    // Row 2's empty payload becomes a tombstone, which keeps its key.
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

async fn a_missing_partition_halts_the_relay_until_it_is_added(server: Server) {
    let halting = |settings, topics: &Topics| route_by_partition_column(settings, topics).halting();
    let mut fixture = Fixture::start(server, CREATE_OUTBOX_WITH_PARTITION, halting).await;
    fixture.topics.create("shards", 2, 1, &[]).await;

    // The topic has two partitions, but events 1 and 2 name partition 5.
    let insert = "INSERT INTO outbox VALUES (1, 'shards', 'k', 'Paid', 'v', 5, NULL), (2, 'shards', 'k', 'Paid', 'v', 5, NULL),
                  (3, 'shards', 'other', 'Paid', 'v', 1, NULL)";
    fixture.database.sql().run(insert).await;
    fixture.relay.wait_state("halted").await;
    let (_, reason) = fixture.relay.get("/readyz").await.unwrap();
    assert!(reason.contains("partition 5") && reason.contains("--partitions 6"), "{reason}");
    let mut reader = Reader::new(&fixture.topics);
    assert_eq!(reader.read_count(1)[0].header("id"), Some("3"), "another key did not continue");

    fixture.topics.increase_partitions_to("shards", 6).await;
    fixture.relay.wait_state("streaming").await;
    let line = fixture.relay.wait_for_log(&["PgoutboxPartitionsChanged", "alert firing"]).await;
    assert!(line.contains(&fixture.topics.name("shards")), "{line}");
    wait_until("events 1 and 2 in partition 5", async || {
        let records = reader.read_to_end();
        let in_partition = records.iter().filter(|record| record.partition == 5);
        let ids: Vec<_> = in_partition.map(|record| record.header("id").unwrap()).collect();
        ids.starts_with(&["1", "2"]).then_some(())
    })
    .await;
}
