//! Defines chaos actions for scheduled events, which the relays move from a schedule table to the
//! first outbox table.
//!
//! An event is first scheduled for the next day, and counts as uncommitted. It must be delivered
//! once an action gives it a due time within the walk, and must never be delivered once it is
//! cancelled.
//!
//! `Walk::scheduled` has the numbers of the scheduled events that actions may still change. Each
//! event has an event type of its own, which therefore identifies its row.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use time::OffsetDateTime;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause_ms;
use crate::ledger::{Event, Kind, Outcome};
use crate::walk::Walk;
use crate::writer::Batch;

pub const SCHEDULE_TABLE: &str = "pgoutbox.scheduled_events";

/// A failure report must name a relay, but any relay may have moved a scheduled row.
const REPORTED_RELAY: usize = 0;

impl Walk<'_> {
    /// Drops the column `note` from the schedule table, and retries after a lock timeout. `note` is
    /// a spare column of the outbox, whose type other actions change. They leave the schedule
    /// table alone, so its copy of the column would no longer match.
    pub fn prepare_schedule(&mut self) -> Result {
        while !self.execute_unless_locked(&format!("ALTER TABLE {SCHEDULE_TABLE} DROP note"))? {}
        Ok(())
    }

    /// Prepares a settle point: each event that has no due time yet becomes due in 500 ms.
    pub fn make_scheduled_events_due(&mut self) -> Result {
        for number in std::mem::take(&mut self.scheduled) {
            // Repeat the update if it runs into a lock timeout.
            while self.events[number].due.is_none() {
                self.set_due_in_ms(number, 500)?;
            }
        }
        Ok(())
    }

    /// Waits until the schedule table is empty. This detects a row that is moved twice, because the
    /// second move would violate the outbox's primary key and leave the row behind.
    pub fn await_empty_schedule(&mut self) -> Result {
        let began = Instant::now();
        let sql = format!("SELECT event_type, error FROM {SCHEDULE_TABLE}");
        while let [row, ..] = &*self.sql.rows(&sql)? {
            if began.elapsed() > self.options.timeout {
                return Err(format!("stuck: a scheduled row remains: {row:?}").into());
            }
            pause_ms(100);
        }
        Ok(())
    }

    /// Returns the numbers of the events that no relay has moved to the outbox yet.
    pub fn still_scheduled(&self) -> Result<BTreeSet<usize>> {
        let rows = self.sql.rows(&format!("SELECT event_type FROM {SCHEDULE_TABLE}"))?;
        Ok(rows.iter().filter_map(|row| Event::number_from_event_type(&row[0])).collect())
    }

    /// Tries to make an event due after a delay. From the first success, the relays must deliver
    /// it.
    fn set_due_in_ms(&mut self, number: usize, milliseconds: u64) -> Result {
        let due = OffsetDateTime::now_utc() + Duration::from_millis(milliseconds);
        let update =
            format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = now() + '{milliseconds} ms'");
        if !self.change_scheduled(number, &update)? {
            return Ok(());
        }

        let previous_due = self.events[number].due.replace(due);
        if previous_due.is_none() {
            // The event now counts as committed, which gives every relay the obligation to deliver
            // it.
            self.record_commit(&[number]);
        }
        Ok(())
    }

    /// Runs an UPDATE or DELETE on the event's row in the schedule table, and returns whether it
    /// affected that row. Fails if the row has left before its time.
    fn change_scheduled(&mut self, number: usize, statement: &str) -> Result<bool> {
        let event_type = self.events[number].event_type();
        let sql = format!("{statement} WHERE event_type = '{event_type}' RETURNING 1");
        let is_changed = match self.sql.rows(&sql) {
            // A relay locks the row while it moves it, which can take longer than the lock timeout
            // of the walk's SQL session.
            Err(error) if error.to_string().contains(crate::postgres::LOCK_TIMEOUT) => {
                return Ok(false);
            }
            rows => !rows?.is_empty(),
        };

        let entry = format!("{statement}: {is_changed} {}", self.step_and_time());
        self.events[number].history.push(entry);
        let is_not_due_yet =
            self.events[number].due.is_none_or(|due| OffsetDateTime::now_utc() < due);
        if !is_changed && is_not_due_yet {
            self.fail_if_any(
                "early: a row left the schedule before its time",
                &[(REPORTED_RELAY, number)],
            )?;
        }
        Ok(is_changed)
    }
}

/// Schedules six events, and makes three of them due within 3 s.
pub fn schedule(walk: &mut Walk, _: usize) -> Result<bool> {
    let first_table = Some(0);
    let mut batch = Batch::default();
    for _ in 0..6 {
        walk.append(&mut batch, first_table, Kind::Scheduled);
    }
    // The batch is empty if a fault has made the table unavailable. `run_as_application` returns
    // false after a lock timeout.
    if batch.events.is_empty() || !walk.run_as_application(&batch.sql)? {
        return Ok(false);
    }

    walk.scheduled.extend(&batch.events);
    for &number in batch.events.iter().take(3) {
        let delay = walk.rng.random_range(0..3000);
        walk.set_due_in_ms(number, delay)?;
    }
    Ok(true)
}

/// Gives a random scheduled event a new due time within 3 s.
pub fn reschedule(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(number) = walk.pick(&walk.scheduled.clone()) else { return Ok(false) };
    let delay = walk.rng.random_range(0..3000);
    walk.set_due_in_ms(number, delay)?;
    Ok(true)
}

/// Makes an event due, and then tries to delete it before a relay moves it.
pub fn cancel(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(number) = walk.pick(&walk.scheduled.clone()) else { return Ok(false) };
    walk.set_due_in_ms(number, 0)?;
    pause_ms(walk.rng.random_range(0..200));
    let is_cancelled = walk.change_scheduled(number, &format!("DELETE FROM {SCHEDULE_TABLE}"))?;
    walk.totals.add("cancellations", if is_cancelled { "in time" } else { "too late" }, 1);

    if is_cancelled {
        if walk.events[number].obligations.values().any(|it| !it.delivered_to_sinks.is_empty()) {
            walk.fail_if_any(
                "phantom: a delivered event could be cancelled",
                &[(REPORTED_RELAY, number)],
            )?;
        }
        walk.scheduled.retain(|it| *it != number);
        // From now on, the checks treat the event like one that was rolled back, which no relay may
        // deliver.
        walk.events[number].outcome = Outcome::Uncommitted;
        walk.events[number].obligations.clear();
    }
    Ok(true)
}
