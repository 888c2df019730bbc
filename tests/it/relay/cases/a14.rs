//! A14, a topic that is missing or denied: told soon, nothing lost or confirmed, the other topic goes
//! on, and everything flows again without a restart once the topic can be written.

use serde_json::json;

use crate::service::alerts::Watched;
use crate::support::{
    Database, PrivateKafka, Reader, Record, Relay, Server, Settings, Topics, first_texts,
    kafka_brokers, listed, parked, wait_until,
};

on_postgres!(
    a14_topic_missing_or_denied,
    a14_topic_created_in_the_meantime,
    a14_topic_that_refuses_old_events_is_named_with_its_setting,
    a14_events_from_the_future_hold_up_no_other,
);

/// Of the relay's session: status updates, which say how long "stays" is, come several times in one.
const TIMEOUT: &str = "4s";

const ROWS: u32 = 10;

/// One that is missing, one that we may not even see, and one that we may only see.
async fn a14_topic_missing_or_denied(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let watched = Watched::new().await;
    let mut missing = Story::new(server, &kafka, "a14m").await;
    missing.settings = watched.settings(missing.settings, &[("halted", json!({}))]);
    let mut hidden = Story::new(server, &kafka, "a14h").await.under_acls(&kafka);
    let mut denied = Story::new(server, &kafka, "a14d").await.under_acls(&kafka);
    hidden.create_invoice().await;
    denied.create_invoice().await;
    let both = |word| [hidden.topics.name(word), denied.topics.name(word)];
    let orders = both("order");
    let invoices = both("invoice");
    allow(&kafka, "Write", &orders);
    allow(&kafka, "Describe", &invoices[1..]);

    let mut stories = [&mut missing, &mut hidden, &mut denied];
    for story in &mut stories {
        story.start_relay().await;
        story.write().await;
    }
    let denied = "TOPIC_AUTHORIZATION_FAILED";
    for (story, code) in stories.iter_mut().zip(["UNKNOWN_TOPIC_OR_PART", denied, denied]) {
        story.is_held_up(code).await;
    }

    let words = [&*stories[0].topics.name("invoice"), "UNKNOWN_TOPIC_OR_PART"];
    watched.fires("PgoutboxHalted", &words).await;

    stories[0].create_invoice().await;
    allow(&kafka, "Write", &invoices);
    for story in &mut stories {
        story.flows().await;
    }
    watched.is_over("PgoutboxHalted").await;
}

/// An event has its commit's time, and a topic may refuse what is older than a day, say: its setting is to blame,
/// not the event, and once that is mended all of them flow.
async fn a14_topic_that_refuses_old_events_is_named_with_its_setting(server: Server) {
    let database = Database::create(server, "a14t").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "a14t");
    topics.create("order", 1, 1, &[("message.timestamp.before.max.ms", "1")]).await;
    let settings = Settings::new(&database, &topics).halting().with_short_waits();
    Relay::init(&settings, &database.admin_url());
    database.insert("order", "a", 1).await;
    database.insert("order", "a", 2).await;
    let mut relay = Relay::start(&settings);
    relay.wait_state("halted").await;
    let status = relay.status().await.unwrap();
    let fix = status["fix"].as_str().unwrap();
    assert!(fix.contains("--add-config message.timestamp.before.max.ms="), "{status}");
    topics.configure("order", &[("message.timestamp.before.max.ms", "9223372036854775807")]).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(2);
    relay.wait_state("streaming").await;
}

/// A writer's clock is wrong, and its events have the times of their rows.
async fn a14_events_from_the_future_hold_up_no_other(server: Server) {
    let database = Database::create(server, "a14f").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "a14f");
    topics.create("order", 1, 1, &[("message.timestamp.after.max.ms", "3600000")]).await;
    let settings = Settings::new(&database, &topics)
        .with("routes.0.timestamp", json!({"column": "created_at"}));
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
                  SELECT 'order', n, 'happened', jsonb_build_object('n', n), now() + n % 2 * interval '5 hours'
                  FROM generate_series(1, 40) AS n";
    database.sql().run(insert).await;
    let mut reader = Reader::new(&topics);
    assert!(
        reader.read_count(20).iter().all(|it| it.key.as_deref().unwrap().last().unwrap() % 2 == 0)
    );
    let waiting = listed(&settings, &[]);
    assert!(waiting.iter().all(|it| it["code"] == "INVALID_TIMESTAMP"), "{waiting:?}");
    assert_eq!(waiting.len(), 20);
    // Each refusal by the broker costs all topics a new producer.
    let replaced = relay.log().matches("replacing the producer").count();
    assert!(replaced < 10, "{replaced}");

    topics.configure("order", &[("message.timestamp.after.max.ms", "9223372036854775807")]).await;
    parked(&settings, &["retry", "--all"]);
    reader.read_count(40);
}

