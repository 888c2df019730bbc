//! When to take a snapshot, and when it proves that its rows are published.

use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use super::Check;
use crate::postgres::store::OwnTransactions;
use crate::postgres::table::Progress;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};

/// The least time between two snapshots.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two reads of the tables' statistics.
const STATISTICS_INTERVAL: Duration = Duration::from_secs(5);
/// A relay without events advances after this many transactions in any case.
const MAX_XID_AGE: u64 = 100_000;

/// A snapshot, and a later end of the WAL. Once the stream is settled up to there, every row that the snapshot sees is
/// published, in each table whose fingerprint has not changed.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct WalSnapshot {
    pub progress: Progress,
    pub wal_end: Lsn,
    /// The server's time. A pending snapshot keeps it only if it covers new events.
    pub at: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// The session takes no snapshot but the one that it started with.
    is_drain: bool,
    /// The snapshot that waits for the stream, or for its write.
    pending: Option<WalSnapshot>,
    taken_at: Option<Instant>,
    /// Transactions with events as of the last snapshot.
    transactions: u64,
    /// Until the horizon gets here, rows without an `xid` may count as unpublished.
    wanted_horizon: u64,
    statistics: Option<(i64, Instant)>,
    /// Rows were written since a snapshot was last considered. Filtered rows and updates produce no event, but stay
    /// unpublished until the snapshot advances.
    has_writes: bool,
    /// The catalog is read after the snapshot, so only the next snapshot is sure to see a rewrite that it shows.
    has_later_writes: bool,
}

impl Checkpoints {
    pub(super) fn new(drain: Option<WalSnapshot>) -> Self {
        Self { is_drain: drain.is_some(), pending: drain, ..Self::default() }
    }

    pub(super) fn is_busy(&self, transactions: u64) -> bool {
        self.pending.is_some() || transactions != self.transactions
    }

    pub(super) fn is_drained(&self) -> bool {
        self.is_drain && self.pending.is_none()
    }

    pub(super) fn wants_statistics(&self, now: Instant) -> bool {
        self.statistics.is_none_or(|(_, at)| now >= at + STATISTICS_INTERVAL)
    }

    pub(super) fn count_writes(&mut self, now: Instant, writes: i64) {
        let before = self.statistics.replace((writes, now));
        self.has_writes |= before.is_none_or(|(before, _)| before != writes);
    }

    pub(super) fn note_writes(&mut self) {
        self.has_writes = true;
        self.has_later_writes = true;
    }

    /// The latest snapshot whose rows are settled. The check's own becomes the pending one if it would publish more rows,
    /// unless an earlier one still waits: under load, a snapshot that is always replaced would never be reached.
    pub(super) fn proof(
        &mut self,
        now: Instant,
        check: &Check,
        is_final: bool,
        stored: &Progress,
        own: &OwnTransactions,
    ) -> Option<WalSnapshot> {
        let is_settled = |snapshot: &WalSnapshot| Some(snapshot.wal_end) <= check.settled;
        let proof = self.pending.clone().filter(is_settled);
        let is_due = is_final || self.taken_at.is_none_or(|at| now >= at + SNAPSHOT_INTERVAL);
        let is_waiting = self.pending.is_some() && proof.is_none();
        let has_events = check.transactions != self.transactions;
        if self.is_drain || is_waiting || !is_due || !self.is_useful(check, has_events, stored, own)
        {
            return proof;
        }
        self.transactions = check.transactions;
        self.taken_at = Some(now);
        // The new snapshot may replace the proof at once, and must then report its events.
        let earlier = proof.as_ref().and_then(|it| it.at.clone());
        let earlier = earlier.filter(|_| !sabotage::active(Fault::DropEventTime));
        let at = check.snapshot.at.clone().filter(|_| has_events).or(earlier);
        self.pending = Some(WalSnapshot { at, ..check.snapshot.clone() });
        self.pending.clone().filter(is_settled).or(proof)
    }

    /// Forgets the pending snapshot if it is stored, or if a coverage gap has made it useless.
    pub(super) fn release(&mut self, settled: Option<Lsn>) {
        self.pending.take_if(|it| settled.is_none_or(|settled| it.wal_end <= settled));
    }

    /// Whether storing the check's snapshot would publish more rows.
    fn is_useful(
        &mut self,
        check: &Check,
        has_events: bool,
        stored: &Progress,
        own: &OwnTransactions,
    ) -> bool {
        let has_writes =
            std::mem::replace(&mut self.has_writes, std::mem::take(&mut self.has_later_writes));
        let last = self.pending.as_ref().map_or(stored, |it| &it.progress);
        let Progress { snapshot, horizon, .. } = &check.snapshot.progress;
        if has_events || has_writes && own.sees_activity(&last.snapshot, snapshot) {
            self.wanted_horizon = snapshot.xmax;
            return true;
        }
        last.horizon < self.wanted_horizon.min(*horizon)
            || last.snapshot.xmax + MAX_XID_AGE < snapshot.xmax
    }
}
