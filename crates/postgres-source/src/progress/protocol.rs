//! Implements the tracker's rules for `large_transactions: stream`.
//!
//! With that setting, the reader uses pgoutput protocol 2 to discard the large transactions that
//! have no events. If a transaction may have events, the reader *falls back*: it reconnects with
//! protocol 1. The tracker determines:
//!
//! - The [stable period](StableCatalog), in which every check has found the same tables and
//!   publication. Only transactions within it may be discarded.
//! - Whether another client moved the slot during a reconnect.
//! - When the reader may return to protocol 2.

use std::time::Duration;

use pgoutbox_postgres_replication::slot;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use serde::Deserialize;
use tokio::time::Instant;

use super::permit::StableCatalog;
use super::{Protocol, Query, Tracker};

/// The minimum duration of a fallback, which doubles with each repeated one. It is reset after the
/// reader has stayed on protocol 2 for the longest of these durations.
const FALLBACK_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(10), longest: Duration::from_secs(3600) };
/// A fallback may end although `restart_lsn` is this far short of [`FallbackPeriod::until`].
/// Without a tolerance, it would never end on an idle server, where `restart_lsn` stays a few
/// records before the end of the WAL.
const RESTART_TOLERANCE_BYTES: u64 = 8192;
/// A check that is overdue by more than this may have missed a short-lived table.
const MAX_CHECK_DELAY: Duration = Duration::from_secs(10);

/// The state of the slot and the server, read just after the catalog.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct SlotSample {
    /// No transaction has this ID or a later one yet.
    pub next_xid: u64,
    pub wal_end: Lsn,
    /// The slot's `confirmed_flush_lsn`, or `None` if the slot does not exist.
    pub confirmed: Option<Lsn>,
    /// The slot's `restart_lsn`.
    pub restart: Option<Lsn>,
    /// How often the slot's decoding has spilled a transaction to disk.
    pub spills: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Fallbacks {
    /// How often a fallback has recurred since the backoff was reset.
    count: u32,
    current: Option<FallbackPeriod>,
    last_ended: Option<Instant>,
}

#[derive(Debug)]
struct FallbackPeriod {
    earliest_end: Instant,
    /// The slot's spill count in the latest sample.
    spills: Option<u64>,
    /// The end of the WAL at the start of the fallback, or at its last spill. Until `restart_lsn`
    /// gets here, a reconnect would decode the large transaction again.
    until: Lsn,
}

impl Tracker {
    /// Ends the stable period if the check that began at `began` has found the catalog changed, or
    /// came so late that it may have missed a change.
    pub(super) fn end_stable_period_if_changed(&mut self, began: Instant) {
        let Self { permit, catalog, config, .. } = self;
        // The permit still has the catalog and the start time of the previous check.
        let has_changed =
            permit.catalog.as_ref().is_none_or(|previous| previous.signature != catalog.signature);
        let is_late = permit
            .catalog_check
            .as_ref()
            .is_some_and(|(_, at)| began > *at + config.interval + MAX_CHECK_DELAY);
        // With partitions or table patterns, a table with events can be created and dropped between
        // two checks without leaving a trace.
        permit.stable_catalog.take_if(|period| has_changed || (is_late && period.can_hide_changes));
    }

    /// Returns the query for a [`SlotSample`] if one is needed to start a stable period, verify a
    /// reconnect or end a fallback.
    pub(super) fn slot_query(&self) -> Option<Query> {
        let is_needed = self.permit.stable_catalog.is_none()
            || self.permit.verified_reconnects != self.reader_progress.reconnects
            || self.reader_progress.protocol == Protocol::V1;
        (self.config.source.streams_large_transactions && is_needed).then_some(Query::Slot)
    }

