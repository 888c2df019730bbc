//! Tests one relay with two sinks: `events` sends orders to Kafka, and `tasks` sends payments to
//! RabbitMQ. An event that RabbitMQ returns or rejects must not hold up other keys or the other
//! sink.
//!
//! `database.insert` gives an event the type `happened`. In the status, `sinks[0]` is `events` and
//! `sinks[1]` is `tasks`.

use serde_json::{Value, json};

use crate::support::{
    Database, EXCHANGE, Message, QueueKind, Rabbit, RabbitReader, RabbitVersion, Reader, Relay,
    Settings, Topics, kafka_brokers, wait_until,
};

in_fast_suite!(each_event_goes_to_its_broker_and_the_position_waits_for_both);
on_rabbitmq!(
    an_unroutable_event_halts_only_its_own_key,
    a_full_queue_is_reported_as_blocked_and_resumes_when_drained
);

async fn each_event_goes_to_its_broker_and_the_position_waits_for_both(version: RabbitVersion) {
    let fixture = Fixture::new(version, "both").await;
    fixture.rabbit.bind(EXCHANGE, "payments", "happened");
    let mut relay = Relay::streaming(&fixture.settings).await;
    for n in 0..50 {
        let kind = if n % 2 == 0 { "order" } else { "payment" };
        fixture.database.insert(kind, "a", n).await;
    }
    let end = fixture.database.wal_end().await;
    fixture.database.wait_confirmed(end).await;

    // The orders have the even numbers, from 0, and the payments the odd ones, from 1. Each sink
    // therefore gets 25 events.
    let expected = |from| (from..50).step_by(2).map(|n| format!("{{\"n\": {n}}}"));
    let mut kafka = Reader::new(&fixture.topics);
    let orders: Vec<_> = kafka.read_to_end().iter().map(|it| it.text().to_owned()).collect();
    assert_eq!(orders, expected(0).collect::<Vec<_>>());
    assert_eq!(
        deduplicated_bodies(&fixture.read_payments().await),
        expected(1).collect::<Vec<_>>()
    );

    let healthy_sink =
        |name| json!({"name": name, "connected": true, "blocked": [], "delivered": 25, "found": 0});
    wait_until("both to have delivered their half", async || {
        (relay.status().await?["sinks"] == json!([healthy_sink("events"), healthy_sink("tasks")]))
            .then_some(())
    })
    .await;
    assert!(relay.terminate().await.success());
}

