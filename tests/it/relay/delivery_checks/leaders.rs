//! Tests that no event is lost or reordered when the leaders of Kafka partitions change under load.

use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::support::{
    Database, PrivateKafka, Reader, Relay, Server, Settings, Topics, small_unless_soak,
};

on_postgres!(leaders_that_change_lose_and_reorder_nothing);

/// Brokers 0 and 1 replicate every partition. Broker 1 is alternately killed and stopped
/// gracefully, and leads partitions again after each restart. Broker 0 never stops, so Kafka itself
/// loses none of the events that it accepts while broker 1 is down.
async fn leaders_that_change_lose_and_reorder_nothing(server: Server) {
    // No other test uses this cluster meanwhile, so its brokers may be stopped.
    let mut kafka = PrivateKafka::two_brokers_from_pool().await;
    let database = Database::create(server, "leaders").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "leaders");
    let workload = Workload::endless();
    for aggregate_type in workload.types {
        topics.create(aggregate_type, /* partitions */ 4, /* replicas */ 2, &[]).await;
    }
    // The relay also resizes its producer pool every second.
    let settings = Settings::new(&database, &topics).with_forced_resizes();
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    let load = workload.start(&database).await;
    relay.wait_for_log(&["resized the producer pool"]).await;
    let mut records_seen = 0;
    for round in 0..small_unless_soak(2, 8) {
        wait_for_more_records(&topics, &mut records_seen);
        match round % 2 {
            0 => kafka.kill(/* broker */ 1),
            _ => kafka.stop(/* broker */ 1).await,
        }
        // Wait until the cluster has only one broker, which then leads all partitions.
        kafka.wait_ready(/* broker count */ 1).await;
        wait_for_more_records(&topics, &mut records_seen);
        kafka.start_again(/* broker */ 1).await;
        kafka.wait_leads(/* broker */ 1, &topics).await;
    }

    let history = load.stop().await;
    let mut reader = Reader::new(&topics);
    let records = read_all_committed(&history, &mut reader);
    judge_topics(&history, records, &topics).assert_clean();
    // A broker failure must never make the relay reconnect to PostgreSQL.
    let reconnects = relay.counter("pgoutbox_reconnects_total", &["peer=\"source\""]).await;
    assert_eq!(reconnects, 0.0, "the relay has reconnected to PostgreSQL:\n{}", relay.log());
}

/// Waits until the topics have 200 more records than `records_seen`, and updates `records_seen`.
/// Each call uses a new reader, because librdkafka's consumer can deadlock when a broker that it
/// reads from stops.
pub(super) fn wait_for_more_records(topics: &Topics, records_seen: &mut usize) {
    *records_seen = Reader::new(topics).read_count(*records_seen + 200).len();
}
