//! Tests how the RabbitMQ sink returns its events in flight, which the relay requests so that it
//! can park them during an outage.

use std::time::Duration;

use super::confirms::numbered_event;
use super::connection_faults::assert_all_in_order;
use super::setup;
use crate::support::{PrivateRabbit, QueueKind, Rabbit, RabbitVersion};

on_rabbitmq!(
    events_in_flight_are_returned_while_the_broker_blocks_the_connection,
    events_in_flight_are_returned_while_the_broker_is_down,
    returned_events_are_redelivered_in_order_to_a_healthy_broker,
);

async fn events_in_flight_are_returned_while_the_broker_blocks_the_connection(
    version: RabbitVersion,
) {
    let broker = PrivateRabbit::from_pool(version).await;
    let rabbit = Rabbit::create_on(broker.node(), "blocked");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..100).map(|number| numbered_event("order", number, number % 100)));
    driver.run_until_settled().await;

    tokio::task::block_in_place(|| broker.node().set_memory_alarm(true));
    driver.push((100..300).map(|number| numbered_event("order", number, number % 100)));
    driver
        .run_until("a block", |driver| driver.blocked_code(None) == Some("connection.blocked"))
        .await;
    driver.recall_in_flight();
    driver.run_until("a reset", |driver| driver.resets == 1).await;

    // The blocked sink accepts no events, so a second recall causes no reset.
    driver.recall_in_flight();
    driver.run_for(Duration::from_millis(300)).await;
    assert_eq!(
        (driver.in_flight_count(), driver.resets),
        (0, 1),
        "the blocked sink has accepted events, or has reset again"
    );

    tokio::task::block_in_place(|| broker.node().set_memory_alarm(false));
    driver.run_until_settled().await;
    assert_eq!(driver.metrics.reconnects.get(), 0, "the sink has replaced its connection");
    assert_all_in_order(&rabbit, &["order"], 300, 100).await;
    driver.stop().await;
}

async fn events_in_flight_are_returned_while_the_broker_is_down(version: RabbitVersion) {
    let mut broker = PrivateRabbit::from_pool(version).await;
    let rabbit = Rabbit::create_on(broker.node(), "gone");
    rabbit.create_layout(QueueKind::Quorum);
    rabbit.persist_quorum_queues();
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..100).map(|number| numbered_event("order", number, number % 100)));
    driver.run_until_settled().await;

    broker.kill();
    driver.push((100..300).map(|number| numbered_event("order", number, number % 100)));
    driver.run_until("a block", |driver| driver.blocked_code(None).is_some()).await;
    driver.recall_in_flight();
    driver.run_until("a reset", |driver| driver.resets == 1).await;
    assert_eq!(driver.in_flight_count(), 0);

    broker.start_again().await;
    rabbit.wait_for_quorum_leaders();
    driver.run_until_settled().await;
    assert_all_in_order(&rabbit, &["order"], 300, 100).await;
    driver.stop().await;
}

async fn returned_events_are_redelivered_in_order_to_a_healthy_broker(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "well");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..500).map(|number| numbered_event("order", number, number % 50)));
    driver.recall_in_flight();
    driver.push((500..1000).map(|number| numbered_event("order", number, number % 50)));
    driver.run_until_settled().await;
    assert_all_in_order(&rabbit, &["order"], 1000, 50).await;
    driver.stop().await;
}
