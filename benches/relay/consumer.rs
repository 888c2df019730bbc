//! Implements the child process `consume`, which reads Kafka topics for a benchmark, and reports
//! the latency, order and duplicates of their events.

use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Message, Offset, TopicPartitionList};
use serde_json::Value;

use crate::seen::ConsumerStatistics;

/// Runs `consume BROKERS TOPIC,... PARTITIONS FROM`. `PARTITIONS` is each topic's partition count,
/// and `FROM` is `end` or `beginning`. Returns the statistics as JSON once standard input is closed
/// and no more records arrive.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [brokers, topics, partitions, from] = arguments else {
        panic!("consume BROKERS TOPIC PARTITIONS FROM")
    };
    let from = if from == "end" { Offset::End } else { Offset::Beginning };
    let consumer: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", brokers)
        .set("group.id", "bench")
        .set("enable.auto.commit", "false")
        .create()
        .unwrap();

    let mut assignment = TopicPartitionList::new();
    let last_partition = partitions.parse::<i32>().unwrap() - 1;
    for topic in topics.split(',') {
        assignment.add_partition_range(topic, 0, last_partition);
    }
    assignment.set_all_offsets(from).unwrap();
    consumer.assign(&assignment).unwrap();

    let mut statistics = ConsumerStatistics::start();
    loop {
        match consumer.poll(Duration::from_millis(100)) {
            Some(record) => statistics.record_event(record.unwrap().payload().unwrap_or_default()),
            None if statistics.is_done_after_empty_poll() => return statistics.finish(),
            None => {}
        }
    }
}
