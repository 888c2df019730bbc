//! Tests that the relay confirms no event to PostgreSQL while Kafka rejects it for lack of in-sync
//! replicas.

use serde_json::json;

use crate::service::alerts::AlertWatcher;
use crate::support::{
    Database, PrivateKafka, Reader, Relay, Server, Settings, Topics, deduplicated_texts,
};

const EVENT_COUNT: u32 = 20;

on_postgres!(nothing_is_confirmed_until_the_broker_acknowledges_it);

/// Two relays write to topics that need two in-sync replicas, and one of the two brokers is killed.
/// Both relays must report the reason and confirm nothing. One resumes when its topic's minimum is
/// lowered, and the other when the broker returns.
async fn nothing_is_confirmed_until_the_broker_acknowledges_it(server: Server) {
    let mut kafka = PrivateKafka::two_brokers_from_pool().await;
    let alerts = AlertWatcher::new().await;
    let rules = [("sinks_blocked", json!({}))];
    // By default, a relay parks an event that the broker rejects permanently, whereas `halting`
    // makes it halt. A lack of replicas is a temporary outage instead, so both relays must only
    // wait.
    let mut default_relay = Fixture::start(server, &kafka, |settings| settings).await;
    let mut halting_relay = Fixture::start(server, &kafka, |settings| {
        alerts.configure_alerts(settings.halting(), &rules)
    })
    .await;

    kafka.kill(/* broker */ 1);
    kafka.wait_ready(/* broker count */ 1).await;
    default_relay.insert_and_assert_blocked().await;
    halting_relay.insert_and_assert_blocked().await;
    let topic = halting_relay.topics.name("order");
    // The alert must name the relay's sink, which is called `events`, the topic and the cause.
    let words = ["sink `events`", &topic, "in-sync replicas"];
    alerts.wait_for_alert("PgoutboxBrokerBlocked", &words).await;

    default_relay.topics.configure("order", &[("min.insync.replicas", "1")]).await;
    default_relay.assert_delivered_and_confirmed().await;

    kafka.start_again(/* broker */ 1).await;
    halting_relay.assert_delivered_and_confirmed().await;
    alerts.wait_until_resolved("PgoutboxBrokerBlocked").await;
}

/// A running relay with its own database, and a topic that needs two in-sync replicas.
struct Fixture {
    relay: Relay,
    topics: Topics,
    database: Database,
}

impl Fixture {
    async fn start(
        server: Server,
        kafka: &PrivateKafka,
        adjust_settings: impl FnOnce(Settings) -> Settings,
    ) -> Self {
        let name_hint = "a04";
        let database = Database::create(server, name_hint).await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka.brokers(), name_hint);
        topics
            .create(
                "order",
                /* partitions */ 1,
                /* replicas */ 2,
                &[("min.insync.replicas", "2")],
            )
            .await;
        // The short timeout makes the relay send status updates often.
        let settings = Settings::new(&database, &topics);
        let settings = adjust_settings(settings.with("source.postgres.wal_sender_timeout", "2s"));
        Relay::init(&settings, &database.admin_url());
        database.create_witness_slot().await;
        Self { relay: Relay::streaming(&settings).await, topics, database }
    }

    /// Inserts the events, and asserts that the relay reports the outage and neither delivers,
    /// parks nor confirms any.
    async fn insert_and_assert_blocked(&mut self) {
        let Self { relay, topics, database } = self;
        for n in 0..EVENT_COUNT {
            database.insert("order", "a", n).await;
        }
        let first_commit_end = database.commit_end_lsns().await[0];

        let topic = topics.name("order");
        relay.wait_for_log(&[&topic, "in-sync replicas"]).await;
        relay.wait_state("blocked").await;
        let (http_status, reason) = relay.get("/readyz").await.unwrap();
        assert_eq!(http_status, 503);
        assert!(reason.contains(&topic), "{reason}");

        database
            .check_during_status_updates(/* count */ 3, async |_| {
                let confirmed = database.confirmed().await.unwrap();
                assert!(
                    confirmed < first_commit_end,
                    "{confirmed} was confirmed, the first event ends at {first_commit_end}"
                );
            })
            .await;
        assert!(Reader::new(topics).read_to_end().is_empty());
        assert!(database.parked_numbers(/* state */ "parked").await.is_empty());
    }

    /// Waits until all events are delivered in order and confirmed, and the relay is healthy again.
    async fn assert_delivered_and_confirmed(&mut self) {
        let Self { relay, topics, database } = self;
        let mut reader = Reader::new(topics);
        reader
            .read_until("all events", |all| deduplicated_texts(all).len() == EVENT_COUNT as usize);
        let expected: Vec<String> = (0..EVENT_COUNT).map(|n| format!("{{\"n\": {n}}}")).collect();
        assert_eq!(deduplicated_texts(reader.records()), expected);
        let end = *database.commit_end_lsns().await.last().unwrap();
        database.wait_confirmed(end).await;
        relay.wait_state("streaming").await;
    }
}
