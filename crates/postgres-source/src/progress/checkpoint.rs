//! Decides which snapshots the tracker stores as the progress of a streaming session.
//!
//! A check's snapshot becomes *pending* if storing it would make more rows count as processed. It
//! may be stored once the stream is settled up to the snapshot's [`WalSnapshot::wal_end`].
//!
//! [`Progress`] defines which rows a stored snapshot and its horizon cover.

use std::time::Duration;

use pgoutbox_postgres_store::OwnTransactions;
use pgoutbox_postgres_table::Progress;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;
use serde::Deserialize;
use tokio::time::Instant;

use super::{Check, ReaderProgress, TrackerConfig};

/// The least time between two snapshots that become pending.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);
/// With fewer events than this since the last snapshot, the next one waits for the quiet pause.
const MANY_EVENTS: u64 = 50;
/// The least time between two reads of the tables' statistics.
const STATISTICS_INTERVAL: Duration = Duration::from_secs(5);
/// Even without events, a new snapshot is stored once the server has run this many transactions.
const MAX_XID_AGE: u64 = 100_000;

/// A snapshot, and the end of the WAL just after it was taken. Once the stream is settled up to
/// there, every row that the snapshot sees is processed, in each table whose publication has not
/// changed.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct WalSnapshot {
    pub progress: Progress,
    pub wal_end: Lsn,
    /// The server's time when the snapshot was taken, as text. It is discarded if the snapshot
    /// becomes pending without covering any new event, so that the stored state shows when the
    /// relay last had events.
    pub at: Option<String>,
    /// The server's time when the snapshot was taken, for comparison with stored deadlines. Unlike
    /// `at`, it is never discarded.
    pub server_time: Timestamp,
}

/// The pending snapshot, and the counters that show whether a newer snapshot is worth storing.
#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// Whether the session finishes the slot, and so stores only the snapshot that it started
    /// with.
    finishes_slot: bool,
    /// See [`TrackerConfig::quiet_pause`].
    quiet_pause: Duration,
    /// The snapshot that waits for the stream, or for its write.
    pending: Option<WalSnapshot>,
    /// When a snapshot last became pending.
    taken_at: Option<Instant>,
    /// How many transactions with events the reader had read at `taken_at`.
    transactions: u64,
    /// How many events the reader had read at `taken_at`.
    events: u64,
    /// Snapshots are stored until the `horizon` of [`Progress`] reaches this ID, because a row
    /// without an `xid` value counts as processed only below the horizon. This is the `xmax` of
    /// the last snapshot that saw new rows.
    wanted_horizon: u64,
    /// Whether the latest snapshot fell short of `wanted_horizon` while a table had no `xid`
    /// column. That table's new rows then need a further snapshot.
    awaits_horizon: bool,
    /// The server's count of the rows inserted and updated in the tables, and when it was read.
    statistics: Option<(i64, Instant)>,
    /// Whether rows were written since a snapshot was last considered. An update, or an insert
    /// that a row filter excludes, produces no event. Its row can nevertheless count as
    /// unprocessed until a newer snapshot is stored.
    has_writes: bool,
    /// Whether `has_writes` must also hold for the following snapshot. A check reads the catalog
    /// after its snapshot, so only the next snapshot is sure to see a table rewrite that the
    /// catalog shows.
    has_later_writes: bool,
}

impl Checkpoints {
    pub(super) fn new(config: &TrackerConfig) -> Self {
        Self {
            finishes_slot: config.final_snapshot.is_some(),
            quiet_pause: config.quiet_pause,
            pending: config.final_snapshot.clone(),
            ..Self::default()
        }
    }

    /// Returns from when checks are needed to take or store a snapshot, or `None` if all events are
    /// covered by the stored one. `confirmed` is the position that the relay has confirmed.
    pub(super) fn work_at(
        &self,
        now: Instant,
        reader: &ReaderProgress,
        confirmed: Lsn,
    ) -> Option<Instant> {
        if self.pending.is_none() && reader.transactions == self.transactions {
            return None;
        }
        let can_store =
            self.pending.as_ref().is_some_and(|it| it.wal_end <= reader.settled(confirmed));
        if can_store || self.has_many_events(reader.events) {
            return Some(now);
        }
        Some(self.taken_at.map_or(now, |at| at + self.current_quiet_pause()))
    }

    /// Returns how long a small amount of work waits. Rows that await the horizon have waited one
    /// quiet pause already, so they do not wait for a whole second one.
    pub(super) fn current_quiet_pause(&self) -> Duration {
        if self.awaits_horizon { self.quiet_pause.min(SNAPSHOT_INTERVAL) } else { self.quiet_pause }
    }

    /// Whether a snapshot is pending while few events arrive. `events` is the reader's count.
    pub(super) fn is_pending_with_few_events(&self, events: u64) -> bool {
        self.pending.is_some() && !self.has_many_events(events)
    }

