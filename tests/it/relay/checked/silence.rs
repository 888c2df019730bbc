//! Connections and brokers of Kafka that say nothing any more.

use super::leaders::more;
use crate::checker::{Workload, judge_topics, read_all};
use crate::support::{
    Database, KafkaListener, PrivateKafka, Proxy, Reader, Relay, Server, Settings, Topics,
    wait_until,
};

on_postgres!(an_event_after_a_silent_cut_arrives_by_a_new_connection);
on_postgres!(a_replica_that_hangs_costs_no_event_and_no_producer);

/// Firewalls forget idle connections, and tell neither end.
async fn an_event_after_a_silent_cut_arrives_by_a_new_connection(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let port = |address: String| address.rsplit_once(':').unwrap().1.parse().unwrap();
    let listener = kafka.brokers_of(KafkaListener::Elsewhere);
    let proxy = Proxy::start_at(port(kafka.elsewhere()), port(listener)).await;
    let database = Database::create(server, "silence").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "silence");
    topics.create("order", 1, 1, &[]).await;
    let settings = Settings::new(&database, &topics)
        .with("sinks.events.kafka.brokers", vec![kafka.elsewhere()])
        .with_kafka_property("socket.timeout.ms", "4000");
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;

    let mut reader = Reader::new(&topics);
    database.insert("order", "1", 1).await;
    reader.read_count(1);
    proxy.forget();
    database.insert("order", "1", 2).await;
    assert_eq!(reader.read_count(2).len(), 2);
    nothing_is_sent_again(&relay).await;
}

/// While a replica that is in sync copies nothing, its leader acknowledges nothing.
async fn a_replica_that_hangs_costs_no_event_and_no_producer(server: Server) {
    let kafka = PrivateKafka::lent_pair().await;
    let database = Database::create(server, "hangs").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "hangs");
    let workload = Workload { types: &["order"], ..Workload::endless() };
    topics.create_led_by_first("order").await;
    // The leader is asked for an answer twice a second, and takes longer to give the replica up.
    let settings =
        Settings::new(&database, &topics).with_kafka_property("socket.timeout.ms", "3500");
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;

    let load = workload.start(&database).await;
    let mut seen = 0;
    more(&topics, &mut seen);
    kafka.signal(1, "STOP");
    kafka.wait_ready(1).await;
    more(&topics, &mut seen);
    kafka.signal(1, "CONT");
    let history = load.stop().await;
    judge_topics(&history, read_all(&history, &mut Reader::new(&topics)), &topics).assert_clean();
    nothing_is_sent_again(&relay).await;
}

/// The client repeats what was not answered, and Kafka knows it: only what the relay itself sends again,
/// after a producer was replaced, is there twice.
async fn nothing_is_sent_again(relay: &Relay) {
    let resent = wait_until("the relay's figures", async || {
        relay.metric("pgoutbox_events_resent_total", &[]).await
    });
    assert_eq!(resent.await, 0.0);
}
