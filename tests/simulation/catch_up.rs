//! Tests the *catch-up*, in which the relay delivers many parked events after their destination has
//! recovered.
//!
//! Rejected events are parked within 11 s, and retried within 60 s. Ten rounds of `RunStore` and
//! `RunSink` begin a catch-up: the store loads parked events, and the sink acknowledges the first
//! few. `ExpectSteadyCatchUp` delivers everything, and checks that each key and the confirmed
//! position keep advancing.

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
/// The number of events in one transaction. They fit into the simulation's window, which holds 64
/// events.
const TRANSACTION_EVENTS: usize = 30;

/// Commits events of one key for the denied exchange, and waits until they are parked.
fn park_transaction(key: Key) -> Vec<Action> {
    let mut actions = vec![Insert(key, EXCHANGE, Valid); TRANSACTION_EVENTS];
    // An event for a healthy topic shows that this is no total outage, in which nothing is parked.
    actions.extend([Insert(key, 0, Valid), Run, Wait(11_000), Run, Run]);
    actions
}

/// In this configuration, the relay reads up to 1,000 parked events per destination back into
/// memory. Key 1 has 600 (20 transactions), and must not take so much of that room that keys 0 and
/// 2 have to wait.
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
    // Each of the three keys has an event in flight.
    actions.extend([ExpectInFlight(RabbitMq, 3), ExpectSteadyCatchUp]);
    replay(&[], &actions);
}

#[test]
fn loaded_events_that_exceed_the_window_do_not_pause_live_events() {
    // The catch-up has 300 parked events to load into memory, far more than the window's 64. A new
    // event for Kafka must still be sent.
    let mut actions = vec![Deny(EXCHANGE)];
    actions.extend(park_transaction(0).repeat(10));
    actions.extend([Allow(EXCHANGE), Wait(60_000)]);
    for _ in 0..10 {
        actions.extend([RunStore, RunSink(RabbitMq)]);
    }

    actions.extend([Insert(1, 0, Valid), RunSource, ExpectInFlight(Kafka, 1)]);
    replay(&[], &actions);
}

/// Parks this many transactions of two keys, and begins their catch-up. Then 300 new events of the
/// second key arrive, which can only be parked behind the others.
fn begin_catch_up_before_a_backlog(transactions: usize) -> Vec<Action> {
    let mut actions = vec![Deny(EXCHANGE)];
    actions.extend(park_transaction(0));
    actions.extend(park_transaction(1).repeat(transactions - 1));
    actions.extend([Allow(EXCHANGE), Wait(60_000)]);
    actions.extend([RunStore, RunSink(RabbitMq)].repeat(10));

    actions.extend([Insert(1, EXCHANGE, Valid), Commit].repeat(300));
    // Let the relay read and park as many of the new events as it will. The sink does not run, so
    // nothing more is acknowledged.
    actions.extend([RunSource, Wait(250), RunStore, RunStore].repeat(20));
    actions
}

#[test]
fn a_catch_up_fills_the_store_only_to_half() {
    let mut actions = begin_catch_up_before_a_backlog(30);
    // The 30 transactions have parked 900 events. `MediumStore` has room for 2,000, and during a
    // catch-up the relay parks new events only until the store is half full.
    actions.push(ExpectStored(1000));
    replay(&[Setting::MediumStore], &actions);
}

#[test]
fn a_catch_up_shrinks_a_store_that_is_over_half_full() {
    let mut actions = begin_catch_up_before_a_backlog(35);
    // The store begins with 1,050 events, which is over half of the 2,000 that `MediumStore`
    // allows. New events may then take only half of the room that deliveries free, so the store
    // shrinks by the other half.
    let initially_parked = 35 * TRANSACTION_EVENTS;
    // This many delivered rows are removed together after the first retry. The number only reflects
    // how far the script lets the catch-up run, and is not a limit of the relay.
    let removed_rows = 17;
    actions.push(ExpectStored(initially_parked - removed_rows / 2));
    replay(&[Setting::MediumStore], &actions);
}

/// Parks one event, and then commits a backlog that is many windows long. The removal of the
/// parked row will follow that backlog in the WAL. The position can advance only once the removal
/// is known to be durable: either the store reports that, or the stream passes it.
fn one_parked_event_before_a_backlog() -> Vec<Action> {
    let mut actions = vec![Deny(EXCHANGE), Insert(0, EXCHANGE, Valid), Insert(0, 0, Valid)];
    actions.extend([Run, Wait(11_000), Run, Run]);
    // The backlog goes to the other exchange, which is healthy.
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
    // Without the database's synchronous standby, the store cannot report the removal as durable.
    // The confirmed position therefore stands still during the whole backlog, so
    // `ExpectSteadyCatchUp` must fail.
    actions.extend([LoseStandby, ExpectSteadyCatchUp]);
    let violation = world::run(&History { settings: Vec::new(), actions }).err().unwrap();
    assert_eq!(violation.check, Check::Standstill, "{violation}");
}