/// No queue is bound to the routing key `lost` at first.
async fn an_unroutable_event_halts_only_its_own_key(version: RabbitVersion) {
    let fixture = Fixture::new(version, "no_route").await;
    fixture.rabbit.bind(EXCHANGE, "payments", "made");
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert_payment("lost", "b", 0).await;
    fixture.insert_payment("made", "b", 1).await;
    fixture.insert_payment("made", "c", 2).await;
    fixture.database.insert("order", "a", 3).await;
    relay.wait_state("halted").await;

    // The other keys continue at both brokers, so wait for event 2 in RabbitMQ and event 3 in
    // Kafka. Event 1 stays behind event 0.
    let mut reader = RabbitReader::new(&fixture.rabbit, &["payments"]).await;
    reader.read_until("the other key", |read| !read.is_empty()).await;
    Reader::new(&fixture.topics).read_count(1);

    let status = relay.status().await.unwrap();
    let reason = status["reason"].as_str().unwrap();
    let destination = format!("exchange {EXCHANGE}, routing key lost");
    assert!(reason.contains(&destination), "{reason}");
    let lost = "SELECT id FROM outbox WHERE type = 'lost'";
    let lost = fixture.database.sql().value(lost).await.unwrap();
    assert!(reason.contains(&format!("event `{lost}`")), "{reason}");
    assert!(status["fix"].is_string(), "{status}");
    assert_eq!(status["sinks"][1]["blocked"][0]["destination"], json!(destination));
    let (readiness_code, _body) = relay.get("/readyz").await.unwrap();
    assert_eq!(readiness_code, 503);
    assert_eq!(deduplicated_bodies(reader.messages()), [r#"{"n": 2}"#]);
    let first_commit_end = fixture.database.commit_end_lsns().await[0];
    // The slot must not be confirmed past the unroutable event 0, which is the first commit.
    assert!(
        fixture.database.confirmed().await < Some(first_commit_end),
        "the relay has confirmed the unroutable event"
    );

    fixture.rabbit.bind(EXCHANGE, "payments", "lost");
    relay.wait_state("streaming").await;
    let end = fixture.database.wal_end().await;
    fixture.database.wait_confirmed(end).await;
    let read = reader.read_to_end().await;
    assert_eq!(deduplicated_bodies(read), [r#"{"n": 2}"#, r#"{"n": 0}"#, r#"{"n": 1}"#]);
    // This metric counts the relay's own retries, here those of event 0. It must exist, and be at
    // least 1.
    assert!(relay.metric("pgoutbox_events_resent_total", &[r#"sink="tasks""#]).await >= Some(1.0));
}

/// A nack does not say that a queue is full, so the relay just retries. After ten failed attempts,
/// its status reports the destination as blocked.
async fn a_full_queue_is_reported_as_blocked_and_resumes_when_drained(version: RabbitVersion) {
    let fixture = Fixture::new(version, "full").await;
    let limits = json!({"x-max-length": 1, "x-overflow": "reject-publish"});
    fixture.rabbit.create_queue("small", QueueKind::Classic, limits);
    fixture.rabbit.bind(EXCHANGE, "small", "small");
    fixture.rabbit.bind(EXCHANGE, "payments", "made");
    let mut relay = Relay::streaming(&fixture.settings).await;
    for n in 0..4 {
        fixture.insert_payment("small", "b", n).await;
    }
    relay.wait_state("blocked").await;
    let status = relay.status().await.unwrap();
    let reason = status["reason"].as_str().unwrap();
    assert!(reason.contains(&format!("exchange {EXCHANGE}, routing key small")), "{reason}");

    // Another key of the same exchange flows.
    fixture.insert_payment("made", "c", 9).await;
    let mut reader = RabbitReader::new(&fixture.rabbit, &["payments"]).await;
    reader.read_until("the other key", |read| !read.is_empty()).await;
    assert_eq!(relay.state().await.as_deref(), Some("blocked"));
    // Only the first event fits into the queue, so the second commit must not be confirmed.
    let end = fixture.database.commit_end_lsns().await[1];
    assert!(fixture.database.confirmed().await < Some(end), "a nacked event is confirmed");

    // Each read empties the full queue, which makes room for the next event.
    let mut small = RabbitReader::new(&fixture.rabbit, &["small"]).await;
    let end = fixture.database.wal_end().await;
    wait_until("all of the full queue's events", async || {
        small.read_to_end().await;
        (fixture.database.confirmed().await >= Some(end)).then_some(())
    })
    .await;
    small.read_to_end().await;
    let expected: Vec<_> = (0..4).map(|n| format!("{{\"n\": {n}}}")).collect();
    assert_eq!(deduplicated_bodies(small.messages()), expected);
    relay.wait_state("streaming").await;
}

/// Returns the bodies of the messages, without those whose ID has occurred before.
fn deduplicated_bodies(messages: &[Message]) -> Vec<&str> {
    let mut seen = std::collections::HashSet::new();
    let first = messages.iter().filter(|message| seen.insert(message.id()));
    first.map(Message::text).collect()
}

struct Fixture {
    settings: Settings,
    database: Database,
    topics: Topics,
    rabbit: Rabbit,
}

impl Fixture {
    /// Creates a topic for orders, a direct exchange and the unbound queue `payments`. A payment's
    /// event type is its routing key. The relay is configured to halt instead of parking.
    async fn new(version: RabbitVersion, name_hint: &str) -> Self {
        let database = Database::create(version.postgres(), name_hint).await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), name_hint);
        let partitions = 1;
        let replication_factor = 1;
        topics.create("order", partitions, replication_factor, &[]).await;
        let rabbit = Rabbit::create(version, name_hint);
        rabbit.create_exchange(EXCHANGE, "direct", /* arguments */ json!({}));
        rabbit.create_queue("payments", QueueKind::Quorum, /* arguments */ json!({}));

        let payments = json!({
            "match": {"aggregate_type": "payment"},
            "sink": "tasks",
            "exchange": EXCHANGE,
            "routing_key": "${event_type}",
        });
        let orders = json!({"sink": "events", "topic": topics.name("${aggregate_type}")});
        let settings = Settings::new(&database, &topics)
            .with("sinks.tasks", json!({"rabbitmq": {"url": rabbit.relay_url()}}))
            .with("routes", Value::from(vec![payments, orders]))
            .halting();
        Relay::init(&settings, &database.admin_url());
        // The *witness* is a second slot, from which `commit_end_lsns` reads the end LSN of each
        // transaction, in commit order.
        database.create_witness_slot().await;
        Self { settings, database, topics, rabbit }
    }

    async fn insert_payment(&self, event_type: &str, aggregate_id: &str, n: u32) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             VALUES ('payment', '{aggregate_id}', '{event_type}', '{{\"n\": {n}}}')"
        );
        self.database.sql().run(&insert).await;
    }

    async fn read_payments(&self) -> Vec<Message> {
        let mut reader = RabbitReader::new(&self.rabbit, &["payments"]).await;
        reader.read_to_end().await.to_vec()
    }
}
