//! Tests rows that must wait because a migration has left their columns uncertain. Such a row has
//! the kind `Migrated`. Its key is unknown, so it holds back its whole table until
//! `Reconfigure(SetFormerColumns)` releases it.

#![allow(clippy::enum_glob_use, reason = "histories are written as the simulation prints them")]

use crate::actions::{Action, Action::*, ConfigEdit::*, Kind::*, Setting::*};
use crate::regressions::replay;

/// Gives the relay the time to park its waiting events, and to retry them several times.
fn parking_and_retries() -> Vec<Action> {
    [Run, Run, Wait(60_000), Run, Run].repeat(8)
}

#[test]
fn a_held_row_parks_its_table_under_every_policy_until_a_reload() {
    let inserts = [Insert(0, 0, Migrated), Insert(0, 0, Valid), Insert(1, 2, Valid)];
    // None of these settings may discard the held row, or make it a dead letter. `AttemptLimit`
    // sets `parking.max_attempts`.
    for policy in
        [Refused("park"), Refused("drop"), DeadLetterTopic, OnUnmatched("drop"), AttemptLimit]
    {
        let mut actions = inserts.to_vec();
        actions.extend(parking_and_retries());
        // All three events are parked and confirmed. `SavePosition` moves the slot past them, so
        // after the crash only the store knows that the table is held.
        actions.extend([ExpectStored(3), ExpectConfirmed, SavePosition, Crash]);

        // The new process must park this event too, although it has another key and topic.
        actions.push(Insert(2, 1, Valid));
        actions.extend(parking_and_retries());
        actions.extend([ExpectStored(4), Reconfigure(SetFormerColumns), Insert(0, 0, Valid)]);

        actions.extend(parking_and_retries());
        actions.push(ExpectStored(0));
        replay(&[policy], &actions);
    }
}
