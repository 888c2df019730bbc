//! Scheduled events of the first table. An event is owed once it has a near `deliver_at`, and forbidden once it is cancelled.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::Rng;
use time::OffsetDateTime;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause;
use crate::ledger::{Event, Kind, Outcome};
use crate::walk::Walk;
use crate::writer::Batch;

pub const SCHEDULE: &str = "pgoutbox.scheduled_events";

impl Walk<'_> {
    pub fn has_schedule(&self) -> bool {
        self.options.old_binary.is_none()
    }

    /// `alter_table` changes the type of `note` in the outbox alone.
    pub fn prepare_schedule(&mut self) -> Result {
        while self.has_schedule() && !self.alter(&format!("ALTER TABLE {SCHEDULE} DROP note"))? {}
        Ok(())
    }

    /// Makes every pending event due, for a settle point.
    pub fn release_scheduled(&mut self) -> Result {
        for number in std::mem::take(&mut self.scheduled) {
            while self.events[number].due.is_none() {
                self.set_due(number, 500)?;
            }
        }
        Ok(())
    }

    /// A second move of a row would violate the outbox's primary key, and leave the row here.
    pub fn await_empty_schedule(&mut self) -> Result {
        let began = Instant::now();
        let sql = format!("SELECT event_type, error FROM {SCHEDULE}");
        while self.has_schedule()
            && let [row, ..] = &*self.sql.rows(&sql)?
        {
            if began.elapsed() > self.options.timeout {
                return Err(format!("stuck: a scheduled row remains: {row:?}").into());
            }
            pause(100);
        }
        Ok(())
    }

    /// The numbers of the events that no relay has moved to the outbox yet.
    pub fn still_scheduled(&self) -> Result<BTreeSet<usize>> {
        if !self.has_schedule() {
            return Ok(BTreeSet::new());
        }
        let rows = self.sql.rows(&format!("SELECT event_type FROM {SCHEDULE}"))?;
        Ok(rows.iter().filter_map(|row| Event::number_in(&row[0])).collect())
    }

    fn set_due(&mut self, number: usize, milliseconds: u64) -> Result {
        let due = OffsetDateTime::now_utc() + Duration::from_millis(milliseconds);
        if self.change_scheduled(
            number,
            &format!("UPDATE {SCHEDULE} SET deliver_at = now() + '{milliseconds} ms'"),
        )? && self.events[number].due.replace(due).is_none()
        {
            self.record_commit(&[number]);
        }
        Ok(())
    }

    /// Returns whether the statement affected the event's row.
    fn change_scheduled(&mut self, number: usize, statement: &str) -> Result<bool> {
        let sql =
            format!("{statement} WHERE aggregate_id = '{}' RETURNING 1", self.events[number].key);
        let is_changed = match self.sql.rows(&sql) {
            // The harness's lock timeout is shorter than a move may take.
            Err(error) if error.to_string().contains(crate::postgres::LOCK_TIMEOUT) => {
                return Ok(false);
            }
            rows => !rows?.is_empty(),
        };
        let entry = format!("{statement}: {is_changed} {}", self.now());
        self.events[number].history.push(entry);
        if !is_changed && self.events[number].due.is_none_or(|due| OffsetDateTime::now_utc() < due)
        {
            self.reject("early: a row left the schedule before its time", &[(0, number)])?;
        }
        Ok(is_changed)
    }
}

pub fn schedule(walk: &mut Walk, _: usize) -> Result<bool> {
    let mut batch = Batch::default();
    for _ in 0..if walk.has_schedule() { 6 } else { 0 } {
        walk.append(&mut batch, Some(0), Kind::Scheduled);
    }
    if batch.events.is_empty() || !walk.run_as_application(&batch.sql)? {
        return Ok(false);
    }
    walk.scheduled.extend(&batch.events);
    for &number in batch.events.iter().take(3) {
        let delay = walk.rng.random_range(0..3000);
        walk.set_due(number, delay)?;
    }
    Ok(true)
}

pub fn reschedule(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(number) = walk.pick(&walk.scheduled.clone()) else { return Ok(false) };
    let delay = walk.rng.random_range(0..3000);
    walk.set_due(number, delay).map(|()| true)
}

/// Makes an event due, and races with its move.
pub fn cancel(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(number) = walk.pick(&walk.scheduled.clone()) else { return Ok(false) };
    walk.set_due(number, 0)?;
    pause(walk.rng.random_range(0..200));
    let is_cancelled = walk.change_scheduled(number, &format!("DELETE FROM {SCHEDULE}"))?;
    walk.totals.add("cancellations", if is_cancelled { "in time" } else { "too late" }, 1);
    if is_cancelled {
        if walk.events[number].duties.values().any(|it| !it.deliveries.is_empty()) {
            walk.reject("phantom: a delivered event could be cancelled", &[(0, number)])?;
        }
        walk.scheduled.retain(|it| *it != number);
        walk.events[number].outcome = Outcome::Uncommitted;
        walk.events[number].duties.clear();
    }
    Ok(true)
}
