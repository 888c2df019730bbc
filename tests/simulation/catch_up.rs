//! Histories in which the relay delivers many parked events after their destination has recovered.

use crate::actions::Action::{
    self, Allow, Deny, ExpectInFlight, Insert, Run, RunSink, RunStore, Wait,
};
use crate::actions::Broker::RabbitMq;
use crate::actions::Key;
use crate::actions::Kind::Valid;
use crate::regressions::replay;

/// A RabbitMQ exchange, for which each key has one event in flight at a time.
const EXCHANGE: usize = 2;
/// The events of one transaction. They fit into the simulation's window.
const TRANSACTION_EVENTS: usize = 30;

/// Commits events of one key for the denied exchange, and waits until they are parked.
fn park_transaction(key: Key) -> Vec<Action> {
    let mut actions = vec![Insert(key, EXCHANGE, Valid); TRANSACTION_EVENTS];
    // An event for a healthy topic shows that this is no total outage, in which nothing is parked.
    actions.extend([Insert(key, 0, Valid), Run, Wait(11_000), Run, Run]);
    actions
}

/// The relay loads at most 1,000 parked events at a time, and the second key could take them all.
#[test]
fn a_key_with_many_parked_events_does_not_keep_the_others_waiting() {
    let mut actions = vec![Deny(EXCHANGE)];
    actions.extend(park_transaction(0));
    actions.extend(park_transaction(1).repeat(20));
    actions.extend(park_transaction(2));

    actions.extend([Allow(EXCHANGE), Wait(60_000)]);
    for _ in 0..10 {
        actions.extend([RunStore, RunSink(RabbitMq)]);
    }
    actions.push(ExpectInFlight(RabbitMq, 3));
    replay(&[], &actions);
}
