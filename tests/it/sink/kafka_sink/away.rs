//! A broker that is away, while the relay parks what was meant for it.

use std::time::Duration;

use super::broker::Broker;
use super::setup::{self, event};
use super::{first_bytes, first_occurrences};

#[tokio::test(flavor = "multi_thread")]
async fn what_is_out_comes_back_from_a_broker_that_hangs() {
    let broker = Broker::private().await;
    let topic = broker.create(3, &[]).await;
    let mut relay = setup::start(&broker, &[&topic]).await;
    let numbered = |number: u64| {
        event(&topic, &format!("key-{}", number % 7), format!("{number}|").into_bytes())
    };
    relay.push((0..100).map(numbered));
    relay.run_to_end().await;
    let resets = relay.resets;
    broker.signal("STOP");
    relay.push((100..200).map(numbered));
    assert!(relay.out() > 0);
    relay.give_back();
    relay.run_until("the sink's report", |relay| relay.resets > resets).await;
    assert!(!relay.withdrawn.contains(&100), "the broker's socket has it");
    relay.push((200..300).map(numbered));
    relay.run_for(Duration::from_millis(500)).await;
    assert_eq!((relay.out(), relay.settled()), (0, 100), "nothing is taken");
    relay.give_back();
    relay.run_for(Duration::from_millis(500)).await;
    assert_eq!((relay.out(), relay.resets), (0, resets + 1), "there was nothing to give back");

    broker.signal("CONT");
    relay.run_to_end().await;
    let records = broker.read_keyed(&topic);
    for (key, numbers) in first_occurrences(records.clone()) {
        assert!(numbers.is_sorted(), "{key}: {numbers:?}");
        let last = records.iter().rfind(|(of, _)| *of == key).expect("there are some");
        assert_eq!(last.1, format!("{}|", numbers[numbers.len() - 1]).into_bytes(), "{key}");
    }
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_is_well_takes_everything_again() {
    let broker = Broker::shared();
    let topic = broker.create(1, &[]).await;
    let mut relay = setup::start(&broker, &[&topic]).await;
    relay.push((0..50).map(|number| event(&topic, "k", vec![number])));
    relay.give_back();
    relay.push((50..100).map(|number| event(&topic, "k", vec![number])));
    relay.run_to_end().await;
    assert_eq!(first_bytes(&broker, &topic), Vec::from_iter(0..100));
    relay.stop().await;
}
