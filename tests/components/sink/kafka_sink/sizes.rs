//! Tests how the Kafka sink separates events that exceed their topic's limit of 2,000 bytes from
//! those that fit.
//!
//! A rejection by the broker makes the sink replace its producer, which the driver counts in
//! `resets`. The sink avoids that cost by rejecting an event itself if it knows the final size,
//! which it does only without compression. `setup::start` starts a sink that does not compress.

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_routing::RoutedEvent;

use super::broker::{Broker, Topic};
use super::setup::{self, event};
use super::{
    OVERSIZED_BYTES, deduplicated_numbers_by_key, incompressible_text, lz4_config,
    size_limited_topic,
};
use crate::sink::driver::Policy;

/// Builds an event whose value begins with `number`. It is oversized if the number ends in 3.
fn numbered_event(topic: &Topic, number: u64) -> RoutedEvent {
    let mut value = format!("{number}|").into_bytes();
    value.resize(if number % 10 == 3 { OVERSIZED_BYTES } else { 50 }, b'.');
    event(topic, &key(number), value)
}

/// Returns an event's key. Each pair of oversized events has a key of its own, and the other events
/// share seven keys.
fn key(number: u64) -> String {
    match number % 10 {
        3 => format!("large-{}", number / 20),
        _ => format!("key-{}", number % 7),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_events_are_parked_without_replacing_the_producer() {
    let broker = Broker::shared();
    let partitions = 3;
    let topic = size_limited_topic(&broker, partitions).await;
    let mut driver = setup::start(&broker, &[&topic]).await;
    driver.policy = Policy::Park;
    // Deliver one small event first. Only the resets after it are counted.
    driver.push([event(&topic, "first", b"0|".to_vec())]);
    driver.run_until_settled().await;

    let resets_before = driver.resets;
    for number in 0..2000 {
        driver.push([numbered_event(&topic, number)]);
    }
    driver.run_until_settled().await;
    // Every tenth of the 2,000 events is oversized. They share no key with the others, so exactly
    // those 200 are parked.
    assert_eq!(
        (driver.resets, driver.parked_count()),
        (resets_before, 200),
        "a producer was replaced, or the wrong number of events is parked"
    );

    // After the topic's limit is raised, the sink must notice that by itself, and accept the parked
    // events when they are retried.
    broker.configure_topic(&topic, &[("max.message.bytes", "5000")]).await;
    while driver.parked_count() > 0 {
        driver.retry_parked();
        driver.run_until_settled().await;
        driver.run_for(Duration::from_millis(200)).await;
    }
    assert_eq!(driver.resets, resets_before);
    let mut expected: BTreeMap<String, Vec<u64>> = BTreeMap::from([("first".to_owned(), vec![0])]);
    for number in 0..2000 {
        expected.entry(key(number)).or_default().push(number);
    }
    assert_eq!(deduplicated_numbers_by_key(broker.read_keyed(&topic)), expected);
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sink_and_the_broker_agree_on_the_size_limit_to_the_byte() {
    let broker = Broker::shared();
    let partitions = 1;
    let topic = size_limited_topic(&broker, partitions).await;
    let mut driver = setup::start(&broker, &[&topic]).await;
    driver.policy = Policy::Drop;
    // Deliver one small event first. Only the resets after it are counted.
    driver.push([event(&topic, "k", incompressible_text(1))]);
    driver.run_until_settled().await;

    // Find the largest value that the sink accepts. The limit also covers the record's overhead.
    let resets_before = driver.resets;
    driver.push((1850..2000).map(|length| event(&topic, "k", incompressible_text(length))));
    driver.run_until_settled().await;
    assert_eq!(driver.resets, resets_before, "the sink has sent an oversized event");
    let largest = broker.read(&topic).iter().map(|(_, value)| value.len()).max();
    let largest = largest.expect("no event was delivered");
    // The overhead of the batch and the record is less than 100 bytes.
    assert!(largest > 1900, "{largest}");
    assert!(driver.poison.iter().all(|(_, failure)| failure.class() == FailureClass::Poison));
    driver.stop().await;

    // A compressing sink leaves the decision to the broker, which rejects only the second of these
    // two events.
    let mut driver =
        setup::start_with_config(&lz4_config(&broker), &[&topic]).await.expect("the sink starts");
    driver.policy = Policy::Drop;
    driver
        .push([largest, largest + 1].map(|length| event(&topic, "k", incompressible_text(length))));
    driver.run_until_settled().await;
    let rejected: Vec<u64> = driver.poison.iter().map(|(id, _)| *id).collect();
    assert_eq!(rejected, [1], "the broker's limit differs from the sink's");
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_few_oversized_compressed_events_are_tried_on_the_broker() {
    let broker = Broker::shared();
    let partitions = 3;
    let topic = size_limited_topic(&broker, partitions).await;
    let mut driver =
        setup::start_with_config(&lz4_config(&broker), &[&topic]).await.expect("the sink starts");
    driver.policy = Policy::Park;
    driver.push([event(&topic, "k", vec![b'.'; 20 * OVERSIZED_BYTES])]);
    driver.run_until_settled().await;
    assert_eq!(driver.settled_count(), 1, "an event that fits once compressed was not delivered");

    // One event in ten is now oversized even after compression.
    let resets_before = driver.resets;
    for number in 0..1000 {
        driver.push([match number % 10 {
            3 => event(&topic, &key(number), incompressible_text(OVERSIZED_BYTES)),
            _ => numbered_event(&topic, number),
        }]);
    }
    driver.run_until_settled().await;
    assert_eq!(driver.parked_count(), 100);
    // Each rejection by the broker makes the sink replace its producer, so the sink may send only a
    // few of the 100 oversized events.
    assert!(
        driver.resets - resets_before < 20,
        "100 oversized events have caused {} replacements of the producer",
        driver.resets - resets_before
    );

    // `driver.poison` lists all rejections, but only the broker's have the class `Poison`. The sink
    // rejects the other large events without sending them. It cannot know their compressed size, so
    // it reports them only as `maybe_too_large`.
    let is_poison = |failure: &Failure| failure.class() == FailureClass::Poison;
    assert!(driver.poison.iter().any(|(_, failure)| is_poison(failure)));
    let suspected = driver.poison.iter().find(|(_, failure)| !is_poison(failure));
    assert_eq!(suspected.and_then(|(_, failure)| failure.error_code()), Some("maybe_too_large"));
    driver.stop().await;
}
