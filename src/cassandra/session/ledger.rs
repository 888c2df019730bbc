//! Holds each change of the progress back until the pages before it are settled.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::cassandra::store::progress::Progress;
use crate::cassandra::store::sent::SentRows;
use crate::outbox::Position;
use crate::primitives::failure::Failure;
use crate::relay::source::Health;

/// Further entries are merged into the last one.
const ENTRIES: usize = 1000;

pub(super) type SharedLedger = Arc<Mutex<Ledger>>;

#[derive(Debug)]
pub(super) struct Ledger {
    entries: VecDeque<Entry>,
    /// Rows that were dispatched but are not recorded as sent, and whether a late one is among them.
    pub(super) unrecorded: usize,
    pub(super) has_late: bool,
    pub(super) stored: Progress,
    /// When the last successful renewal of the lease began.
    pub(super) renewed_at: Instant,
    pub(super) reads: Failures,
    pub(super) writes: Failures,
    pub(super) turns: u64,
    position: u64,
}

/// What holds once the pages below `progress.position` are settled.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) progress: Progress,
    pub(super) sent: SentRows,
    pub(super) has_late: bool,
}

/// Consecutive failures of one activity. A single one is not worth reporting.
#[derive(Debug, Default)]
pub(super) struct Failures {
    count: u32,
    last: Option<Failure>,
}

impl Ledger {
    pub(super) fn shared(stored: &Progress) -> SharedLedger {
        Arc::new(Mutex::new(Self {
            entries: VecDeque::new(),
            unrecorded: 0,
            has_late: false,
            stored: stored.clone(),
            renewed_at: Instant::now(),
            reads: Failures::default(),
            writes: Failures::default(),
            turns: 0,
            position: stored.position,
        }))
    }

    pub(super) fn push(&mut self, entry: Entry) {
        self.unrecorded += entry.sent.count();
        self.has_late |= entry.has_late;
        self.position = entry.progress.position;
        let is_full = self.entries.len() >= ENTRIES;
        match self
            .entries
            .back_mut()
            .filter(|last| is_full || last.progress.position == self.position)
        {
            Some(last) => last.absorb(entry),
            None => self.entries.push_back(entry),
        }
    }

    /// Moves the settled entries to `into`.
    pub(super) fn take_settled(&mut self, confirmed: Position, into: &mut Entry) {
        let is_settled = |entry: &&Entry| Position::new(entry.progress.position, 0) <= confirmed;
        let count = self.entries.iter().take_while(is_settled).count();
        self.entries.drain(..count).for_each(|entry| into.absorb(entry));
    }

    pub(super) fn health(&self) -> Health {
        // Reads pause while the lease cannot be renewed, so their last failure may be stale.
        let stall = self.writes.recurring().or(self.reads.recurring()).cloned();
        Health {
            heard: Position::new(self.position, 0),
            stall,
            turns: self.turns,
            ..Health::default()
        }
    }
}

impl Entry {
    fn absorb(&mut self, later: Self) {
        self.progress = later.progress;
        self.sent.append(later.sent);
        self.has_late |= later.has_late;
    }
}

impl Failures {
    pub(super) fn note(&mut self, failure: Option<Failure>) {
        let was_recurring = self.recurring().is_some();
        self.count = failure.as_ref().map_or(0, |_| self.count.saturating_add(1));
        self.last = failure;
        match (was_recurring, self.recurring()) {
            (false, Some(failure)) => {
                warn!(%failure, fix = failure.known_fix(), "waiting for Cassandra");
            }
            (true, None) => info!("Cassandra answers again"),
            _ => {}
        }
    }

    fn recurring(&self) -> Option<&Failure> {
        self.last.as_ref().filter(|_| self.count > 1)
    }
}
