//! Tests the RabbitMQ sink with closed and hanging connections, and with a quorum queue that has
//! lost its majority.

use std::ops::Range;
use std::time::Duration;

use serde_json::json;

use super::confirms::{event_number, numbered_event};
use super::setup::{self, config};
use crate::support::{EXCHANGE, Proxy, QueueKind, Rabbit, RabbitReader, RabbitVersion};

on_rabbitmq!(
    closed_connections_lose_nothing,
    a_hanging_connection_is_replaced_after_missed_heartbeats,
    a_login_to_a_hanging_broker_times_out,
    a_queue_without_a_majority_holds_up_no_other,
);

/// Asserts that the queues have all the events `0..count`, and that their first deliveries are in
/// order for each key. An event's key is its number modulo `key_count`.
pub(super) async fn assert_all_in_order(
    rabbit: &Rabbit,
    queues: &[&str],
    count: u64,
    key_count: u64,
) {
    let mut reader = RabbitReader::new(rabbit, queues).await;
    // This holds the next expected number of each key. A smaller number is a duplicate.
    let mut next: Vec<u64> = (0..key_count).collect();
    for number in reader.read_to_end().await.iter().map(event_number) {
        let next = &mut next[(number % key_count) as usize];
        assert!(number <= *next, "{number} came before {next}");
        if number == *next {
            *next += key_count;
        }
    }
    assert!(next.iter().all(|next| *next >= count), "events are missing; next by key: {next:?}");
}

async fn closed_connections_lose_nothing(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "closed");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    let mut pushed = 0;
    for round in 1..=3 {
        driver.push(
            (pushed..pushed + 2000).map(|number| numbered_event("order", number, number % 100)),
        );
        pushed += 2000;
        // Close the connection in the middle of the round, once more than 500 of its 2,000 events
        // are settled.
        driver.run_until("500 settled events", |driver| driver.unsettled_count() < 1500).await;
        rabbit.close_connections();
        driver.run_until("a reset", |driver| driver.resets >= round).await;
        assert!(driver.is_connected());
    }

    driver.run_until_settled().await;
    assert_eq!(driver.metrics.reconnects.get(), 3);
    // The sink must not be reported as blocked.
    assert_eq!(driver.blocked_code(/* the whole sink */ None), None);
    assert_all_in_order(&rabbit, &["order"], pushed, 100).await;
    driver.stop().await;
}

async fn a_hanging_connection_is_replaced_after_missed_heartbeats(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "frozen");
    rabbit.create_layout(QueueKind::Quorum);
    let proxy = Proxy::start(rabbit.node().port).await;
    // The sink first connects through the proxy. Once that hangs, it must switch to the second,
    // direct URL.
    let mut config = config(&[rabbit.relay_url_through(proxy.port()), rabbit.relay_url()]);
    config.heartbeat = Duration::from_secs(2);
    let mut driver = setup::start_with_config(&config, &[]).await.expect("the sink starts");
    driver.push((0..100).map(|number| numbered_event("order", number, number % 10)));
    driver.run_until_settled().await;

    proxy.freeze();
    driver.push((100..200).map(|number| numbered_event("order", number, number % 10)));
    driver.run_until_settled().await;
    assert_all_in_order(&rabbit, &["order"], 200, 10).await;
    driver.stop().await;
}

async fn a_login_to_a_hanging_broker_times_out(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "hangs");
    let proxy = Proxy::start(rabbit.node().port).await;
    proxy.freeze();
    let url = rabbit.relay_url_through(proxy.port());
    let failure = setup::start_with_config(&config(&[url]), &[]).await.err().expect("must fail");
    assert_eq!(failure.error_code(), Some("timeout"), "{failure}");
}

/// The majority is lost while the first sink is connected, and is still missing when a second sink
/// starts.
async fn a_queue_without_a_majority_holds_up_no_other(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "majority");
    rabbit.create_exchange(EXCHANGE, "direct", json!({}));
    // The queue `stuck` will lose its majority, and `well` stays healthy.
    for queue in ["stuck", "well"] {
        rabbit.create_queue(queue, QueueKind::Quorum, json!({}));
        rabbit.bind(EXCHANGE, queue, /* routing key */ queue);
    }

    let mut config = config(&[rabbit.relay_url()]);
    config.confirm_timeout = Duration::from_secs(1);
    // Events alternate between the stuck queue and the healthy one, and each queue gets a hundred
    // keys.
    let events = |numbers: Range<u64>| {
        numbers.map(|number| {
            numbered_event(["stuck", "well"][number as usize % 2], number, number % 200)
        })
    };
    let mut driver = setup::start_with_config(&config, &[]).await.expect("the sink starts");
    driver.push(events(0..200));
    driver.run_until_settled().await;

    rabbit.lose_majority("stuck");
    driver.push(events(200..400));
    // The first 200 events are acknowledged already, and half of the new ones follow.
    driver.run_until("the other queue's events", |driver| driver.acked.len() == 300).await;
    drop(driver);

    let mut driver = setup::start_with_config(&config, &[]).await.expect("the sink starts");
    driver.push(events(200..600));
    // The new driver counts from zero, and half of its 400 events go to the healthy queue.
    driver.run_until("the other queue's events", |driver| driver.acked.len() == 200).await;
    rabbit.regain_majority("stuck");
    driver.run_until_settled().await;
    assert_all_in_order(&rabbit, &["stuck", "well"], 600, 200).await;
    driver.stop().await;
}
