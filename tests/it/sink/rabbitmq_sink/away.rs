//! A broker that is away or takes nothing, while the relay parks what was meant for it.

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
    let mut relay = setup::start(rabbit.relay_url()).await;
    relay.push((0..100).map(|number| numbered("order", number, number % 100)));
    relay.run_to_end().await;
    tokio::task::block_in_place(|| broker.node().set_memory_alarm(true));
    relay.push((100..300).map(|number| numbered("order", number, number % 100)));
    relay.run_until("a block", |relay| relay.blocked(None) == Some("connection.blocked")).await;
    relay.give_back();
    relay.run_until("a reset", |relay| relay.resets == 1).await;
    relay.give_back();
    relay.run_for(Duration::from_millis(300)).await;
    assert_eq!((relay.out(), relay.resets), (0, 1), "nothing is taken, and nothing to give back");
    tokio::task::block_in_place(|| broker.node().set_memory_alarm(false));
    relay.run_to_end().await;
    assert_eq!(relay.metrics.reconnects.get(), 0);
    assert_all_in_order(&rabbit, &["order"], 300, 100).await;
    relay.stop().await;
}

async fn what_was_out_comes_back_while_the_broker_is_gone(version: RabbitVersion) {
    let mut broker = PrivateRabbit::lent(version).await;
    let rabbit = Rabbit::create_on(broker.node(), "gone");
    rabbit.create_layout(QueueKind::Quorum);
    let mut relay = setup::start(rabbit.relay_url()).await;
    relay.push((0..100).map(|number| numbered("order", number, number % 100)));
    relay.run_to_end().await;
    broker.kill();
    relay.push((100..300).map(|number| numbered("order", number, number % 100)));
    relay.run_until("a block", |relay| relay.blocked(None).is_some()).await;
    relay.give_back();
    relay.run_until("a reset", |relay| relay.resets == 1).await;
    assert_eq!(relay.out(), 0);
    broker.start_again().await;
    relay.run_to_end().await;
    assert_all_in_order(&rabbit, &["order"], 300, 100).await;
    relay.stop().await;
}

async fn a_broker_that_is_well_takes_everything_again(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "well");
    rabbit.create_layout(QueueKind::Quorum);
    let mut relay = setup::start(rabbit.relay_url()).await;
    relay.push((0..500).map(|number| numbered("order", number, number % 50)));
    relay.give_back();
    relay.push((500..1000).map(|number| numbered("order", number, number % 50)));
    relay.run_to_end().await;
    assert_all_in_order(&rabbit, &["order"], 1000, 50).await;
    relay.stop().await;
}
