//! Tests how the Kafka sink returns its events in flight, which the relay requests so that it can
//! park them during an outage. The sink lists the events that it never transmitted as *withdrawn*.
//!
//! Each value starts with the event's number, either as the text `N|` or as one byte.

use std::time::Duration;

use super::broker::Broker;
use super::setup::{self, event};
use super::{deduplicated_first_bytes, deduplicated_numbers_by_key};
use crate::support::wait_until_blocking;

/// No compression makes [`random_padding`] smaller than this.
const MIN_COMPRESSED_PADDING_BYTES: usize = 2048;

fn random_padding() -> String {
    (0..256).map(|_| uuid::Uuid::new_v4().to_string()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn events_in_flight_are_returned_while_the_broker_hangs() {
    let broker = Broker::private().await;
    let topic = broker.create_topic(3, &[]).await;
    let mut driver = setup::start(&broker, &[&topic]).await;
    // The events are spread over seven keys.
    let numbered = |number: u64| {
        event(&topic, &format!("key-{}", number % 7), format!("{number}|").into_bytes())
    };
    driver.push((0..100).map(numbered));
    driver.run_until_settled().await;

    // The broker hangs. The next event, number 100, still reaches its socket, so the broker may
    // store it later. The sink must therefore not list that event as withdrawn. Another thread
    // transmits it, so the test waits for that. The event's size tells it from other requests.
    let resets = driver.resets;
    broker.signal("STOP");
    driver.push([event(&topic, "key-2", format!("100|{}", random_padding()).into_bytes())]);
    let has_arrived = || broker.most_unread_bytes() >= MIN_COMPRESSED_PADDING_BYTES;
    wait_until_blocking("event 100 to reach the broker's socket", has_arrived).await;
    driver.push((101..200).map(numbered));
    assert!(driver.in_flight_count() > 0);
    driver.recall_in_flight();
    driver.run_until("the sink's report", |driver| driver.resets > resets).await;
    assert!(!driver.withdrawn.contains(&100), "event 100 was transmitted, but is withdrawn");

    // The sink now accepts no events, so a second request to return them causes no reset.
    driver.push((200..300).map(numbered));
    driver.run_for(Duration::from_millis(500)).await;
    assert_eq!(
        (driver.in_flight_count(), driver.settled_count()),
        (0, 100),
        "the sink has accepted events while the broker hangs"
    );
    driver.recall_in_flight();
    driver.run_for(Duration::from_millis(500)).await;
    assert_eq!(
        (driver.in_flight_count(), driver.resets),
        (0, resets + 1),
        "the second request must find nothing in flight, and cause no reset"
    );

    // After the broker resumes, each key is in order and ends on its newest event.
    broker.signal("CONT");
    driver.run_until_settled().await;
    let records = broker.read_keyed(&topic);
    for (key, numbers) in deduplicated_numbers_by_key(records.clone()) {
        assert!(numbers.is_sorted(), "{key}: {numbers:?}");
        let (_, last_value) =
            records.iter().rfind(|(record_key, _)| *record_key == key).expect("a record exists");
        assert_eq!(*last_value, format!("{}|", numbers[numbers.len() - 1]).into_bytes(), "{key}");
    }
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn returned_events_are_redelivered_in_order_to_a_healthy_broker() {
    let broker = Broker::shared();
    let topic = broker.create_topic(1, &[]).await;
    let mut driver = setup::start(&broker, &[&topic]).await;
    driver.push((0..50).map(|number| event(&topic, "k", vec![number])));
    driver.recall_in_flight();
    driver.push((50..100).map(|number| event(&topic, "k", vec![number])));
    driver.run_until_settled().await;
    assert_eq!(deduplicated_first_bytes(&broker, &topic), Vec::from_iter(0..100));
    driver.stop().await;
}
