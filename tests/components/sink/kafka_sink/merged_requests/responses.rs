//! Tests that each batch of a merged request gets its own result, even if other batches fail or the
//! response is damaged.
//!
//! `fill_connection` makes the proxy hold back responses until the client may send no further
//! request. The events that a test pushes next therefore share one request after
//! `release_responses`.
//!
//! `Partition::create` takes a partition count and topic settings, and returns the partitions of a
//! new topic. `Partition::event` takes a number for the event's value, and that value's size.

use pgoutbox_routing::RoutedEvent;
use rdkafka::types::RDKafkaErrorCode as Code;

use super::fixture::{Fixture, Partition, SMALL_EVENT_BYTES};
use crate::sink::kafka_sink::OVERSIZED_BYTES;
use crate::sink::kafka_sink::broker::Broker;
use crate::support::ResponseDamage;

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_batch_fails_only_its_partition() {
    // The small event has the same key, and must not overtake the oversized one.
    let events = |partition: &Partition| {
        vec![partition.event(0, OVERSIZED_BYTES), partition.event(0, SMALL_EVENT_BYTES)]
    };
    let topic_setting = ("max.message.bytes", "2000");
    assert_only_one_partition_fails(topic_setting, events, "MSG_SIZE_TOO_LARGE").await;
}

/// The broker returns an error text for each rejected record, so this partition's entry in the
/// response takes several kilobytes.
#[tokio::test(flavor = "multi_thread")]
async fn null_keys_on_a_compacted_topic_fail_only_their_partition() {
    let events = |partition: &Partition| {
        vec![RoutedEvent { key: None, ..partition.event(0, SMALL_EVENT_BYTES) }; 50]
    };
    let topic_setting = ("cleanup.policy", "compact");
    assert_only_one_partition_fails(topic_setting, events, "INVALID_RECORD").await;
}

/// Sends `rejected_events` to a topic with `topic_setting`, in one request with the events of
/// another topic. The sink must report the first of them with `error_code`, write none of them, and
/// deliver the other topic's events exactly once.
async fn assert_only_one_partition_fails(
    topic_setting: (&str, &str),
    rejected_events: impl FnOnce(&Partition) -> Vec<RoutedEvent>,
    error_code: &str,
) {
    let broker = Broker::shared();
    let healthy = Partition::create(&broker, 4, &[]).await;
    let rejecting = Partition::create(&broker, 1, &[topic_setting]).await.remove(0);
    let mut partitions = healthy.clone();
    partitions.push(rejecting.clone());
    // A sink that knew a size limit would reject the event itself.
    let mut fixture =
        Fixture::start(&partitions, |_, faults| faults.lacks_describe_configs = true).await;

    fixture.fill_connection().await;
    let healthy_numbers = fixture.push_to_each(&healthy, SMALL_EVENT_BYTES);
    let first_rejected = healthy_numbers.last().unwrap() + 1;
    fixture.push_undeliverable(rejected_events(&rejecting));
    fixture.proxy.release_responses();
    fixture.driver.run_until_settled().await;

    assert_eq!(fixture.proxy.produced().partly_failed_requests, 1);
    let (number, failure) = &fixture.driver.poison[0];
    assert_eq!((*number, failure.error_code()), (first_rejected, Some(error_code)), "{failure}");
    // The rejecting topic has only the event with which the fixture has started. All other
    // acknowledged events are in the healthy one.
    assert_eq!(broker.read(&rejecting.topic).len(), 1);
    assert_eq!(broker.read(&healthy[0].topic).len(), fixture.driver.acked.len() - 1);
    fixture.stop_and_assert_delivered(error_code).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_is_retried_holds_up_no_other() {
    let partitions = Partition::create(&Broker::shared(), 4, &[]).await;
    let mut fixture = Fixture::start(&partitions, |_, _| {}).await;

    fixture.fill_connection().await;
    fixture.proxy.faults().failing_partition = Some(2);
    fixture.proxy.faults().produce_error = Some(Code::NotLeaderForPartition);
    let mut numbers = fixture.push_to_each(&partitions, SMALL_EVENT_BYTES);
    let failing_number = numbers.remove(2);
    fixture.proxy.release_responses();
    fixture
        .driver
        .run_until("the other partitions", |driver| numbers.iter().all(|it| driver.is_acked(*it)))
        .await;
    assert!(!fixture.driver.is_acked(failing_number));
    assert_eq!(fixture.proxy.produced().partly_failed_requests, 1);

    // The failing partition's new event queues behind the one that is being retried.
    fixture.push_to_each(&partitions, SMALL_EVENT_BYTES);
    fixture.proxy.faults().produce_error = None;
    fixture.driver.run_until_settled().await;
    fixture.stop_and_assert_delivered("a retriable error").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_response_loses_and_reorders_nothing() {
    // These versions of Produce differ in their responses: version 8 adds the errors of single
    // records, and from version 9 on, lengths are encoded differently.
    tokio::join!(deliver_through_damage(7), deliver_through_damage(8), deliver_through_damage(10));
}

/// Gives one sink each kind of damaged response, in this version of Produce.
async fn deliver_through_damage(version: i16) {
    let mut partitions = Partition::create(&Broker::shared(), 3, &[]).await;
    partitions.extend(Partition::create(&Broker::shared(), 3, &[]).await);
    let mut fixture =
        Fixture::start(&partitions, |_, faults| faults.max_produce_version = Some(version)).await;

    for damage in ResponseDamage::ALL {
        let case = format!("{damage:?} in version {version}");
        fixture.proxy.reset_counts();
        fixture.driver.withdrawn.clear();
        fixture.fill_connection().await;
        fixture.proxy.faults().next_damage = Some(damage);
        fixture.push_to_each(&partitions, SMALL_EVENT_BYTES);
        fixture.proxy.release_responses();
        fixture.driver.run_until_settled().await;

        assert!(fixture.proxy.faults().next_damage.is_none(), "{case}: nothing was merged");
        assert!(fixture.driver.poison.is_empty(), "{case}: {:?}", fixture.driver.poison);
        // Before it damages a response, the proxy keeps the request's last batch from the broker.
        // The broker writes the other batches, so the sink may report only that batch's event as
        // certainly not written (`withdrawn`).
        assert!(fixture.driver.withdrawn.len() <= 1, "{case}: {:?}", fixture.driver.withdrawn);

        // Each partition gets a further event, which must not overtake the earlier one. A new
        // producer also needs this acknowledgement before it sends several batches at once.
        fixture.push_to_each(&partitions, SMALL_EVENT_BYTES);
        fixture.driver.run_until_settled().await;
    }
    fixture.stop_and_assert_delivered(&format!("version {version}")).await;
}
