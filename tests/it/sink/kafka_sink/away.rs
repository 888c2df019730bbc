//! Tests how the Kafka sink returns its events in flight, which the relay requests so that it can park them during
//! an outage. A `SinkDriver` takes the relay's place. The sink reports the return as a *reset*, and lists the events
//! that it never transmitted as *withdrawn*.

use std::time::Duration;

use super::broker::Broker;
use super::setup::{self, event};
use super::{first_bytes, first_occurrences};

#[tokio::test(flavor = "multi_thread")]
async fn what_is_out_comes_back_from_a_broker_that_hangs() {
    let broker = Broker::private().await;
    let topic = broker.create(3, &[]).await;
    let mut driver = setup::start(&broker, &[&topic]).await;
    let numbered = |number: u64| {
        event(&topic, &format!("key-{}", number % 7), format!("{number}|").into_bytes())
    };
    driver.push((0..100).map(numbered));
    driver.run_to_end().await;

    // The broker hangs. Event 100 has been transmitted, so the broker may still store it.
    let resets = driver.resets;
    broker.signal("STOP");
    driver.push((100..200).map(numbered));
    assert!(driver.out() > 0);
    driver.give_back();
    driver.run_until("the sink's report", |driver| driver.resets > resets).await;
    assert!(!driver.withdrawn.contains(&100), "the broker's socket has it");

    // The sink now accepts no events, so a second request to return them causes no reset.
    driver.push((200..300).map(numbered));
    driver.run_for(Duration::from_millis(500)).await;
    assert_eq!((driver.out(), driver.settled()), (0, 100), "nothing is taken");
    driver.give_back();
    driver.run_for(Duration::from_millis(500)).await;
    assert_eq!((driver.out(), driver.resets), (0, resets + 1), "there was nothing to give back");

    // After the broker resumes, each key is in order and ends on its newest event.
    broker.signal("CONT");
    driver.run_to_end().await;
    let records = broker.read_keyed(&topic);
    for (key, numbers) in first_occurrences(records.clone()) {
        assert!(numbers.is_sorted(), "{key}: {numbers:?}");
        let last =
            records.iter().rfind(|(record_key, _)| *record_key == key).expect("there are some");
        assert_eq!(last.1, format!("{}|", numbers[numbers.len() - 1]).into_bytes(), "{key}");
    }
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_is_well_takes_everything_again() {
    let broker = Broker::shared();
    let topic = broker.create(1, &[]).await;
    let mut driver = setup::start(&broker, &[&topic]).await;
    driver.push((0..50).map(|number| event(&topic, "k", vec![number])));
    driver.give_back();
    driver.push((50..100).map(|number| event(&topic, "k", vec![number])));
    driver.run_to_end().await;
    assert_eq!(first_bytes(&broker, &topic), Vec::from_iter(0..100));
    driver.stop().await;
}