/// A topic that is created while its first events are being sent is no reason for an alert, and its
/// events keep their order.
async fn a14_topic_created_in_the_meantime(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let mut story = Story::new(server, &kafka, "a14n").await;
    story.start_relay().await;
    for n in 0..100 {
        if n == 30 {
            story.create_invoice().await;
        }
        story.database.insert("invoice", "a", n).await;
    }
    let reader = &mut story.reader;
    reader.read_until("all events", |records| first_texts(records).len() >= 100);
    assert_eq!(first_texts(reader.records()), texts(0..100));
    let log = story.relay.as_ref().unwrap().log();
    assert!(!log.contains("\"level\":\"ERROR\""), "an alert: {log}");
}

/// Write implies Describe.
fn allow(kafka: &PrivateKafka, operation: &str, topics: &[String]) {
    let grant = ["--add", "--allow-principal", "User:relay", "--operation", operation];
    let topics = topics.iter().flat_map(|topic| ["--topic", topic]);
    kafka.acl(&grant.into_iter().chain(topics).collect::<Vec<_>>());
}

struct Story {
    relay: Option<Relay>,
    settings: Settings,
    reader: Reader,
    topics: Topics,
    database: Database,
}

impl Story {
    /// With a topic `order`, and without a topic `invoice`, on a broker that creates none by itself.
    async fn new(server: Server, kafka: &PrivateKafka, hint: &str) -> Self {
        let database = Database::create(server, hint).await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka.brokers(), hint);
        topics.create("order", 1, 1, &[]).await;
        let settings = Settings::new(&database, &topics)
            .halting()
            .with("source.postgres.wal_sender_timeout", TIMEOUT);
        Relay::init(&settings, &database.admin_url());
        database.create_witness().await;
        let reader = Reader::new(&topics);
        Self { relay: None, settings, reader, topics, database }
    }

    /// The relay may do what ACLs say.
    fn under_acls(mut self, kafka: &PrivateKafka) -> Self {
        let brokers = vec![kafka.sasl_brokers()];
        self.settings = self.settings.with("sinks.events.kafka.brokers", brokers);
        for (name, value) in PrivateKafka::sasl_properties() {
            self.settings = self.settings.with_kafka_property(name, value);
        }
        self
    }

    async fn create_invoice(&self) {
        self.topics.create("invoice", 1, 1, &[]).await;
    }

    async fn start_relay(&mut self) {
        self.relay = Some(Relay::streaming(&self.settings).await);
    }

    /// Invoices and orders in turn.
    async fn write(&self) {
        for n in 0..ROWS {
            self.database.insert("invoice", "a", n).await;
            self.database.insert("order", "a", n).await;
        }
    }

    async fn is_held_up(&mut self, code: &str) {
        let topic = self.topics.name("invoice");
        let words = ["\"level\":\"ERROR\"", &topic, code];
        let relay = self.relay.as_mut().unwrap();
        relay.wait_for_log(&words).await;
        relay.wait_state("halted").await;
        let (ready, reason) = relay.get("/readyz").await.unwrap();
        assert_eq!(ready, 503);
        assert!(reason.contains(&topic) && reason.contains(code), "{reason}");
        assert_eq!(relay.get("/livez").await.unwrap().0, 200);
        assert_eq!(relay.metric("pgoutbox_sink_blocked", &[]).await, Some(1.0));

        let order = self.topics.name("order");
        let records = self.reader.read_until("the orders", |records| {
            first_texts(&of_topic(records, &order)).len() == ROWS as usize
        });
        assert_eq!(first_texts(&of_topic(records, &order)), texts(0..ROWS));
        let end = self.database.commit_ends().await[0];
        let database = &self.database;
        database
            .over_replies(2, async |_| assert!(database.confirmed().await.unwrap() < end))
            .await;
        assert!(of_topic(self.reader.read_to_end(), &topic).is_empty());
    }

    async fn flows(&mut self) {
        let order = self.topics.name("order");
        let invoice = self.topics.name("invoice");
        let records = self.reader.read_until("the invoices", |records| {
            first_texts(&of_topic(records, &invoice)).len() == ROWS as usize
        });
        for topic in [order, invoice] {
            assert_eq!(first_texts(&of_topic(records, &topic)), texts(0..ROWS), "{topic}");
        }
        let end = *self.database.commit_ends().await.last().unwrap();
        self.database.wait_confirmed(end).await;
        let relay = self.relay.as_mut().unwrap();
        relay.wait_state("streaming").await;
        wait_until("the sink to say that it is free", async || {
            (relay.metric("pgoutbox_sink_blocked", &[]).await == Some(0.0)).then_some(())
        })
        .await;
    }
}

fn of_topic(records: &[Record], topic: &str) -> Vec<Record> {
    records.iter().filter(|record| record.topic == topic).cloned().collect()
}

fn texts(numbers: std::ops::Range<u32>) -> Vec<String> {
    numbers.map(|n| format!("{{\"n\": {n}}}")).collect()
}
