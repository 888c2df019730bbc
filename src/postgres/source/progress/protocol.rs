//! The tracker's rules for `large_transactions: stream`: since when the catalog is unchanged, whether the slot survived a
//! reconnect, and when to return to protocol 2.

use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use super::permit::StableCatalog;
use super::{Protocol, Query, Tracker};
use crate::postgres::replication::slot;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};

/// The least time on protocol 1, by the number of fallbacks. The longest of these times on protocol 2 resets that number.
const BACKOFF: Pauses =
    Pauses { first: Duration::from_secs(10), longest: Duration::from_secs(3600) };
/// On an idle server, `restart_lsn` stays a few records before the end of the WAL.
const RESTART_TOLERANCE: u64 = 8192;
/// A check that is later than this may have missed a short-lived table.
const MAX_CHECK_DELAY: Duration = Duration::from_secs(10);

/// The slot, and the server just after a catalog check.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct SlotSample {
    /// No transaction has this ID or a later one yet.
    pub next_xid: u64,
    pub wal_end: Lsn,
    /// `None` if the slot does not exist.
    pub confirmed: Option<Lsn>,
    pub restart: Option<Lsn>,
    /// How often it has spilled to disk.
    pub spills: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Fallbacks {
    count: u32,
    current: Option<FallbackPeriod>,
    last_ended: Option<Instant>,
}

#[derive(Debug)]
struct FallbackPeriod {
    earliest_end: Instant,
    spills: Option<u64>,
    /// A reconnect would decode a large transaction again until `restart_lsn` gets here.
    until: Lsn,
}

impl Tracker {
    /// Ends the stable period if the check that began at `began` has found another catalog, or may have missed one.
    pub(super) fn compare_catalogs(&mut self, began: Instant) {
        let Self { permit, catalog, config, .. } = self;
        let has_changed =
            permit.catalog.as_ref().is_none_or(|it| it.signature != catalog.signature);
        let is_late = permit
            .catalog_check
            .as_ref()
            .is_some_and(|(_, at)| began > *at + config.interval + MAX_CHECK_DELAY);
        permit.stable_catalog.take_if(|it| has_changed || is_late && it.can_hide_changes);
    }

    pub(super) fn slot_query(&self) -> Option<Query> {
        let is_needed = self.permit.stable_catalog.is_none()
            || self.permit.verified_reconnects != self.report.reconnects
            || self.report.protocol == Protocol::V1;
        (self.config.source.streams_large_transactions && is_needed).then_some(Query::Slot)
    }

    /// `reconnects` is the reader's count when the check began, and so before the check verified the epoch.
    pub(super) fn on_slot_sample(&mut self, now: Instant, sample: SlotSample, reconnects: u32) {
        let can_hide_changes = !self.config.source.patterns.is_empty()
            || self.catalog.tables.values().any(|it| it.is_partitioned || it.members.len() > 1);
        self.permit
            .stable_catalog
            .get_or_insert(StableCatalog { first_xid: sample.next_xid, can_hide_changes });
        if self.permit.verified_reconnects != reconnects {
            let read = self.report.received.max(self.permit.stored);
            let is_unchanged = sample.confirmed.is_some_and(|it| slot::untagged(it) <= read);
            if is_unchanged || sabotage::active(Fault::TrustReconnect) {
                self.permit.verified_reconnects = reconnects;
            } else {
                self.permit.fenced = Some(Failure::transient("the slot moved during a reconnect"));
            }
        }
        if self.report.protocol == Protocol::V1
            && self.permit.ends_fallback != Some(reconnects)
            && self.fallbacks.may_end(now, sample, self.report.received)
        {
            self.permit.ends_fallback = Some(reconnects);
        }
    }
}

impl Fallbacks {
    /// Takes a sample on protocol 1, and returns whether the reader should return to protocol 2.
    fn may_end(&mut self, now: Instant, sample: SlotSample, received: Lsn) -> bool {
        let SlotSample { wal_end, restart, spills, .. } = sample;
        let fallback = self.current.get_or_insert_with(|| {
            let is_repeated = self.last_ended.is_some_and(|at| now < at + BACKOFF.longest);
            self.count = if is_repeated { self.count + 1 } else { 0 };
            FallbackPeriod { earliest_end: now + BACKOFF.whole(self.count), spills, until: wal_end }
        });
        if fallback.spills != spills {
            fallback.spills = spills;
            fallback.until = wal_end;
        }
        let may_end = now >= fallback.earliest_end
            && received >= fallback.until
            && restart.is_some_and(|it| fallback.until.bytes_since(it) <= RESTART_TOLERANCE);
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

    /// Each sample is the time in seconds, the end of the WAL and `restart_lsn` in MiB, and the number of spills.
    fn ends(samples: impl IntoIterator<Item = (u64, u64, u64, u64)>) -> Vec<u64> {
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
            fallbacks.may_end(start + Duration::from_secs(*seconds), sample, wal_end)
        });
        ends.map(|(seconds, ..)| seconds).collect()
    }

    #[test]
    fn a_fallback_lasts_until_the_slot_restarts_after_its_last_spill() {
        assert_eq!(
            ends([(0, 5, 1, 0), (20, 6, 1, 0), (30, 9, 6, 1), (40, 10, 6, 1), (50, 11, 9, 1)]),
            [50]
        );
    }

    #[test]
    fn repeated_fallbacks_last_longer_until_an_hour_passes_without_one() {
        assert_eq!(ends((0..73).chain(4000..4011).map(|it| (it, 1, 1, 0))), [10, 31, 72, 4010]);
    }
}
