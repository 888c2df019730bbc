//! What goes to each destination of a sink: its rate, its delays, and what last went wrong there.
//!
//! Counted only while somebody looks at the page, and for a bounded number of destinations.

use std::time::Duration;

use tokio::time::Instant;

use super::journal::{Happening, Journal, SeenOutcome, Tone, Traffic};
use crate::primitives::failure::Failure;
use crate::primitives::metrics::Delays;
use crate::primitives::timestamp::Timestamp;
use crate::routing::{Destination, RoutedEvent};

/// Destinations with a row of their own; the others are only in the sum.
const LISTED: usize = 20;

/// Rates and delays are those of one to two of these.
const SPAN: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Board {
    journal: Journal,
    is_watched: bool,
    all: BoardRow,
    rows: Vec<(Destination, BoardRow)>,
    /// Since when the counts of this span and of the last one have been kept.
    began: [Instant; 2],
}

#[derive(Debug, Default)]
struct BoardRow {
    /// Of this span and of the last one.
    delays: [Delays; 2],
    last_error: Option<Happening>,
    waiting: u64,
    oldest: Option<i64>,
}

impl Board {
    pub fn new(journal: Journal, now: Instant) -> Self {
        let all = BoardRow::default();
        let rows = Vec::new();
        Self { journal, is_watched: false, all, rows, began: [now; 2] }
    }

    pub fn acknowledged(&mut self, event: &RoutedEvent, delay: f64) {
        if self.journal.wants(SeenOutcome::Acknowledged) {
            let destination = event.destination.name();
            self.journal.see(&event.event, &destination, SeenOutcome::Acknowledged, "");
        }
        if self.is_watched {
            self.all.delays[0].add(delay);
            if let Some(row) = self.row(&event.destination) {
                row.delays[0].add(delay);
            }
        }
    }

    pub fn failed(&mut self, destination: &Destination, failure: &Failure) {
        let error = Happening::now(Tone::Warning, failure.to_string());
        if let Some(row) = self.row(destination) {
            row.last_error = Some(error.clone());
        }
        self.all.last_error = Some(error);
    }

    fn row(&mut self, destination: &Destination) -> Option<&mut BoardRow> {
        let known = self.rows.iter().position(|(it, _)| it == destination);
        let index = known.unwrap_or(self.rows.len());
        if known.is_none() && index < LISTED {
            self.rows.push((destination.clone(), BoardRow::default()));
        }
        self.rows.get_mut(index).map(|(_, row)| row)
    }

    /// The sink's rows, its sum first; `unsettled` are its events that are not acknowledged.
    pub fn traffic<'a>(
        &mut self,
        sink: &str,
        unsettled: impl Iterator<Item = &'a RoutedEvent>,
        now: Instant,
    ) -> Vec<Traffic> {
        let is_new = !std::mem::replace(&mut self.is_watched, true);
        if is_new {
            self.began = [now; 2];
        }
        if is_new || now - self.began[0] >= SPAN {
            self.turn(is_new, now);
        }
        self.count(unsettled);
        let seconds = (now - self.began[1]).as_secs_f64();
        let line = |destination, row: &BoardRow| {
            let [current, last] = row.delays.clone();
            let delays = current.with(&last);
            Traffic {
                sink: sink.to_owned(),
                destination,
                rate: delays.count() as f64 / seconds.max(0.25),
                waiting: row.waiting,
                oldest: row.oldest.map(Timestamp::from_micros),
                p99: delays.quantile(0.99),
                last_error: row.last_error.clone(),
            }
        };
        let rows = self.rows.iter().map(|(name, row)| line(Some(name.name().into_owned()), row));
        std::iter::once(line(None, &self.all)).chain(rows).collect()
    }

    /// Nobody looks any more.
    pub fn rest(&mut self) {
        self.is_watched = false;
    }

    /// Begins the next span; afresh if nothing was counted before.
    fn turn(&mut self, is_new: bool, now: Instant) {
        self.began = [now, self.began[0]];
        for row in self.rows.iter_mut().map(|(_, row)| row).chain([&mut self.all]) {
            let [current, _] = std::mem::take(&mut row.delays);
            row.delays[1] = if is_new { Delays::default() } else { current };
        }
    }

    fn count<'a>(&mut self, unsettled: impl Iterator<Item = &'a RoutedEvent>) {
        for row in self.rows.iter_mut().map(|(_, row)| row).chain([&mut self.all]) {
            row.waiting = 0;
            row.oldest = None;
        }
        for event in unsettled {
            let committed = event.transaction.commit_time_micros;
            self.all.add(committed);
            if let Some(row) = self.row(&event.destination) {
                row.add(committed);
            }
        }
    }
}

impl BoardRow {
    /// One more event that waits, and when it was committed.
    fn add(&mut self, committed: i64) {
        self.waiting += 1;
        self.oldest = Some(self.oldest.map_or(committed, |oldest| oldest.min(committed)));
    }
}