    /// Uses a sample to start a stable period, verify a reconnect and end a fallback, as needed.
    ///
    /// `reconnects` is how often the reader had reconnected when this check began. Before it takes
    /// the sample, a check makes sure that no other session has taken over. A later reconnect
    /// may have happened after that step, so it is left to the next check.
    pub(super) fn on_slot_sample(&mut self, now: Instant, sample: SlotSample, reconnects: u32) {
        // A table has several members if it has partitions or inheritance children.
        let can_hide_changes = !self.config.source.patterns.is_empty()
            || self
                .catalog
                .tables
                .values()
                .any(|table| table.is_partitioned || table.member_oids.len() > 1);
        self.permit
            .stable_catalog
            .get_or_insert(StableCatalog { first_xid: sample.next_xid, can_hide_changes });

        if self.permit.verified_reconnects != reconnects {
            // The relay cannot have confirmed more than it has received or stored. If the slot is
            // further, another client has moved it.
            let furthest_read = self.reader_progress.received.max(self.permit.stored);
            let is_unchanged =
                sample.confirmed.is_some_and(|position| slot::untagged(position) <= furthest_read);
            // The sabotage accepts the slot at any position.
            if is_unchanged || sabotage::active(Fault::TrustReconnect) {
                self.permit.verified_reconnects = reconnects;
            } else {
                self.permit.fenced = Some(Failure::transient("the slot moved during a reconnect"));
            }
        }

        // The permission to return to protocol 2 is tied to the current count of reconnects, so
        // that it cannot end a later fallback.
        if self.reader_progress.protocol == Protocol::V1
            && self.permit.end_fallback_at_reconnects != Some(reconnects)
            && self.fallbacks.try_end(now, sample, self.reader_progress.received)
        {
            self.permit.end_fallback_at_reconnects = Some(reconnects);
        }
    }
}

impl Fallbacks {
    /// Records a sample that was taken on protocol 1, and returns `true` if the fallback ends with
    /// it. `received` is the position up to which the reader has received the stream.
    fn try_end(&mut self, now: Instant, sample: SlotSample, received: Lsn) -> bool {
        let SlotSample { wal_end, restart, spills, .. } = sample;
        let fallback = self.current.get_or_insert_with(|| {
            let is_repeated = self.last_ended.is_some_and(|at| now < at + FALLBACK_BACKOFF.longest);
            self.count = if is_repeated { self.count + 1 } else { 0 };
            FallbackPeriod {
                earliest_end: now + FALLBACK_BACKOFF.delay(self.count),
                spills,
                until: wal_end,
            }
        });
        if fallback.spills != spills {
            fallback.spills = spills;
            fallback.until = wal_end;
        }

        let may_end = now >= fallback.earliest_end
            && received >= fallback.until
            && restart.is_some_and(|restart| {
                fallback.until.bytes_since(restart) <= RESTART_TOLERANCE_BYTES
            });
        if may_end {
            self.current = None;
            self.last_ended = Some(now);
        }
        may_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the samples that end a fallback.
    /// Each sample is the time in seconds, the end of the WAL and `restart_lsn` in MiB, and the
    /// number of spills.
    fn fallback_end_times(samples: impl IntoIterator<Item = (u64, u64, u64, u64)>) -> Vec<u64> {
        let mut fallbacks = Fallbacks::default();
        let start = Instant::now();
        let ends = samples.into_iter().filter(|(seconds, end, restart, spills)| {
            let wal_end = Lsn::new(end << 20);
            let restart = Some(Lsn::new(restart << 20));
            let sample = SlotSample {
                next_xid: 0,
                wal_end,
                confirmed: None,
                restart,
                spills: Some(*spills),
            };
            fallbacks.try_end(start + Duration::from_secs(*seconds), sample, wal_end)
        });
        ends.map(|(seconds, ..)| seconds).collect()
    }

    #[test]
    fn a_fallback_lasts_until_the_slot_restarts_after_its_last_spill() {
        // The slot spills at 30 s, when the WAL ends at 9 MiB. `restart_lsn` gets there at 50 s.
        assert_eq!(
            fallback_end_times([
                (0, 5, 1, 0),
                (20, 6, 1, 0),
                (30, 9, 6, 1),
                (40, 10, 6, 1),
                (50, 11, 9, 1)
            ]),
            [50]
        );
    }

    #[test]
    fn repeated_fallbacks_last_longer_until_an_hour_passes_without_one() {
        // Each fallback starts a second after the previous one ends. They last 10, 20 and 40 s, and
        // 10 s again after the break.
        let samples = (0..73).chain(4000..4011).map(|seconds| (seconds, 1, 1, 0));
        assert_eq!(fallback_end_times(samples), [10, 31, 72, 4010]);
    }
}
