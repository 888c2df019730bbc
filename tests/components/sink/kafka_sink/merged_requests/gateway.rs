//! Tests that the sink blames only the right event or topic when a gateway rejects a whole request,
//! and that it learns such a gateway's size limit.
//!
//! The events that a test pushes after `fill_connection` share one request after
//! `release_responses`. The driver counts the replacements of the producers in `resets`.

use pgoutbox_routing::RoutedEvent;

use super::fixture::{Fixture, Partition, SMALL_EVENT_BYTES};
use crate::sink::kafka_sink::broker::Broker;
use crate::support::GatewayRule;

const INVALID_TEXT: &str = "INVALID";

#[tokio::test(flavor = "multi_thread")]
async fn only_invalid_events_are_blamed_even_when_they_share_a_request_again() {
    let partitions = Partition::create(&Broker::shared(), 6, &[]).await;
    let (valid, invalid) = partitions.split_at(4);
    let mut fixture = start_behind_validating_gateway(&partitions).await;

    fixture.fill_connection().await;
    let last_valid = *fixture.push_to_each(valid, SMALL_EVENT_BYTES).last().unwrap();
    fixture.push_undeliverable(invalid.iter().map(invalid_event).collect());
    fixture.proxy.release_responses();
    fixture.driver.run_until_settled().await;
    assert!(fixture.proxy.produced().rejected_merged_requests > 0);
    assert_eq!(take_rejected(&mut fixture), [last_valid + 1, last_valid + 2]);

    wait_for_normal_pace(&mut fixture, &partitions).await;
    fixture.fill_connection().await;
    fixture.push_to_each(valid, SMALL_EVENT_BYTES);
    fixture.driver.retry_parked();
    fixture.proxy.release_responses();
    fixture.driver.run_until_settled().await;
    assert!(fixture.proxy.produced().rejected_merged_requests > 0);
    assert_eq!(take_rejected(&mut fixture), [last_valid + 1, last_valid + 2]);

    fixture.stop_and_assert_delivered("invalid events").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ordinary_brokers_rejection_costs_one_replacement() {
    let broker = Broker::shared();
    let partitions = Partition::create(&broker, 4, &[("cleanup.policy", "compact")]).await;
    let (healthy, rejecting) = partitions.split_at(3);
    let mut fixture = Fixture::start(&partitions, |_, _| {}).await;
    let earlier_resets = fixture.driver.resets;

    fixture.fill_connection().await;
    let last_valid = *fixture.push_to_each(healthy, SMALL_EVENT_BYTES).last().unwrap();
    let without_key = RoutedEvent { key: None, ..rejecting[0].event(0, SMALL_EVENT_BYTES) };
    fixture.push_undeliverable(vec![without_key]);
    fixture.proxy.release_responses();
    fixture.driver.run_until_settled().await;

    assert_eq!(fixture.proxy.produced().partly_failed_requests, 1);
    assert_eq!(take_rejected(&mut fixture), [last_valid + 1]);
    assert_eq!(fixture.driver.resets, earlier_resets + 1);
    fixture.driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_topic_blocks_no_other_topic_of_its_request() {
    let mut partitions = Partition::create(&Broker::shared(), 1, &[]).await;
    partitions.extend(Partition::create(&Broker::shared(), 1, &[]).await);
    let allowed = &*partitions[0].topic;
    let denied = &*partitions[1].topic;
    let mut fixture = Fixture::start(&partitions, |_, _| {}).await;
    fixture.proxy.faults().gateway_rule = Some(GatewayRule::DeniedTopic(denied.to_owned()));

    fixture.fill_connection().await;
    let numbers = fixture.push_to_each(&partitions, SMALL_EVENT_BYTES);
    fixture.proxy.release_responses();
    let driver = &mut fixture.driver;
    driver.run_until("the denied topic", |it| it.blocked_code(Some(denied)).is_some()).await;
    assert_eq!(driver.blocked_code(Some(allowed)), None);
    driver.run_until("the allowed topic's event", |it| it.is_acked(numbers[0])).await;
    assert!(fixture.proxy.produced().rejected_merged_requests > 0);

    fixture.proxy.faults().gateway_rule = None;
    fixture.driver.end_backoffs();
    fixture.driver.run_until_settled().await;
    fixture.stop_and_assert_delivered("a denied topic").await;
}

/// The topic's own limit is readable, and far above the gateway's.
#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_is_too_large_blames_no_event_and_makes_later_ones_smaller() {
    const EVENT_BYTES: usize = 4_000;
    let partitions = Partition::create(&Broker::shared(), 8, &[]).await;
    let mut fixture = Fixture::start(&partitions, |_, faults| {
        faults.gateway_rule = Some(GatewayRule::MaxRequestBytes(5 * EVENT_BYTES));
    })
    .await;

    for expected_rejections in [1, 0] {
        wait_for_normal_pace(&mut fixture, &partitions).await;
        fixture.fill_connection().await;
        fixture.push_to_each(&partitions, EVENT_BYTES);
        fixture.proxy.release_responses();
        fixture.driver.run_until_settled().await;

        let produced = fixture.proxy.produced();
        assert!(produced.max_batches_per_request > 1, "{produced:?}");
        assert_eq!(produced.rejected_merged_requests, expected_rejections);
        assert!(fixture.driver.poison.is_empty(), "{:?}", fixture.driver.poison);
    }
    fixture.stop_and_assert_delivered("a large request").await;
}

async fn start_behind_validating_gateway(partitions: &[Partition]) -> Fixture {
    let topic = partitions[0].topic.to_string();
    let rule = GatewayRule::InvalidText { topic, text: INVALID_TEXT };
    Fixture::start(partitions, |_, faults| faults.gateway_rule = Some(rule)).await
}

/// Builds an event with a key of its own, so that no valid event is parked behind it.
fn invalid_event(partition: &Partition) -> RoutedEvent {
    RoutedEvent {
        key: Some(format!("other key of {}", partition.key()).into()),
        value: Some(INVALID_TEXT.into()),
        ..partition.event(0, SMALL_EVENT_BYTES)
    }
}

/// Returns the sorted numbers of the events that were rejected since the last call.
fn take_rejected(fixture: &mut Fixture) -> Vec<u64> {
    let mut numbers = Vec::from_iter(fixture.driver.poison.drain(..).map(|(number, _)| number));
    numbers.sort_unstable();
    numbers
}

/// Waits for the end of any isolation, and then ends each partition's slow start.
async fn wait_for_normal_pace(fixture: &mut Fixture, partitions: &[Partition]) {
    fixture.driver.run_until("the end of isolation", |driver| !driver.is_isolating()).await;
    fixture.push_to_each(partitions, SMALL_EVENT_BYTES);
    fixture.driver.run_until_settled().await;
    fixture.proxy.reset_counts();
}
