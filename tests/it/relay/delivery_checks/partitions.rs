//! Tests that each aggregate's events stay in order within each partition when a topic gains a
//! partition under load.
//!
//! An event's `n` increases within its aggregate.

use std::collections::{HashMap, HashSet};

use crate::checker::{
    History, Report, Workload, deliveries_from_records, judge_topics, read_all_committed,
};
use crate::support::{Database, PrivateKafka, Reader, Record, Relay, Server, Settings, Topics};

on_postgres!(adding_a_partition_keeps_the_order_within_each_partition);

/// The topic `payment` is created only at the end, so the relay can confirm nothing after the first
/// payment. After a restart, it therefore redelivers orders that it first sent while their topic
/// had three partitions. Those duplicates may go to another partition than their originals, and
/// must be in order there too.
async fn adding_a_partition_keeps_the_order_within_each_partition(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let database = Database::create(server, "partitions").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "partitions");
    topics.create("order", /* partitions */ 3, /* replicas */ 1, &[]).await;
    // The short refresh interval makes the relay notice the new partition quickly.
    // `halting` disables parking, and `with_forced_resizes` resizes the producer pool every second.
    let settings = Settings::new(&database, &topics)
        .halting()
        .with_forced_resizes()
        .with_kafka_property("topic.metadata.refresh.interval.ms", "200");
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    let workload = Workload { types: &["order", "payment"], aggregates: 20, ..Workload::endless() };
    let load = workload.start(&database).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(200);
    relay.wait_for_log(&["resized the producer pool"]).await;

    topics.increase_partitions_to("order", 4).await;
    reader.read_until("events in the new partition", |records| {
        records.iter().any(|record| record.partition == 3)
    });

    relay.kill();
    let _relay = Relay::start(&settings);
    // Let the restarted relay deliver more orders while the topic `payment` is still missing.
    let seen = reader.read_to_end().len();
    reader.read_count(seen + 200);
    topics.create("payment", /* partitions */ 3, /* replicas */ 1, &[]).await;
    let history = load.stop().await;

    let records = read_all_committed(&history, &mut reader);
    // Aggregates are expected to move to other partitions, so replace the checker's order check
    // with one per partition.
    let report = judge_topics(&history, records, &topics);
    Report { reordered: Vec::new(), ..report }.assert_clean();
    assert_order_in_partitions(&history, records);
}

/// Asserts that each aggregate's events are in order within each partition, ignoring duplicates in
/// that partition. `history` has the committed events, and a delivery's lane is its topic and
/// partition.
pub(crate) fn assert_order_in_partitions(history: &History, records: &[Record]) {
    let mut seen = HashSet::new();
    let mut last_number_by_lane_and_aggregate = HashMap::new();
    for delivery in deliveries_from_records(records) {
        let event = history.get(&delivery.id.unwrap()).unwrap();
        let is_duplicate = !seen.insert((delivery.lane.clone(), event.id));
        if is_duplicate {
            continue;
        }
        let previous = last_number_by_lane_and_aggregate
            .insert((delivery.lane.clone(), &event.aggregate_id), event.n);
        let is_in_order = previous.is_none_or(|previous| previous < event.n);
        assert!(is_in_order, "{event:?} after {previous:?} in {:?}", delivery.lane);
    }
}
