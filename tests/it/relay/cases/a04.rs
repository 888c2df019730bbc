//! A04, confirmed before it was acknowledged: the broker refuses everything for want of replicas.

use serde_json::json;

use crate::service::alerts::Watched;
use crate::support::{
    Database, PrivateKafka, Reader, Relay, Server, Settings, Topics, first_texts,
};

const ROWS: u32 = 20;

on_postgres!(a04_confirm_before_ack);

/// With the second copy's broker gone nothing is confirmed and the reason is told. Once the topic needs
/// that copy no more, or the broker is back, everything flows in order.
async fn a04_confirm_before_ack(server: Server) {
    let mut kafka = PrivateKafka::lent_pair().await;
    let watched = Watched::new().await;
    let rules = [("sinks_blocked", json!({}))];
    // An outage parks nothing, so the default policy holds the position as `halt` does.
    let mut lowered = Story::start(server, &kafka, |settings| settings).await;
    let mut patient =
        Story::start(server, &kafka, |settings| watched.settings(settings.halting(), &rules)).await;
    kafka.kill(1);
    kafka.wait_ready(1).await;
    lowered.refused().await;
    patient.refused().await;
    let topic = patient.topics.name("order");
    let words = ["sink `events`", &topic, "in-sync replicas"];
    watched.fires("PgoutboxBrokerBlocked", &words).await;
    lowered.topics.configure("order", &[("min.insync.replicas", "1")]).await;
    lowered.flows().await;
    kafka.start_again(1).await;
    patient.flows().await;
    watched.is_over("PgoutboxBrokerBlocked").await;
}

struct Story {
    relay: Relay,
    topics: Topics,
    database: Database,
}

impl Story {
    async fn start(
        server: Server,
        kafka: &PrivateKafka,
        change: impl FnOnce(Settings) -> Settings,
    ) -> Self {
        let database = Database::create(server, "a04").await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka.brokers(), "a04");
        topics.create("order", 1, 2, &[("min.insync.replicas", "2")]).await;
        // So that status updates come often.
        let settings = Settings::new(&database, &topics);
        let settings = change(settings.with("source.postgres.wal_sender_timeout", "2s"));
        Relay::init(&settings, &database.admin_url());
        database.create_witness().await;
        Self { relay: Relay::streaming(&settings).await, topics, database }
    }

    async fn refused(&mut self) {
        let Self { relay, topics, database } = self;
        for n in 0..ROWS {
            database.insert("order", "a", n).await;
        }
        let end = database.commit_ends().await[0];
        let topic = topics.name("order");
        relay.wait_for_log(&[&topic, "in-sync replicas"]).await;
        relay.wait_state("blocked").await;
        let (ready, reason) = relay.get("/readyz").await.unwrap();
        assert_eq!(ready, 503);
        assert!(reason.contains(&topic), "{reason}");
        database
            .over_replies(3, async |_| {
                let confirmed = database.confirmed().await.unwrap();
                assert!(
                    confirmed < end,
                    "{confirmed} was confirmed, the first event ends at {end}"
                );
            })
            .await;
        assert!(Reader::new(topics).read_to_end().is_empty());
        assert!(database.parked("parked").await.is_empty());
    }

    async fn flows(&mut self) {
        let Self { relay, topics, database } = self;
        let mut reader = Reader::new(topics);
        reader.read_until("all events", |all| first_texts(all).len() == ROWS as usize);
        let expected: Vec<String> = (0..ROWS).map(|n| format!("{{\"n\": {n}}}")).collect();
        assert_eq!(first_texts(reader.records()), expected);
        let end = *database.commit_ends().await.last().unwrap();
        database.wait_confirmed(end).await;
        relay.wait_state("streaming").await;
    }
}
