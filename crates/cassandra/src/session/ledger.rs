//! Holds back each change of a Cassandra session's progress until the pages before it are settled.
//!
//! The `position` of a `Progress` is the number of the first page that it does not cover. The
//! reader and the keeper also report their health here.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use pgoutbox_outbox::Position;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_relay::source::Health;

use crate::store::progress::Progress;
use crate::store::sent::SentRows;

/// The limit on queued entries. Further entries are merged into the last one.
const MAX_ENTRIES: usize = 1000;

pub(super) type SharedLedger = Arc<Mutex<Ledger>>;

#[derive(Debug)]
pub(super) struct Ledger {
    entries: VecDeque<LedgerEntry>,
    /// The number of rows that were sent to the relay, but are not in the sent log yet.
    pub(super) unrecorded_rows: usize,
    /// Whether any of those rows are late. No sweep starts meanwhile, because it would find them
    /// again.
    pub(super) has_unrecorded_late_rows: bool,
    /// The progress that was last written to Cassandra.
    pub(super) stored_progress: Progress,
    /// When the last successful renewal of the lease began.
    pub(super) lease_renewed_at: Now,
    pub(super) read_failures: FailureStreak,
    pub(super) write_failures: FailureStreak,
    /// A counter that rises while the session's task runs, for the liveness check.
    pub(super) heartbeats: u64,
    /// The number of the page that follows the newest entry.
    next_page: u64,
}

/// The state to store once the pages numbered below `progress.position` are settled.
#[derive(Debug)]
pub(super) struct LedgerEntry {
    pub(super) progress: Progress,
    /// The rows to add to the sent log.
    pub(super) sent: SentRows,
    pub(super) has_late_rows: bool,
}

/// Counts the consecutive failures of reads or of writes. A single failure is not worth reporting.
#[derive(Debug, Default)]
pub(super) struct FailureStreak {
    count: u32,
    last: Option<Failure>,
}

impl Ledger {
    pub(super) fn new_shared(stored: &Progress) -> SharedLedger {
        Arc::new(Mutex::new(Self {
            entries: VecDeque::new(),
            unrecorded_rows: 0,
            has_unrecorded_late_rows: false,
            stored_progress: stored.clone(),
            lease_renewed_at: Now::read(),
            read_failures: FailureStreak::default(),
            write_failures: FailureStreak::default(),
            heartbeats: 0,
            next_page: stored.position,
        }))
    }

    /// Queues an entry. It is merged into the last one if both wait for the same page, or if the
    /// queue is full.
    pub(super) fn push(&mut self, entry: LedgerEntry) {
        self.unrecorded_rows += entry.sent.count();
        if entry.has_late_rows {
            self.has_unrecorded_late_rows = true;
        }
        self.next_page = entry.progress.position;

        let is_full = self.entries.len() >= MAX_ENTRIES;
        match self.entries.back_mut() {
            Some(last) if is_full || last.progress.position == self.next_page => last.merge(entry),
            _ => self.entries.push_back(entry),
        }
    }

    /// Removes the entries up to the `confirmed` position, and merges them into `settled`.
    pub(super) fn take_settled(&mut self, confirmed: Position, settled: &mut LedgerEntry) {
        let is_settled =
            |entry: &&LedgerEntry| Position::new(entry.progress.position, 0) <= confirmed;
        let count = self.entries.iter().take_while(is_settled).count();
        for entry in self.entries.drain(..count) {
            settled.merge(entry);
        }
    }

    pub(super) fn health(&self) -> Health {
        // A write failure takes precedence. Reading pauses while the lease cannot be renewed, so
        // the last read failure may be outdated.
        let stall = self.write_failures.recurring().or(self.read_failures.recurring()).cloned();
        Health {
            // Cassandra has no log position to report, so the start of the next page stands for the
            // end of the stream.
            server_position: Position::new(self.next_page, 0),
            stall,
            reader_iterations: self.heartbeats,
            ..Health::default()
        }
    }
}

impl LedgerEntry {
    fn merge(&mut self, later: Self) {
        self.progress = later.progress;
        self.sent.append(later.sent);
        if later.has_late_rows {
            self.has_late_rows = true;
        }
    }
}

impl FailureStreak {
    /// Records an attempt's failure, or `None` for a success. Logs when failures begin to recur,
    /// and when they stop.
    pub(super) fn record_attempt(&mut self, failure: Option<Failure>) {
        let was_recurring = self.recurring().is_some();
        self.count = if failure.is_some() { self.count.saturating_add(1) } else { 0 };
        self.last = failure;
        match (was_recurring, self.recurring()) {
            (false, Some(failure)) => {
                warn!(%failure, fix = failure.known_fix(), "waiting for Cassandra");
            }
            (true, None) => info!("Cassandra answers again"),
            _ => {}
        }
    }

    /// Returns the latest failure if at least two attempts in a row have failed.
    fn recurring(&self) -> Option<&Failure> {
        if self.count > 1 { self.last.as_ref() } else { None }
    }
}
