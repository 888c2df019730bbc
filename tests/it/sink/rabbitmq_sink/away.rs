//! Tests how the RabbitMQ sink returns its events in flight, which the relay requests so that it can park them during
//! an outage. A `SinkDriver` takes the relay's place, and the sink reports the return to it as a *reset*.
//!
//! An event's ordering key is its number modulo the number of keys. The destination `None` means the whole sink.

use std::time::Duration;

use super::confirms::numbered;
use super::faults::assert_all_in_order;
use super::setup;
use crate::support::{PrivateRabbit, QueueKind, Rabbit, RabbitVersion};

on_rabbitmq!(
    what_is_out_comes_back_while_the_broker_blocks_the_connection,
    what_was_out_comes_back_while_the_broker_is_gone,
    a_broker_that_is_well_takes_everything_again,
);

async fn what_is_out_comes_back_while_the_broker_blocks_the_connection(version: RabbitVersion) {
    let broker = PrivateRabbit::lent(version).await;
    let rabbit = Rabbit::create_on(broker.node(), "blocked");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..100).map(|number| numbered("order", number, number % 100)));
    driver.run_to_end().await;

    tokio::task::block_in_place(|| broker.node().set_memory_alarm(true));
    driver.push((100..300).map(|number| numbered("order", number, number % 100)));
    driver.run_until("a block", |driver| driver.blocked(None) == Some("connection.blocked")).await;
    driver.give_back();
    driver.run_until("a reset", |driver| driver.resets == 1).await;

    // The blocked sink accepts no events, so a second request causes no reset.
    driver.give_back();
    driver.run_for(Duration::from_millis(300)).await;
    assert_eq!((driver.out(), driver.resets), (0, 1), "nothing is taken, and nothing to give back");

    tokio::task::block_in_place(|| broker.node().set_memory_alarm(false));
    driver.run_to_end().await;
    assert_eq!(driver.metrics.reconnects.get(), 0);
    assert_all_in_order(&rabbit, &["order"], 300, 100).await;
    driver.stop().await;
}

async fn what_was_out_comes_back_while_the_broker_is_gone(version: RabbitVersion) {
    let mut broker = PrivateRabbit::lent(version).await;
    let rabbit = Rabbit::create_on(broker.node(), "gone");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..100).map(|number| numbered("order", number, number % 100)));
    driver.run_to_end().await;

    broker.kill();
    driver.push((100..300).map(|number| numbered("order", number, number % 100)));
    driver.run_until("a block", |driver| driver.blocked(None).is_some()).await;
    driver.give_back();
    driver.run_until("a reset", |driver| driver.resets == 1).await;
    assert_eq!(driver.out(), 0);

    broker.start_again().await;
    driver.run_to_end().await;
    assert_all_in_order(&rabbit, &["order"], 300, 100).await;
    driver.stop().await;
}

async fn a_broker_that_is_well_takes_everything_again(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "well");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..500).map(|number| numbered("order", number, number % 50)));
    driver.give_back();
    driver.push((500..1000).map(|number| numbered("order", number, number % 50)));
    driver.run_to_end().await;
    assert_all_in_order(&rabbit, &["order"], 1000, 50).await;
    driver.stop().await;
}
