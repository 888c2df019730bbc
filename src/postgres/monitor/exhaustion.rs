//! The forecast: when the slot is lost, the WAL volume is full, and parking is full. Pure.
//!
//! The relay's slot, the oldest other slot and the archiver each retain WAL from their own position on. The slot limit bounds
//! the first two, and parking postpones the first.

use std::time::Duration;

use super::archiver::Archiver;
use super::forecast::{Growth, HORIZON_SECONDS};
use super::look::Look;
use super::report::{SlotReport, WalHolder};
use crate::primitives::lsn::Lsn;
use crate::relay::report::state::{BudgetState, BudgetStatus};

/// From the moment at which the lag exceeds the budget until `restart_lsn` advances.
const RELEASE_SECONDS: f64 = 120.0;

#[derive(Debug)]
pub(super) struct Exhaustion {
    slot: Growth,
    other_slot: Growth,
    archiver: Growth,
    /// When the relay last reported an outage that holds back the slot.
    outage_seen_at: Option<Duration>,
}

/// The WAL's volume, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct VolumeUsage {
    pub(super) wal: u64,
    pub(super) free: u64,
}

impl Look {
    /// Where the slot, the oldest other slot and the archiver retain WAL from.
    pub(super) fn retained_from(&self) -> [Option<Lsn>; 3] {
        let slot =
            self.report.slot.as_ref().filter(|it| !it.is_lost()).and_then(|it| it.restart_lsn);
        [
            slot,
            self.oldest_other_slot.as_ref().map(|it| it.1),
            self.archiver.as_ref().and_then(Archiver::position),
        ]
    }
}

impl Exhaustion {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            slot: Growth::new(interval),
            other_slot: Growth::new(interval),
            archiver: Growth::new(interval),
            outage_seen_at: None,
        }
    }

    pub(super) fn add_sample(&mut self, now: Duration, look: &Look) {
        let end = look.report.wal_position;
        let [slot, other_slot, archiver] = look.retained_from();
        self.slot.look(
            now,
            end,
            slot,
            look.report.slot.as_ref().and_then(|it| it.confirmed_flush_lsn),
        );
        self.other_slot.look(now, end, other_slot, None);
        self.archiver.look(now, end, archiver, None);
    }

    /// Notes the relay's budget, and returns whether an outage has just ended. The slot's trend then still describes the outage,
    /// and `restart_lsn` has not had time to follow the catch-up.
    pub(super) fn has_outage_just_ended(
        &mut self,
        now: Duration,
        budget: Option<BudgetStatus>,
    ) -> bool {
        // A relay without a session has no budget, and will not advance the slot.
        let Some(budget) = budget else { return false };
        if budget.state != BudgetState::Idle {
            self.outage_seen_at = Some(now);
            return false;
        }
        self.outage_seen_at.is_some_and(|at| now.saturating_sub(at).as_secs_f64() < RELEASE_SECONDS)
    }

    /// Sets the forecasts in the report of the latest sample. With `expects_release`, the slot is assumed to advance until it
    /// retains more than the budget allows. The same holds for another shard's slot.
    pub(super) fn forecast(
        &self,
        look: &mut Look,
        volume: Option<VolumeUsage>,
        budget: Option<BudgetStatus>,
        expects_release: bool,
    ) {
        let budget = if expects_release && let Some(bytes) = look.wal_budget {
            Some(BudgetStatus {
                bytes,
                parking_headroom: Some(u64::MAX),
                ..BudgetStatus::default()
            })
        } else {
            budget
        };
        let report = &mut look.report;
        report.wal_bytes_per_second = self.slot.bytes_per_second();
        report.seconds_to_full_parking =
            budget.and_then(|it| self.seconds_to_write(it.parking_headroom? as f64));
        report.seconds_to_exhaustion = report.slot.as_ref().and_then(|slot| match slot.is_lost() {
            true => Some(0.0),
            false => self.of_slot(report, slot.safe_wal_size?, budget),
        });
        let Some(VolumeUsage { wal, free }) = volume else { return };
        let room = i64::try_from(free).unwrap_or(i64::MAX);
        // The server enforces the limit only at a checkpoint.
        let slots_can_fill = report
            .max_slot_wal_keep_size
            .is_none_or(|limit| limit + look.max_wal_size >= wal.saturating_add(free));
        let archiver = look.archiver.as_ref().filter(|it| it.is_behind(report.wal_position));
        let other_slot = look.oldest_other_slot.as_ref().filter(|(_, position)| {
            let retained = report.wal_position.bytes_since(*position);
            let budget = look.wal_budget.filter(|_| look.is_other_slot_a_shard);
            slots_can_fill
                && !budget.is_some_and(|it| parking_releases_slot(report, Some(retained), room, it))
        });
        let forecasts = [
            archiver.and(self.archiver.seconds_until_full(room)).zip(Some(WalHolder::Archiver)),
            self.of_slot(report, room, budget)
                .filter(|_| slots_can_fill || free == 0)
                .zip(Some(WalHolder::Slot)),
            self.other_slot
                .seconds_until_full(room)
                .zip(other_slot.map(|it| WalHolder::OtherSlot(it.0.clone()))),
        ];
        report.free_bytes = Some(free);
        (report.seconds_to_full_disk, report.disk_filled_by) =
            forecasts.into_iter().flatten().min_by(|a, b| a.0.total_cmp(&b.0)).unzip();
    }

    /// The time until the relay's slot retains `room` more bytes.
    fn of_slot(&self, report: &SlotReport, room: i64, budget: Option<BudgetStatus>) -> Option<f64> {
        let retained = report.slot.as_ref().and_then(|it| it.retained_wal_bytes);
        let headroom = budget
            .filter(|it| parking_releases_slot(report, retained, room, it.bytes))
            .and_then(|it| it.parking_headroom);
        match headroom {
            Some(headroom) => self.seconds_to_write(headroom as f64 + room as f64),
            // The trend still shows the slot's last advance, but parking has reached its limit.
            None if budget
                .is_some_and(|it| it.state.is_pressure() && it.parking_headroom.is_none()) =>
            {
                self.seconds_to_write(room.max(0) as f64)
            }
            None => self.slot.seconds_until_full(room),
        }
    }

    fn seconds_to_write(&self, bytes: f64) -> Option<f64> {
        Some(bytes / self.slot.bytes_per_second()?).filter(|it| *it <= HORIZON_SECONDS)
    }
}

/// Whether parking advances the slot before `room` is used up. Above the expected peak, something else holds it.
fn parking_releases_slot(
    report: &SlotReport,
    retained: Option<u64>,
    room: i64,
    budget: u64,
) -> bool {
    let peak = budget as f64 + report.wal_bytes_per_second.unwrap_or_default() * RELEASE_SECONDS;
    retained.is_some_and(|it| (0.0..room as f64).contains(&(peak - it as f64)))
        && report.holding.first().is_none_or(|it| it.age_seconds < RELEASE_SECONDS / 2.0)
}
