//! Connections that end, that are blocked, and that only seem to live.

use std::ops::Range;
use std::time::Duration;

use serde_json::json;

use super::confirms::{number, numbered};
use super::setup::{self, config};
use crate::support::{EXCHANGE, Proxy, QueueKind, Rabbit, RabbitReader, RabbitVersion};

on_rabbitmq!(
    a07_closed_connections_lose_nothing,
    a_connection_that_only_seems_to_live_is_given_up,
    a_broker_that_hangs_during_the_login_is_given_up,
    a_queue_without_a_majority_holds_up_no_other,
);

/// The first of each number are in order, key by key, and none is missing.
pub(super) async fn assert_all_in_order(rabbit: &Rabbit, queues: &[&str], count: u64, keys: u64) {
    let mut reader = RabbitReader::new(rabbit, queues).await;
    let mut next: Vec<u64> = (0..keys).collect();
    for number in reader.read_to_end().await.iter().map(number) {
        let next = &mut next[(number % keys) as usize];
        assert!(number <= *next, "{number} came before {next}");
        if number == *next {
            *next += keys;
        }
    }
    assert!(next.iter().all(|next| *next >= count), "missing from {next:?}");
}

async fn a07_closed_connections_lose_nothing(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "closed");
    rabbit.create_layout(QueueKind::Quorum);
    let mut relay = setup::start(rabbit.relay_url()).await;
    let mut pushed = 0;
    for round in 1..=3 {
        relay.push((pushed..pushed + 2000).map(|number| numbered("order", number, number % 100)));
        pushed += 2000;
        relay.run_until("some", |relay| relay.unsettled() < 1500).await;
        rabbit.close_connections();
        relay.run_until("a reset", |relay| relay.resets >= round).await;
        assert!(relay.is_connected());
    }
    relay.run_to_end().await;
    assert_eq!(relay.metrics.reconnects.get(), 3);
    assert_eq!(relay.blocked(None), None);
    assert_all_in_order(&rabbit, &["order"], pushed, 100).await;
    relay.stop().await;
}

async fn a_connection_that_only_seems_to_live_is_given_up(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "frozen");
    rabbit.create_layout(QueueKind::Quorum);
    let proxy = Proxy::start(rabbit.node().port).await;
    let mut config = config(&[rabbit.relay_url_through(proxy.port()), rabbit.relay_url()]);
    config.heartbeat = Duration::from_secs(2);
    let mut relay = setup::with(&config, &[]).await.expect("the sink starts");
    relay.push((0..100).map(|number| numbered("order", number, number % 10)));
    relay.run_to_end().await;
    proxy.freeze();
    relay.push((100..200).map(|number| numbered("order", number, number % 10)));
    relay.run_to_end().await;
    assert_all_in_order(&rabbit, &["order"], 200, 10).await;
    relay.stop().await;
}

async fn a_broker_that_hangs_during_the_login_is_given_up(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "hangs");
    let proxy = Proxy::start(rabbit.node().port).await;
    proxy.freeze();
    let url = rabbit.relay_url_through(proxy.port());
    let failure = setup::with(&config(&[url]), &[]).await.err().expect("must fail");
    assert_eq!(failure.peer_code(), Some("timeout"), "{failure}");
}

/// Neither on the connection that it lost it under, nor on one that begins with it.
async fn a_queue_without_a_majority_holds_up_no_other(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "majority");
    rabbit.create_exchange(EXCHANGE, "direct", json!({}));
    for queue in ["stuck", "well"] {
        rabbit.create_queue(queue, QueueKind::Quorum, json!({}));
        rabbit.bind(EXCHANGE, queue, queue);
    }
    let mut config = config(&[rabbit.relay_url()]);
    config.confirm_timeout = Duration::from_secs(1);
    // By turns, of a hundred keys each.
    let events = |numbers: Range<u64>| {
        numbers.map(|number| numbered(["stuck", "well"][number as usize % 2], number, number % 200))
    };
    let mut relay = setup::with(&config, &[]).await.expect("the sink starts");
    relay.push(events(0..200));
    relay.run_to_end().await;
    rabbit.lose_majority("stuck");
    relay.push(events(200..400));
    relay.run_until("the other queue's events", |relay| relay.acked.len() == 300).await;
    drop(relay);

    let mut relay = setup::with(&config, &[]).await.expect("the sink starts");
    relay.push(events(200..600));
    relay.run_until("the other queue's events", |relay| relay.acked.len() == 200).await;
    rabbit.regain_majority("stuck");
    relay.run_to_end().await;
    assert_all_in_order(&rabbit, &["stuck", "well"], 600, 200).await;
    relay.stop().await;
}
