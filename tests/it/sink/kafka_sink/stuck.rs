//! Partitions that can take nothing, beside others that can.

use pgoutbox::internals::failure::Class;
use pgoutbox::internals::routing::RoutedEvent;

use super::broker::{Broker, Topic};
use super::setup::{self, event};
use super::{TOO_LARGE, first_occurrences, small_topic};
use crate::sink::driver::{Policy, SinkDriver};
use crate::support::wait_until;

fn numbered(topic: &Topic, number: u64) -> RoutedEvent {
    event(topic, &format!("key-{}", number % 10), format!("{number}|").into_bytes())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_can_take_nothing_gives_back_what_is_out_and_harms_no_other() {
    let mut broker = Broker::pair().await;
    let topic = broker.create_spread().await;
    let copied = broker.create_copied(&[("min.insync.replicas", "2")]).await;
    let mut relay = setup::start(&broker, &[&topic, &copied]).await;
    relay.push((0..100).map(|number| numbered(&topic, number)));
    relay.push([numbered(&copied, 0)]);
    relay.run_to_end().await;
    broker.kill_second().await;
    relay.push([numbered(&copied, 1)]);
    relay.push((100..200).map(|number| numbered(&topic, number)));
    let are_blocked = |relay: &SinkDriver| {
        [&topic, &copied].map(|it| relay.blocked(Some(it))).iter().all(Option::is_some)
    };
    relay.run_until("the sink's report", |relay| are_blocked(relay) && relay.out() == 0).await;
    assert_eq!(relay.blocked(Some(&topic)), Some("LEADER_NOT_AVAILABLE"));
    assert_eq!(relay.blocked(Some(&copied)), Some("NOT_ENOUGH_REPLICAS"));
    // One is that of the other topic.
    let settled = relay.settled() - 1;
    let resets = relay.resets;
    assert!((101..200).contains(&settled), "the other partition's: {settled}");
    relay.push((200..300).map(|number| numbered(&topic, number)));
    relay
        .run_until("the sink's report", |relay| relay.settled() - 1 == settled + settled - 100)
        .await;
    assert_eq!((relay.out(), relay.resets), (0, resets));

    broker.start_second_again().await;
    relay.run_to_end().await;
    assert!([&topic, &copied].iter().all(|it| relay.blocked(Some(it)).is_none()));
    for (key, numbers) in first_occurrences(broker.read_keyed(&topic)) {
        assert!(numbers.is_sorted() && numbers.len() == 30, "{key}: {numbers:?}");
    }
    relay.stop().await;
}

/// Without keys, a compacted topic takes none of them: the fault is the topic's, or the route's.
#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_refuses_one_after_the_other_is_to_blame_itself() {
    let broker = Broker::shared();
    let topic = broker.create(1, &[("cleanup.policy", "compact")]).await;
    let mut relay = setup::start(&broker, &[&topic]).await;
    relay.policy = Policy::Drop;
    relay.push((0..5).map(|number| RoutedEvent { key: None, ..numbered(&topic, number) }));
    relay.run_to_end().await;
    let classes: Vec<Class> = relay.poison.iter().map(|(_, failure)| failure.class()).collect();
    assert_eq!(classes[..2], [Class::Poison; 2]);
    assert_eq!(classes[2..], [Class::Fixable; 3]);
    relay.push([numbered(&topic, 5)]);
    relay.run_to_end().await;
    relay.push([RoutedEvent { key: None, ..numbered(&topic, 6) }]);
    relay.run_to_end().await;
    assert_eq!(relay.poison[5].1.class(), Class::Poison, "it has taken one");
    relay.stop().await;
}

/// Whoever has mended something need not wait for the next look.
#[tokio::test(flavor = "multi_thread")]
async fn a_higher_limit_is_tried_at_once_when_somebody_asks() {
    let broker = Broker::shared();
    let topic = small_topic(&broker, 1).await;
    let mut other_sink = setup::start(&broker, &[&topic]).await;
    let mut relay = setup::start(&broker, &[&topic]).await;
    relay.policy = Policy::Park;
    relay.push([event(&topic, "k", vec![b'1'; TOO_LARGE])]);
    relay.run_to_end().await;
    assert_eq!(relay.parked(), 1);

    // The broker applies a new limit some time after the controller has accepted it. The other sink finds out when.
    broker.configure(&topic, &[("max.message.bytes", "5000")]).await;
    other_sink.push([event(&topic, "other", vec![b'2'; TOO_LARGE])]);
    wait_until("the broker to apply the higher limit", async || {
        other_sink.hurry();
        other_sink.retry();
        other_sink.run_to_end().await;
        other_sink.is_acked(0).then_some(())
    })
    .await;

    relay.hurry();
    relay.retry();
    relay.run_to_end().await;
    assert_eq!((relay.parked(), relay.settled()), (0, 1));
    relay.stop().await;
    other_sink.stop().await;
}
