//! Tests where events go after their Kafka topics were retired. The sink *retires* an idle topic by
//! no longer monitoring it, and looks up its partitions again when the next event arrives.

use std::time::Duration;

use serde_json::json;

use super::Fixture;
use crate::support::{Reader, Server, Settings, Topics, wait_until};

on_postgres!(retired_topics_deliver_once_and_in_order_although_one_has_grown);

/// This is enough topics that the sink fetches their metadata in a single request, instead of one
/// request per topic.
const TOPIC_COUNT: usize = 20;
/// How long the test stays idle. With its settings, the sink retires idle topics every second.
const TIME_TO_RETIRE: Duration = Duration::from_secs(3);
const CREATE_OUTBOX: &str = "CREATE TABLE outbox (id serial PRIMARY KEY, aggregate_type text,
    aggregate_id text, event_type text, payload text)";

async fn retired_topics_deliver_once_and_in_order_although_one_has_grown(server: Server) {
    let fixture = Fixture::start(server, CREATE_OUTBOX, retire_without_refreshing).await;
    let partitions = 1;
    let replicas = 1;
    for number in 1..=TOPIC_COUNT {
        fixture
            .topics
            .create(&format!("t{number}"), partitions, replicas, /* topic settings */ &[])
            .await;
    }
    // Deliver the payload 0 to every topic, and wait for those records.
    fixture.insert_and_read(&insert_into_each_topic(0, 0), TOPIC_COUNT).await;

    // Add partitions to one topic, and let the sink retire all topics.
    fixture.topics.increase_partitions_to("t1", 4).await;
    wait_until("the new partitions", async || (fixture.topics.partitions("t1") == 4).then_some(()))
        .await;
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
    tokio::time::sleep(TIME_TO_RETIRE).await;

    fixture.database.sql().run(&insert_into_each_topic(1, 4)).await;
    let mut reader = Reader::new(&fixture.topics);
    // Each topic ends up with five records, the payloads 0 to 4.
    reader.read_count(5 * TOPIC_COUNT);
    let records = reader.read_to_end();
    let payloads = |topic: &str, partition: i32| {
        let mut payloads = Vec::new();
        for record in records {
            if fixture.topic_suffix(record) == topic && record.partition == partition {
                payloads.push(record.text().to_owned());
            }
        }
        payloads
    };

    // With four partitions, the key hashes to partition 2.
    assert_eq!(payloads("t1", 0), ["0"]);
    assert_eq!(payloads("t1", 2), ["1", "2", "3", "4"], "the key did not move to partition 2");
    for number in 2..=TOPIC_COUNT {
        assert_eq!(payloads(&format!("t{number}"), 0), ["0", "1", "2", "3", "4"]);
    }
    // The sink must cope with the new partitions without replacing its Kafka producer.
    assert!(!fixture.relay.log().contains("replacing the producer"));
}

/// Makes the sink retire idle topics every second, and refresh its metadata only every ten minutes.
/// The sink can then learn of new partitions only through its lookup when a retired topic gets an
/// event.
fn retire_without_refreshing(settings: Settings, topics: &Topics) -> Settings {
    let routes = json!([{"sink": "events", "topic": topics.name("${aggregate_type}")}]);
    settings
        .with("routes", routes)
        .with("sinks.events.kafka.max_producers", 1)
        .with_kafka_property("topic.metadata.refresh.interval.ms", "600000")
        .with_eager_topic_retirement()
}

/// Returns a statement that gives every topic the payloads from `first` to `last`, all with one
/// key.
fn insert_into_each_topic(first: u32, last: u32) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 't' || topic, 'ord-1001', 'Paid', step::text
         FROM generate_series({first}, {last}) step, generate_series(1, {TOPIC_COUNT}) topic
         ORDER BY topic, step"
    )
}
