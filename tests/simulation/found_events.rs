//! Tests that a new session finds the events that Kafka already has, and sends them in any doubt.
//!
//! The slot moves only at `SavePosition`, so a session reads again whatever follows the last one.
//! `ExpectRecords` lists the IDs of the events in Kafka, which count from 0.

#![allow(clippy::enum_glob_use, reason = "histories are written as the simulation prints them")]

use crate::actions::{Action, Action::*, Broker::*, Kind::*, Setting::*, TailFault};
use crate::regressions::replay;

/// Lets Kafka's client learn its partitions, read a tail, and deliver a few events one at a time.
/// Each wait outlasts the delay of batching.
#[rustfmt::skip]
const RUN_KAFKA: &[Action] = &[
    RunSink(Kafka), Wait(100), RunSink(Kafka), Wait(100), RunSink(Kafka), Wait(100),
    RunSink(Kafka), Wait(100), RunSink(Kafka), Wait(100), RunSink(Kafka), Wait(100),
];

/// Commits and reads two events of one key. They are so far apart that the tail of the second
/// starts after the first.
const COMMIT_TWO: &[Action] =
    &[Insert(0, 0, Valid), Commit, Wait(5000), Insert(0, 0, Valid), RunSource];

const RESTART: &[Action] = &[Crash, RunSource];

/// Returns a history in which a session repeats only the first of two events, because of `cause`,
/// and confirms it. The last session starts at the second event, after the actions `then`. If it
/// left that event out, the key would end on the first.
fn interrupted_repeat(cause: Action, then: Action) -> Vec<Action> {
    // The first transaction consists of three changes.
    let repeat_first = [Crash, cause, Read(3)];
    let confirm_first = [ExpectRecords(&[0, 1, 0]), ReportDurable, Answer, SavePosition, then];
    [COMMIT_TWO, RUN_KAFKA, &repeat_first, RUN_KAFKA, &confirm_first, RESTART, RUN_KAFKA].concat()
}

pub fn repeat_after_a_denied_read() -> Vec<Action> {
    interrupted_repeat(FailReads(TailFault::Denied), AllowReads)
}

/// The last session can read the second event, but not the repeat behind it.
pub fn repeat_behind_an_open_transaction() -> Vec<Action> {
    interrupted_repeat(FailReads(TailFault::Denied), FailReads(TailFault::EndsEarly))
}

/// The repeat gets the send time, which is later than the commit of the second event.
pub fn late_repeat() -> Vec<Action> {
    interrupted_repeat(ShortenRetention(true), ShortenRetention(false))
}

#[test]
fn a_key_ends_on_its_newest_event_after_an_interrupted_repeat() {
    for mut actions in
        [repeat_after_a_denied_read(), repeat_behind_an_open_transaction(), late_repeat()]
    {
        actions.push(ExpectRecords(&[0, 1, 0, 1]));
        replay(&[KafkaTails], &actions);
    }
}

#[test]
fn several_crashes_in_a_row_repeat_nothing() {
    let crashes = [RESTART, RUN_KAFKA].concat().repeat(3);
    let actions = [COMMIT_TWO, RUN_KAFKA, &crashes, &[ExpectRecords(&[0, 1])]].concat();
    replay(&[KafkaTails], &actions);
    // The drain confirms the found events, for which they need receipts.
    replay(&[KafkaTails, Receipts], &actions);
}

#[test]
fn every_fault_of_a_read_leads_to_sending_within_ten_seconds() {
    for fault in TailFault::ALL {
        let first_session = [COMMIT_TWO, RUN_KAFKA, &[FailReads(fault)]].concat();
        let second_session = [RESTART, RUN_KAFKA, &[Wait(10_000)], RUN_KAFKA].concat();
        let expected = vec![ExpectRecords(&[0, 1, 0, 1])];
        replay(&[KafkaTails], &[first_session, second_session, expected].concat());
    }
}

#[test]
fn a_slow_read_is_awaited() {
    let first_session = [COMMIT_TWO, RUN_KAFKA, &[FailReads(TailFault::Hangs)]].concat();
    let second_session = [RESTART, RUN_KAFKA, &[Wait(9000), AllowReads], RUN_KAFKA].concat();
    let expected = vec![ExpectRecords(&[0, 1]), ExpectConfirmed];
    replay(&[KafkaTails], &[first_session, second_session, expected].concat());
}

#[test]
fn a_held_key_makes_no_other_key_repeat() {
    let events: &[Action] = &[Insert(0, 0, Poison), Insert(1, 0, Valid), RunSource];
    let only_valid: &[Action] = &[ExpectRecords(&[1])];
    let actions = [events, RUN_KAFKA, only_valid, RESTART, RUN_KAFKA, only_valid].concat();
    replay(&[KafkaTails], &actions);
}

#[test]
fn found_events_do_not_end_the_slow_start() {
    let new_events = [Insert(0, 0, Valid), Insert(0, 0, Valid), RunSource, Wait(100)];
    let expected = [ExpectRecords(&[0, 1]), ExpectInFlight(Kafka, 1)];
    let actions = [COMMIT_TWO, RUN_KAFKA, RESTART, RUN_KAFKA, &new_events, &expected].concat();
    replay(&[KafkaTails], &actions);
}
