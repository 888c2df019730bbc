//! Histories in which the relay delivers many parked events after their destination has recovered.

use crate::actions::Action::{
    self, Allow, Commit, Deny, ExpectInFlight, ExpectSteadyCatchUp, ExpectStored, Insert,
    LoseStandby, Run, RunSink, RunSource, RunStore, Wait,
};
use crate::actions::Broker::{Kafka, RabbitMq};
use crate::actions::Kind::Valid;
use crate::actions::{History, Key, Setting};
use crate::checks::Check;
use crate::regressions::replay;
use crate::world;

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

/// With the simulation's small window, a destination has room for 1,000 loaded events, and the second key could take most of it.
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
    actions.extend([ExpectInFlight(RabbitMq, 3), ExpectSteadyCatchUp]);
    replay(&[], &actions);
}

#[test]
fn loaded_events_that_exceed_the_window_do_not_pause_live_events() {
    let mut actions = vec![Deny(EXCHANGE)];
    actions.extend(park_transaction(0).repeat(10));
    actions.extend([Allow(EXCHANGE), Wait(60_000)]);
    for _ in 0..10 {
        actions.extend([RunStore, RunSink(RabbitMq)]);
    }

    actions.extend([Insert(1, 0, Valid), RunSource, ExpectInFlight(Kafka, 1)]);
    replay(&[], &actions);
}

/// Parks `transactions` of two keys, and begins their catch-up with 300 further events of the second key in the WAL.
fn begin_catch_up_before_a_backlog(transactions: usize) -> Vec<Action> {
    let mut actions = vec![Deny(EXCHANGE)];
    actions.extend(park_transaction(0));
    actions.extend(park_transaction(1).repeat(transactions - 1));
    actions.extend([Allow(EXCHANGE), Wait(60_000)]);
    actions.extend([RunStore, RunSink(RabbitMq)].repeat(10));

    actions.extend([Insert(1, EXCHANGE, Valid), Commit].repeat(300));
    actions.extend([RunSource, Wait(250), RunStore, RunStore].repeat(20));
    actions
}

#[test]
fn a_catch_up_fills_the_store_only_to_half() {
    let mut actions = begin_catch_up_before_a_backlog(30);
    actions.push(ExpectStored(1000));
    replay(&[Setting::MediumStore], &actions);
}

#[test]
fn a_catch_up_shrinks_a_store_that_is_over_half_full() {
    let mut actions = begin_catch_up_before_a_backlog(35);
    // After the first retry, 17 delivered rows are removed together, and half of them are replaced.
    actions.push(ExpectStored(35 * TRANSACTION_EVENTS - 17 / 2));
    replay(&[Setting::MediumStore], &actions);
}

/// Parks one event, and then commits a backlog that is many windows long. The event's removal follows that backlog in the WAL.
fn one_parked_event_before_a_backlog() -> Vec<Action> {
    let mut actions = vec![Deny(EXCHANGE), Insert(0, EXCHANGE, Valid), Insert(0, 0, Valid)];
    actions.extend([Run, Wait(11_000), Run, Run]);
    for _ in 0..200 {
        actions.extend([Insert(1, EXCHANGE + 1, Valid), Commit]);
    }
    actions.extend([Allow(EXCHANGE), Wait(60_000)]);
    actions
}

#[test]
fn the_position_advances_through_a_backlog_behind_parked_events() {
    let mut actions = one_parked_event_before_a_backlog();
    actions.push(ExpectSteadyCatchUp);
    replay(&[], &actions);
    replay(&[Setting::Receipts], &actions);
}

#[test]
fn without_the_standby_the_position_waits_until_the_stream_has_passed_the_removal() {
    let mut actions = one_parked_event_before_a_backlog();
    actions.extend([LoseStandby, ExpectSteadyCatchUp]);
    let violation = world::run(&History { settings: Vec::new(), actions }).err().unwrap();
    assert_eq!(violation.check, Check::Standstill, "{violation}");
}
