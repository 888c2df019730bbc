//! One relay, two brokers: while one is away, its events are parked, and the other's flow.

use serde_json::{Value, json};

use super::destinations::{drains, parks};
use super::number;
use crate::checker::{Workload, judge_queues, judge_topics, read_all, read_queues};
use crate::support::{
    Database, EXCHANGE, PrivateKafka, PrivateRabbit, QueueKind, Rabbit, RabbitReader,
    RabbitVersion, Reader, Relay, Server, Settings, Topics, kafka_brokers, run_parked,
};

on_rabbitmq!(kafka_may_be_away_while_rabbitmq_flows, rabbitmq_may_be_away_while_kafka_flows);
on_postgres!(
    while_no_broker_answers_the_wal_is_the_buffer,
    events_parked_during_an_outage_arrive_once_unless_skipped,
);

async fn kafka_may_be_away_while_rabbitmq_flows(version: RabbitVersion) {
    let mut kafka = PrivateKafka::lent().await;
    let scene = Scene::new(version, &kafka.brokers(), Rabbit::create(version, "kafka")).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    let load = scene.workload().start(&scene.database).await;
    let mut messages = scene.messages().await;
    messages.read_count(50).await;
    kafka.kill(0);
    parks(&mut relay, &scene.database, 50).await;
    let seen = messages.read_to_end().await.len();
    messages.read_count(seen + 100).await;
    assert_eq!(relay.state().await.as_deref(), Some("streaming"));
    relay.kill();
    let mut relay = Relay::streaming(&scene.settings).await;
    let seen = messages.read_to_end().await.len();
    messages.read_count(seen + 100).await;

    kafka.start_again(0).await;
    drains(&mut relay).await;
    scene.judge(&load.stop().await, &mut messages).await;
}

async fn rabbitmq_may_be_away_while_kafka_flows(version: RabbitVersion) {
    let mut broker = PrivateRabbit::lent(version).await;
    let rabbit = Rabbit::create_on(broker.node(), "rabbit");
    let scene = Scene::new(version, &kafka_brokers(), rabbit).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    let load = scene.workload().start(&scene.database).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(50);
    broker.kill();
    parks(&mut relay, &scene.database, 50).await;
    let seen = reader.read_to_end().len();
    reader.read_count(seen + 100);
    assert_eq!(relay.state().await.as_deref(), Some("streaming"));
    relay.kill();
    let mut relay = Relay::streaming(&scene.settings).await;
    let seen = reader.read_to_end().len();
    reader.read_count(seen + 100);

    broker.start_again().await;
    drains(&mut relay).await;
    let mut messages = scene.messages().await;
    scene.judge(&load.stop().await, &mut messages).await;
}

/// Nothing could move that what waits would stop, however full the window is.
async fn while_no_broker_answers_the_wal_is_the_buffer(server: Server) {
    let mut kafka = PrivateKafka::lent().await;
    let database = Database::create(server, "alone").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "alone");
    topics.create("order", 1, 1, &[]).await;
    let settings =
        Settings::new(&database, &topics).with("source.postgres.window", json!({"events": 20}));
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    kafka.kill(0);
    for n in 0..50 {
        database.insert("order", "a", n).await;
    }
    relay.wait_state("blocked").await;
    let is_full = |it: &Value| it["window_events"].as_u64() >= Some(20);
    relay.wait_status("a full window", is_full).await;
    // Longer than an event waits in memory beside others that flow.
    database.over_replies(3, async |_| {}).await;
    assert!(database.parked("parked").await.is_empty());
    kafka.start_again(0).await;
    assert_eq!(Reader::new(&topics).read_count(50).len(), 50);
}

async fn events_parked_during_an_outage_arrive_once_unless_skipped(server: Server) {
    let mut kafka = PrivateKafka::lent().await;
    let scene = super::Scene::with_topics(server, "once", &kafka.brokers(), &["order"]).await;
    let orders = json!({
        "match": {"aggregate_type": "order"}, "sink": "events", "topic": scene.topics.name("order"),
    });
    let settings = scene
        .settings
        .clone()
        .with("sinks.other", json!({"stdout": {}}))
        .with("routes", json!([orders, {"sink": "other"}]))
        .with("source.postgres.window", json!({"events": 40}));
    let mut relay = Relay::streaming(&settings).await;
    scene.write("order", "a", 0..=0).await;
    scene.all_is_confirmed().await;
    kafka.kill(0);
    relay.wait_status("a lost connection", |it| it["sinks"][0]["connected"] == false).await;
    scene.write("order", "a", 1..=30).await;
    scene.database.wait_parked(1..=30).await;

    let id = scene.database.id(7).await;
    let skipped = run_parked(&settings, &["skip", "--id", &id, "--reason", "a test"]);
    assert!(skipped.status.success() && skipped.stderr.is_empty(), "{skipped:?}");
    kafka.start_again(0).await;
    scene.database.wait_parked([]).await;
    // A consumer that was idle during the outage may not reconnect.
    let mut reader = Reader::new(&scene.topics);
    let records = reader.read_to_end();
    let numbers: Vec<u32> = records.iter().map(|record| number(record.text())).collect();
    assert_eq!(numbers, Vec::from_iter((0..=30).filter(|n| *n != 7)));
}

/// Orders go to Kafka, payments to RabbitMQ.
struct Scene {
    settings: Settings,
    database: Database,
    topics: Topics,
    rabbit: Rabbit,
}

impl Scene {
    async fn new(version: RabbitVersion, brokers: &str, rabbit: Rabbit) -> Self {
        let database = Database::create(version.postgres(), "two").await;
        database.create_outbox().await;
        let topics = Topics::new(brokers, "two");
        topics.create("order", 2, 1, &[]).await;
        rabbit.create_layout(QueueKind::Quorum);
        let routes = json!([
            {"match": {"aggregate_type": "order"}, "sink": "events", "topic": topics.name("order")},
            {"sink": "tasks", "exchange": EXCHANGE, "routing_key": "${aggregate_type}"},
        ]);
        let settings = Settings::new(&database, &topics)
            .with("sinks.tasks", json!({"rabbitmq": {"url": rabbit.relay_url()}}))
            .with("routes", routes)
            // Events make way for others once half of it is full.
            .with("source.postgres.window", json!({"events": 200}));
        Relay::init(&settings, &database.admin_url());
        Self { settings, database, topics, rabbit }
    }

    fn workload(&self) -> Workload {
        Workload { types: &["order", "payment"], aggregates: 20, ..Workload::endless() }
    }

    async fn messages(&self) -> RabbitReader {
        RabbitReader::new(&self.rabbit, &["payment"]).await
    }

    async fn judge(&self, history: &crate::checker::History, messages: &mut RabbitReader) {
        let orders = history.of_type("order");
        let payments = history.of_type("payment");
        let mut reader = Reader::new(&self.topics);
        judge_topics(&orders, read_all(&orders, &mut reader), &self.topics).assert_clean();
        judge_queues(&payments, read_queues(&payments, messages).await).assert_clean();
    }
}
