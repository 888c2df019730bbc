//! Reads a topic and tells what it has seen of the events in it.

use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Message, Offset, TopicPartitionList};
use serde_json::Value;

use crate::seen::Seen;

/// `consume BROKERS TOPIC,... PARTITIONS FROM`, from the topic's `end` or its `beginning`.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [brokers, topic, partitions, from] = arguments else {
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
    let last = partitions.parse::<i32>().unwrap() - 1;
    topic.split(',').for_each(|it| assignment.add_partition_range(it, 0, last));
    assignment.set_all_offsets(from).unwrap();
    consumer.assign(&assignment).unwrap();
    let mut seen = Seen::listen();
    loop {
        match consumer.poll(Duration::from_millis(100)) {
            Some(record) => seen.take(record.unwrap().payload().unwrap_or_default()),
            None if seen.is_over() => return seen.finish(),
            None => {}
        }
    }
}
