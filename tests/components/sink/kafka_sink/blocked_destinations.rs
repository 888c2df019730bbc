//! Tests the Kafka sink with partitions and topics that accept no events.
//!
//! The driver's `policy` says whether it drops or parks a rejected event. `end_backoffs` followed
//! by `retry_parked` imitates `pgoutbox parked retry`.

use pgoutbox_primitives::failure::FailureClass;
use pgoutbox_routing::RoutedEvent;

use super::broker::{Broker, Topic};
use super::setup::{self, event};
use super::{OVERSIZED_BYTES, deduplicated_numbers_by_key, size_limited_topic};
use crate::sink::driver::{Policy, SinkDriver};
use crate::support::wait_until;

/// Builds an event of one of ten keys, whose value begins with `number`.
fn numbered_event(topic: &Topic, number: u64) -> RoutedEvent {
    event(topic, &format!("key-{}", number % 10), format!("{number}|").into_bytes())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unavailable_partition_returns_its_events_and_blocks_no_other() {
    let mut broker = Broker::pair().await;
    // This topic is not replicated, and has one partition on each of the two brokers.
    let topic = broker.create_topic_across_brokers().await;
    let replicated = broker.create_replicated_topic(&[("min.insync.replicas", "2")]).await;
    let mut driver = setup::start(&broker, &[&topic, &replicated]).await;
    driver.push((0..100).map(|number| numbered_event(&topic, number)));
    driver.push([numbered_event(&replicated, 0)]);
    driver.run_until_settled().await;

    // One partition of `topic` loses its leader, and `replicated` has too few in-sync replicas.
    broker.kill_second().await;
    driver.push([numbered_event(&replicated, 1)]);
    driver.push((100..200).map(|number| numbered_event(&topic, number)));
    let are_blocked = |driver: &SinkDriver| {
        driver.blocked_code(Some(&topic)).is_some()
            && driver.blocked_code(Some(&replicated)).is_some()
    };
    driver
        .run_until("both topics to be blocked", |driver| {
            are_blocked(driver) && driver.in_flight_count() == 0
        })
        .await;
    assert_eq!(driver.blocked_code(Some(&topic)), Some("LEADER_NOT_AVAILABLE"));
    assert_eq!(driver.blocked_code(Some(&replicated)), Some("NOT_ENOUGH_REPLICAS"));

    // The other partition of `topic` continues. The count leaves out the one settled event of
    // `replicated`.
    let settled_in_topic = |driver: &SinkDriver| driver.settled_count() - 1;
    let settled = settled_in_topic(&driver);
    let resets = driver.resets;
    // The first 100 events are settled, and of the second 100 only those of the healthy partition.
    assert!((101..200).contains(&settled), "wrong number of settled events: {settled}");

    // The next hundred events have the same keys, so equally many go to the healthy partition.
    let healthy_per_hundred = settled - 100;
    let expected = settled + healthy_per_hundred;
    driver.push((200..300).map(|number| numbered_event(&topic, number)));
    driver.run_until("the healthy events", |driver| settled_in_topic(driver) == expected).await;
    // The events for the unavailable partition are not in flight, and have caused no reset.
    assert_eq!((driver.in_flight_count(), driver.resets), (0, resets));

    broker.restart_second().await;
    driver.run_until_settled().await;
    assert!([&topic, &replicated].iter().all(|it| driver.blocked_code(Some(it)).is_none()));
    // The 300 events are spread evenly over ten keys, so each key has 30.
    for (key, numbers) in deduplicated_numbers_by_key(broker.read_keyed(&topic)) {
        assert!(numbers.is_sorted() && numbers.len() == 30, "{key}: {numbers:?}");
    }
    driver.stop().await;
}

/// A compacted topic rejects every record without a key. From the third rejection in a row, the
/// sink blames the topic or the route instead of the event.
#[tokio::test(flavor = "multi_thread")]
async fn consecutive_rejections_are_attributed_to_the_topic() {
    let broker = Broker::shared();
    let partitions = 1;
    let topic = broker.create_topic(partitions, &[("cleanup.policy", "compact")]).await;
    let mut driver = setup::start(&broker, &[&topic]).await;
    driver.policy = Policy::Drop;
    driver.push((0..5).map(|number| RoutedEvent { key: None, ..numbered_event(&topic, number) }));
    driver.run_until_settled().await;
    let classes: Vec<FailureClass> =
        driver.poison.iter().map(|(_, failure)| failure.class()).collect();
    assert_eq!(classes[..2], [FailureClass::Poison; 2]);
    assert_eq!(classes[2..], [FailureClass::Fixable; 3]);

    // An accepted event ends the series, so the next rejected one is poison again.
    driver.push([numbered_event(&topic, 5)]);
    driver.run_until_settled().await;
    driver.push([RoutedEvent { key: None, ..numbered_event(&topic, 6) }]);
    driver.run_until_settled().await;
    // Event 6 is the sixth to be rejected, after events 0 to 4.
    let (_, sixth_rejection) = &driver.poison[5];
    assert_eq!(sixth_rejection.class(), FailureClass::Poison, "event 5 has not ended the series");
    driver.stop().await;
}

/// An operator who has raised the limit need not wait until the sink next reads the topic's
/// settings.
#[tokio::test(flavor = "multi_thread")]
async fn a_raised_size_limit_is_tried_immediately_on_request() {
    let broker = Broker::shared();
    let topic = size_limited_topic(&broker, /* partitions */ 1).await;
    let mut other_sink = setup::start(&broker, &[&topic]).await;
    let mut driver = setup::start(&broker, &[&topic]).await;
    driver.policy = Policy::Park;
    driver.push([event(&topic, "k", vec![b'1'; OVERSIZED_BYTES])]);
    driver.run_until_settled().await;
    assert_eq!(driver.parked_count(), 1);

    // The broker applies a new limit some time after the controller has accepted it. A second sink
    // retries an oversized event until then, so that the sink under test needs only one retry.
    broker.configure_topic(&topic, &[("max.message.bytes", "5000")]).await;
    other_sink.push([event(&topic, "other", vec![b'2'; OVERSIZED_BYTES])]);
    wait_until("the broker to apply the higher limit", async || {
        other_sink.end_backoffs();
        other_sink.retry_parked();
        other_sink.run_until_settled().await;
        other_sink.is_acked(0).then_some(())
    })
    .await;

    driver.end_backoffs();
    driver.retry_parked();
    driver.run_until_settled().await;
    assert_eq!((driver.parked_count(), driver.settled_count()), (0, 1));
    driver.stop().await;
    other_sink.stop().await;
}