    /// `events` is the reader's count of events.
    fn has_many_events(&self, events: u64) -> bool {
        events >= self.events + MANY_EVENTS
    }

    /// Whether the session finishes the slot, and no longer waits for the snapshot that it started
    /// with.
    pub(super) fn is_slot_finished(&self) -> bool {
        self.finishes_slot && self.pending.is_none()
    }

    pub(super) fn wants_statistics(&self, now: Instant) -> bool {
        self.statistics.is_none_or(|(_, at)| now >= at + STATISTICS_INTERVAL)
    }

    /// Records the server's cumulative count of written rows.
    pub(super) fn count_writes(&mut self, now: Instant, writes: i64) {
        let before = self.statistics.replace((writes, now));
        if before.is_none_or(|(earlier_writes, _)| earlier_writes != writes) {
            self.has_writes = true;
        }
    }

    /// Records that the catalog has changed, so that a rewrite may have given all rows a new
    /// `xmin`.
    pub(super) fn note_possible_rewrite(&mut self) {
        self.has_writes = true;
        self.has_later_writes = true;
    }

    /// Returns the latest snapshot whose rows are settled, if there is one to store.
    ///
    /// The check's snapshot becomes pending if it covers more rows, unless an earlier one still
    /// waits: under load, the stream would never reach a snapshot that is always replaced.
    /// `is_final` waives the time between two snapshots for a clean stop. `stored` is the progress
    /// that is stored now.
    pub(super) fn snapshot_to_store(
        &mut self,
        now: Instant,
        check: &Check,
        is_final: bool,
        stored: &Progress,
        own_transactions: &OwnTransactions,
    ) -> Option<WalSnapshot> {
        let is_settled = |snapshot: &WalSnapshot| {
            check.settled.is_some_and(|settled| snapshot.wal_end <= settled)
        };
        let settled_snapshot = self.pending.clone().filter(is_settled);
        let interval = if self.has_many_events(check.events) {
            SNAPSHOT_INTERVAL
        } else {
            SNAPSHOT_INTERVAL.max(self.current_quiet_pause())
        };
        let is_due = is_final || self.taken_at.is_none_or(|at| now >= at + interval);
        let is_waiting = self.pending.is_some() && settled_snapshot.is_none();
        let has_events = check.transactions != self.transactions;
        if self.finishes_slot
            || is_waiting
            || !is_due
            || !self.is_useful(check, has_events, stored, own_transactions)
        {
            return settled_snapshot;
        }

        self.transactions = check.transactions;
        self.events = check.events;
        self.taken_at = Some(now);
        self.awaits_horizon =
            check.has_table_without_xid && check.snapshot.progress.horizon < self.wanted_horizon;
        // If the new snapshot is already settled, it is stored and the earlier one never is.
        // Without events of its own, the new snapshot therefore inherits the earlier one's
        // time, which would otherwise be lost.
        let mut earlier_time = settled_snapshot.as_ref().and_then(|snapshot| snapshot.at.clone());
        // This sabotage loses the earlier time, so that the stored state does not show when there
        // were last any events.
        if earlier_time.is_some() && sabotage::active(Fault::DropEventTime) {
            earlier_time = None;
        }
        let at = if has_events { check.snapshot.at.clone().or(earlier_time) } else { earlier_time };
        self.pending = Some(WalSnapshot { at, ..check.snapshot.clone() });
        self.pending.clone().filter(is_settled).or(settled_snapshot)
    }

    /// Forgets the pending snapshot if it is settled, and so has been stored. It is also forgotten,
    /// as useless, if the publication does not cover the tables (`settled` is `None`).
    pub(super) fn release_pending(&mut self, settled: Option<Lsn>) {
        self.pending.take_if(|pending| settled.is_none_or(|settled| pending.wal_end <= settled));
    }

    /// Whether storing the check's snapshot would make more rows count as processed. This consumes
    /// `has_writes`.
    fn is_useful(
        &mut self,
        check: &Check,
        has_events: bool,
        stored: &Progress,
        own_transactions: &OwnTransactions,
    ) -> bool {
        let has_writes = self.has_writes;
        self.has_writes = self.has_later_writes;
        self.has_later_writes = false;

        let last = self.pending.as_ref().map_or(stored, |it| &it.progress);
        let Progress { snapshot, horizon, .. } = &check.snapshot.progress;
        // Rows can have been written only if another client's transaction has ended between the two
        // snapshots.
        if has_events
            || (has_writes && own_transactions.has_other_activity_between(&last.snapshot, snapshot))
        {
            self.wanted_horizon = snapshot.xmax;
            return true;
        }

        // There are no new rows, but a snapshot is still useful if it moves the horizon towards
        // `wanted_horizon`.
        let advances_lagging_horizon = last.horizon < self.wanted_horizon.min(*horizon);
        advances_lagging_horizon || last.snapshot.xmax + MAX_XID_AGE < snapshot.xmax
    }
}
