//! A topic that is given more partitions under load.

use std::collections::{HashMap, HashSet};

use crate::checker::{History, Report, Workload, judge_topics, read_all, record_deliveries};
use crate::support::{Database, PrivateKafka, Reader, Record, Relay, Server, Settings, Topics};

on_postgres!(order_within_each_partition_outlasts_a_changed_count);

/// Events of a topic that does not exist yet keep everything after them from being confirmed, so that
/// what was acknowledged before the change is sent again after it, and once more by the next process.
async fn order_within_each_partition_outlasts_a_changed_count(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let database = Database::create(server, "partitions").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "partitions");
    topics.create("order", 3, 1, &[]).await;
    // So often the relay looks how many there are.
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
    topics.grow("order", 4).await;
    reader.read_until("events in the new partition", |records| {
        records.iter().any(|record| record.partition == 3)
    });
    relay.kill();
    let _relay = Relay::start(&settings);
    let seen = reader.read_to_end().len();
    reader.read_count(seen + 200);
    topics.create("payment", 3, 1, &[]).await;
    let history = load.stop().await;

    let records = read_all(&history, &mut reader);
    // That an aggregate has left its partition is no fault here.
    let report = judge_topics(&history, records, &topics);
    Report { reordered: Vec::new(), ..report }.assert_clean();
    assert_order_in_partitions(&history, records);
}

/// An aggregate may change its partition, and within each its events come in their order.
pub(crate) fn assert_order_in_partitions(history: &History, records: &[Record]) {
    let mut seen = HashSet::new();
    let mut last = HashMap::new();
    for delivery in record_deliveries(records) {
        let event = history.get(&delivery.id.unwrap()).unwrap();
        if !seen.insert((delivery.lane.clone(), event.id)) {
            continue;
        }
        let before = last.insert((delivery.lane.clone(), &event.aggregate_id), event.n);
        assert!(before < Some(event.n), "{event:?} after {before:?} in {:?}", delivery.lane);
    }
}
