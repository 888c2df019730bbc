//! Tests that an old event does not reach Kafka with a timestamp that its topic's retention would
//! soon expire.
//!
//! The outbox is polled, so an event's time is its row's `created_at`. A *late* record has the send
//! time as its timestamp, and the row's time in a header.

use serde_json::json;

use crate::admin::verify::verify;
use crate::postgres::polling::PolledOutbox;
use crate::support::{KafkaProxy, Reader, Relay, Server, kafka_brokers, wait_until};

in_fast_suite!(an_event_older_than_half_the_retention_is_sent_with_the_current_time);
on_postgres!(
    an_event_is_late_after_half_an_hour_if_the_retention_is_unknown,
    a_lowered_retention_is_noticed_without_a_restart,
);

const MINUTES_PER_DAY: i64 = 24 * 60;

/// Writes an event that is `age_minutes` old, waits for its record, and returns whether that is
/// late. In either case, the record must have the row's time.
async fn is_sent_late(
    outbox: &PolledOutbox,
    reader: &mut Reader,
    topic_suffix: &str,
    age_minutes: i64,
) -> bool {
    let now_ms = time::OffsetDateTime::now_utc().unix_timestamp() * 1000;
    let created_ms = now_ms - age_minutes * 60_000;
    let insert = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
         VALUES ('{topic_suffix}', 'a', 'happened', '{{}}', to_timestamp({created_ms} / 1000.0))"
    );
    outbox.database.sql().run(&insert).await;

    let count = reader.records().len() + 1;
    let record = reader.read_count(count).last().unwrap();
    let Some(original_ms) = record.original_timestamp() else {
        assert_eq!(record.timestamp, Some(created_ms), "{record:?}");
        return false;
    };
    assert_eq!(original_ms, created_ms, "{record:?}");
    assert!(record.timestamp >= Some(now_ms), "{record:?}");
    true
}

async fn an_event_older_than_half_the_retention_is_sent_with_the_current_time(server: Server) {
    let outbox = PolledOutbox::create(server, "late").await;
    let topics = &outbox.topics;
    // Kafka's default retention is seven days.
    topics.create("week", 1, 1, &[]).await;
    topics.create("chosen", 1, 1, &[]).await;
    topics.create("short", 1, 1, &[("retention.ms", "1800000")]).await;
    topics.create("forever", 1, 1, &[("retention.ms", "-1")]).await;
    let topic = topics.name("${aggregate_type}");
    let routes = json!([
        {"match": {"aggregate_type": "chosen"}, "topic": topic, "timestamp": "commit"},
        {"topic": topic},
    ]);
    let settings = outbox.settings.clone().with("routes", routes);
    let _relay = Relay::streaming(&settings).await;

    let mut reader = Reader::new(topics);
    let cases = [
        ("week", 30 * MINUTES_PER_DAY, true),
        ("week", 4 * MINUTES_PER_DAY, true),
        ("week", 3 * MINUTES_PER_DAY, false),
        ("week", 0, false),
        ("chosen", 4 * MINUTES_PER_DAY, false),
        ("short", 16, true),
        ("short", 5, false),
        ("forever", 30 * MINUTES_PER_DAY, false),
    ];
    for (topic_suffix, age_minutes, is_late) in cases {
        let was_late = is_sent_late(&outbox, &mut reader, topic_suffix, age_minutes).await;
        assert_eq!(was_late, is_late, "{topic_suffix}, {age_minutes} minutes");
    }

    let (passed, report) = verify(&settings, &[]);
    assert!(passed && report["events"] == cases.len(), "{report:#}");
}

async fn an_event_is_late_after_half_an_hour_if_the_retention_is_unknown(server: Server) {
    let outbox = PolledOutbox::create(server, "unknown").await;
    outbox.topics.create("order", 1, 1, &[]).await;
    let proxy = KafkaProxy::start(&kafka_brokers()).await;
    proxy.faults().lacks_describe_configs = true;
    let settings = outbox.settings.clone().with("sinks.events.kafka.brokers", proxy.address());
    let _relay = Relay::streaming(&settings).await;

    let mut reader = Reader::new(&outbox.topics);
    assert!(is_sent_late(&outbox, &mut reader, "order", 31).await);
    assert!(!is_sent_late(&outbox, &mut reader, "order", 20).await);
}

async fn a_lowered_retention_is_noticed_without_a_restart(server: Server) {
    let outbox = PolledOutbox::create(server, "lowered").await;
    outbox.topics.create("order", 1, 1, &[("retention.ms", "-1")]).await;
    let _relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    let mut reader = Reader::new(&outbox.topics);
    let age_minutes = 4 * MINUTES_PER_DAY;
    assert!(!is_sent_late(&outbox, &mut reader, "order", age_minutes).await);

    // This restores the default of seven days.
    outbox.topics.configure("order", &[]).await;
    wait_until("a late record", async || {
        is_sent_late(&outbox, &mut reader, "order", age_minutes).await.then_some(())
    })
    .await;
}
