//! Events that are too large for their topic, beside others that are not.

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox::internals::failure::{Class, Failure};
use pgoutbox::internals::routing::RoutedEvent;

use super::broker::{Broker, Topic};
use super::setup::{self, event};
use super::{TOO_LARGE, compressing, first_occurrences, noise, small_topic};
use crate::sink::driver::Policy;

/// Event `number` of one of seven keys; one in ten is too large, and two of those have a key.
fn numbered(topic: &Topic, number: u64) -> RoutedEvent {
    let mut value = format!("{number}|").into_bytes();
    value.resize(if number % 10 == 3 { TOO_LARGE } else { 50 }, b'.');
    event(topic, &key(number), value)
}

fn key(number: u64) -> String {
    match number % 10 {
        3 => format!("large-{}", number / 20),
        _ => format!("key-{}", number % 7),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a10_one_in_ten_too_large_costs_no_producer() {
    let broker = Broker::shared();
    let topic = small_topic(&broker, 3).await;
    let mut relay = setup::start(&broker, &[&topic]).await;
    relay.policy = Policy::Park;
    relay.push([event(&topic, "first", b"0|".to_vec())]);
    relay.run_to_end().await;
    let before = relay.resets;
    for number in 0..2000 {
        relay.push([numbered(&topic, number)]);
    }
    relay.run_to_end().await;
    assert_eq!((relay.resets, relay.parked()), (before, 200), "no producer was replaced");

    // A higher limit is found by the sink itself.
    broker.configure(&topic, &[("max.message.bytes", "5000")]).await;
    while relay.parked() > 0 {
        relay.retry();
        relay.run_to_end().await;
        relay.run_for(Duration::from_millis(200)).await;
    }
    assert_eq!(relay.resets, before);
    let mut expected: BTreeMap<String, Vec<u64>> = BTreeMap::from([("first".to_owned(), vec![0])]);
    (0..2000).for_each(|number| expected.entry(key(number)).or_default().push(number));
    assert_eq!(first_occurrences(broker.read_keyed(&topic)), expected);
    relay.stop().await;
}

/// An event just above the limit is refused by the broker too, where the sink does not know better.
#[tokio::test(flavor = "multi_thread")]
async fn a10_the_limit_is_known_to_the_byte() {
    let broker = Broker::shared();
    let topic = small_topic(&broker, 1).await;
    let mut relay = setup::start(&broker, &[&topic]).await;
    relay.policy = Policy::Drop;
    relay.push([event(&topic, "k", noise(1))]);
    relay.run_to_end().await;
    let before = relay.resets;
    relay.push((1850..2000).map(|length| event(&topic, "k", noise(length))));
    relay.run_to_end().await;
    assert_eq!(relay.resets, before, "no broker has refused anything");
    let largest = broker.read(&topic).iter().map(|(_, value)| value.len()).max();
    let largest = largest.expect("some fit");
    assert!(largest > 1900, "{largest}");
    assert!(relay.poison.iter().all(|(_, failure)| failure.class() == Class::Poison));
    relay.stop().await;

    let mut relay = setup::with(&compressing(&broker), &[&topic]).await.expect("the sink starts");
    relay.policy = Policy::Drop;
    relay.push([largest, largest + 1].map(|length| event(&topic, "k", noise(length))));
    relay.run_to_end().await;
    let refused: Vec<u64> = relay.poison.iter().map(|(id, _)| *id).collect();
    assert_eq!(refused, [1], "the broker agrees");
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a10_compressed_events_are_judged_by_the_broker_now_and_then() {
    let broker = Broker::shared();
    let topic = small_topic(&broker, 3).await;
    let mut relay = setup::with(&compressing(&broker), &[&topic]).await.expect("the sink starts");
    relay.policy = Policy::Park;
    relay.push([event(&topic, "k", vec![b'.'; 20 * TOO_LARGE])]);
    relay.run_to_end().await;
    assert_eq!(relay.settled(), 1, "compressed, it is small");
    let before = relay.resets;
    for number in 0..1000 {
        relay.push([match number % 10 {
            3 => event(&topic, &key(number), noise(TOO_LARGE)),
            _ => numbered(&topic, number),
        }]);
    }
    relay.run_to_end().await;
    assert_eq!(relay.parked(), 100);
    assert!(relay.resets - before < 20, "{} producers for a hundred", relay.resets - before);
    let is_poison = |failure: &Failure| failure.class() == Class::Poison;
    assert!(relay.poison.iter().any(|(_, failure)| is_poison(failure)));
    let unsure = relay.poison.iter().find(|(_, failure)| !is_poison(failure));
    assert_eq!(unsure.and_then(|(_, failure)| failure.peer_code()), Some("maybe_too_large"));
    relay.stop().await;
}
