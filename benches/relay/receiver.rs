//! Implements the child process `receive`, which reads a RabbitMQ queue for a benchmark, and
//! reports the latency, order and duplicates of its events.

use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::BasicConsumeOptions;
use lapin::types::FieldTable;
use lapin::{Connection, ConnectionProperties};
use serde_json::Value;

use crate::seen::ConsumerStatistics;

/// Runs `receive URL QUEUE`. Returns the statistics as JSON once standard input is closed and no
/// more messages arrive.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [url, queue] = arguments else { panic!("receive URL QUEUE") };
    tokio::runtime::Runtime::new().unwrap().block_on(receive(url, queue))
}

async fn receive(url: &str, queue: &str) -> Value {
    let connection = Connection::connect(url, ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
    // An empty tag lets the broker generate one.
    let consumer_tag = "";
    let consuming =
        channel.basic_consume(queue.into(), consumer_tag.into(), options, FieldTable::default());
    let mut consumer = consuming.await.unwrap();

    let mut statistics = ConsumerStatistics::start();
    loop {
        match tokio::time::timeout(Duration::from_millis(100), consumer.next()).await {
            Ok(delivery) => statistics.record_event(&delivery.unwrap().unwrap().data),
            Err(_) if statistics.is_done_after_empty_poll() => return statistics.finish(),
            Err(_) => {}
        }
    }
}
