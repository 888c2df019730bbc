//! Shrunk histories that once violated a guarantee.

#![allow(clippy::enum_glob_use, reason = "histories are pasted as the simulation prints them")]

use crate::actions::{
    Action::{self, *},
    Broker::*,
    Execution::*,
    History,
    Kind::*,
    Setting::{self, *},
};
use crate::world;

#[track_caller]
fn replay(settings: &[Setting], actions: &[Action]) {
    world::run_verbose(&History { settings: settings.to_vec(), actions: actions.to_vec() })
        .unwrap();
}

#[test]
fn a_row_delivered_during_a_request_is_removed() {
    replay(
        &[Refused("halt")],
        &[
            Insert(0, 2, Unsendable),
            Insert(0, 2, Valid),
            Insert(0, 2, Valid),
            Insert(0, 2, Valid),
            RunSource,
            RunSink(RabbitMq),
            Skip(0),
            Execute(Partial),
            Answer,
            Execute(Complete),
            Answer,
            Skip(1),
        ],
    );
}

#[test]
fn a_retry_that_commits_but_reports_an_error_takes_effect() {
    replay(&[], &[Insert(0, 1, Poison), Run, Run, Skip(2), Run, Run, Retry(4), Execute(Uncertain)]);
}

#[test]
fn a_halted_event_before_a_parked_one_is_retried() {
    replay(
        &[Refused("halt")],
        &[
            Insert(3, 3, Valid),
            Deny(3),
            Run,
            Wait(3000),
            Run,
            Wait(3000),
            RunSink(RabbitMq),
            Wait(11000),
            Insert(3, 3, Valid),
            Write(RabbitMq, 3),
            RunSource,
            Refresh,
        ],
    );
}

#[test]
fn a_full_store_drains_after_a_restart_within_a_large_transaction() {
    replay(
        &[SmallWindow, SmallStore],
        &[
            Insert(2, 1, Valid),
            Insert(2, 1, Poison),
            Insert(2, 0, Valid),
            Insert(2, 0, Valid),
            Insert(2, 0, Oversized),
            Insert(2, 1, Valid),
            Insert(2, 1, Oversized),
            Insert(2, 0, Poison),
            Insert(2, 1, Valid),
            Insert(2, 1, Unsendable),
            Insert(2, 1, Valid),
            AddPartition,
        ],
    );
}
