//! Forecasts when the slot will be invalidated, the WAL volume will be full, and parking will reach
//! its limit. It works on the monitor's samples, without I/O or a clock.
//!
//! The relay's slot, the oldest other slot and the archiver each retain WAL from their own position
//! on. `max_slot_wal_keep_size` limits the slots. In addition, parking releases the relay's slot
//! once its lag exceeds the WAL budget. The parking *headroom* is how many more bytes of WAL the
//! server can write before the parking table is full. It is `None` if parking cannot release the
//! slot.

use std::time::Duration;

use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::status::state::{BudgetState, BudgetStatus};

use super::archiver::Archiver;
use super::forecast::{MAX_FORECAST_SECONDS, WalGrowth};
use super::look::ServerSample;
use super::report::{SlotReport, WalHolder};

/// How long it is expected to take from the moment at which the lag exceeds the budget until
/// `restart_lsn` advances.
const RELEASE_DELAY_SECONDS: f64 = 120.0;

/// Tracks how fast the retained WAL grows for each of its three *holders*: the relay's slot, the
/// oldest other slot and the archiver.
#[derive(Debug)]
pub(super) struct ExhaustionForecaster {
    slot: WalGrowth,
    other_slot: WalGrowth,
    archiver: WalGrowth,
    /// When the relay last reported an outage that holds back the slot.
    outage_seen_at: Option<Duration>,
}

/// The bytes that the WAL occupies on its volume, and the bytes that are free there.
#[derive(Clone, Copy, Debug)]
pub(super) struct VolumeUsage {
    pub(super) wal: u64,
    pub(super) free: u64,
}

impl ServerSample {
    /// Returns the positions from which the relay's slot, the oldest other slot and the archiver
    /// retain WAL, in that order.
    pub(super) fn retained_from(&self) -> [Option<Lsn>; 3] {
        let slot =
            self.report.slot.as_ref().filter(|it| !it.is_lost()).and_then(|it| it.restart_lsn);
        [
            slot,
            self.oldest_other_slot.as_ref().map(|(_, restart_lsn)| *restart_lsn),
            self.archiver.as_ref().and_then(Archiver::position),
        ]
    }
}

impl ExhaustionForecaster {
    /// Creates a forecaster that receives a sample every `interval`.
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            slot: WalGrowth::new(interval),
            other_slot: WalGrowth::new(interval),
            archiver: WalGrowth::new(interval),
            outage_seen_at: None,
        }
    }

    pub(super) fn add_sample(&mut self, now: Duration, sample: &ServerSample) {
        let end = sample.report.wal_position;
        let [slot, other_slot, archiver] = sample.retained_from();
        let confirmed = sample.report.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn);
        self.slot.add_sample(now, end, slot, confirmed);
        let no_confirmed_position = None;
        self.other_slot.add_sample(now, end, other_slot, no_confirmed_position);
        self.archiver.add_sample(now, end, archiver, no_confirmed_position);
    }

    /// Records whether the relay's `budget` shows an outage, and returns whether one has ended
    /// within the release delay. The slot's trend is misleading during that time, because the
    /// relay has caught up, but `restart_lsn` has not advanced yet.
    pub(super) fn has_outage_just_ended(
        &mut self,
        now: Duration,
        budget: Option<BudgetStatus>,
    ) -> bool {
        // A relay without a session has no budget, and will not advance the slot.
        let Some(budget) = budget else { return false };
        // In any state but `Idle`, events are waiting for an unavailable destination.
        if budget.state != BudgetState::Idle {
            self.outage_seen_at = Some(now);
            return false;
        }
        self.outage_seen_at
            .is_some_and(|at| now.saturating_sub(at).as_secs_f64() < RELEASE_DELAY_SECONDS)
    }

    /// Writes the forecasts into the report of the latest sample.
    ///
    /// `expects_release` is set if an outage has just ended, or another instance is responsible for
    /// the slot. The slot is then assumed to advance in time, unless it already retains more
    /// than the budget plus the WAL of one release delay. The same is always assumed for
    /// another shard's slot.
    ///
    /// `budget` is what the relay's running session reports. `sample.wal_budget` is only the
    /// budget's size, which is known even without a session.
    pub(super) fn forecast(
        &self,
        sample: &mut ServerSample,
        volume: Option<VolumeUsage>,
        budget: Option<BudgetStatus>,
        expects_release: bool,
    ) {
        let budget = if expects_release && let Some(bytes) = sample.wal_budget {
            // Unlimited headroom expresses that the slot will keep advancing.
            Some(BudgetStatus {
                bytes,
                parking_headroom: Some(u64::MAX),
                ..BudgetStatus::default()
            })
        } else {
            budget
        };

        let report = &mut sample.report;
        report.wal_bytes_per_second = self.slot.bytes_per_second();
        report.is_forecast_pending = !self.slot.has_trend();
        report.seconds_to_full_parking =
            budget.and_then(|it| self.seconds_to_write(it.parking_headroom? as f64));
        // The slot is *exhausted* once it has used up its `safe_wal_size`, after which PostgreSQL
        // may invalidate it.
        report.seconds_to_exhaustion = report.slot.as_ref().and_then(|slot| match slot.is_lost() {
            true => Some(0.0),
            false => self.seconds_until_slot_fills(report, slot.safe_wal_size?, budget),
        });

        let Some(VolumeUsage { wal, free }) = volume else { return };
        let room = i64::try_from(free).unwrap_or(i64::MAX);
        // A slot can fill the volume only if the server does not invalidate it first. The server
        // enforces the slots' limit only at a checkpoint, so they can exceed it by
        // `max_wal_size`.
        let slots_can_fill = report
            .max_slot_wal_keep_size
            .is_none_or(|limit| limit + sample.max_wal_size >= wal.saturating_add(free));

        let mut by_archiver = None;
        if sample.archiver.as_ref().is_some_and(|archiver| archiver.is_behind(report.wal_position))
            && let Some(seconds) = self.archiver.seconds_until_full(room)
        {
            by_archiver = Some((seconds, WalHolder::Archiver));
        }

        let mut by_own_slot = None;
        // A volume that is already full is reported even if the slots' limit should have prevented
        // that.
        if (slots_can_fill || free == 0)
            && let Some(seconds) = self.seconds_until_slot_fills(report, room, budget)
        {
            by_own_slot = Some((seconds, WalHolder::Slot));
        }

        let mut by_other_slot = None;
        if slots_can_fill && let Some((name, restart_lsn)) = &sample.oldest_other_slot {
            let retained = Some(report.wal_position.bytes_since(*restart_lsn));
            let will_be_released = sample.is_other_slot_a_shard
                && sample
                    .wal_budget
                    .is_some_and(|bytes| parking_releases_slot(report, retained, room, bytes));
            if !will_be_released && let Some(seconds) = self.other_slot.seconds_until_full(room) {
                by_other_slot = Some((seconds, WalHolder::OtherSlot(name.clone())));
            }
        }

        let forecasts = [by_archiver, by_own_slot, by_other_slot].into_iter().flatten();
        let earliest = forecasts.min_by(|(one, _), (other, _)| one.total_cmp(other));
        let (seconds, holder) = earliest.unzip();
        report.free_bytes = Some(free);
        report.seconds_to_full_disk = seconds;
        report.disk_filled_by = holder;
    }

    /// Returns the seconds until the relay's slot retains `room` more bytes, or `None` if that is
    /// not foreseeable.
    fn seconds_until_slot_fills(
        &self,
        report: &SlotReport,
        room: i64,
        budget: Option<BudgetStatus>,
    ) -> Option<f64> {
        let retained = report.slot.as_ref().and_then(|it| it.retained_wal_bytes);
        let headroom = budget
            .filter(|it| parking_releases_slot(report, retained, room, it.bytes))
            .and_then(|it| it.parking_headroom);
        // The relay is *under pressure* once its lag has exceeded the budget, so that it should be
        // parking. Without headroom, it cannot.
        let is_parking_full = budget.is_some_and(|budget| {
            budget.state.is_under_pressure() && budget.parking_headroom.is_none()
        });
        match headroom {
            // The slot advances until the parking table is full, and only then begins to use up
            // `room`.
            Some(headroom) => self.seconds_to_write(headroom as f64 + room as f64),
            // The trend still shows the slot's last advance, but from now on the slot retains all
            // new WAL.
            None if is_parking_full => self.seconds_to_write(room.max(0) as f64),
            None => self.slot.seconds_until_full(room),
        }
    }

    /// Returns how long the server takes to write this much WAL, or `None` if that is unknown or
    /// too far ahead.
    fn seconds_to_write(&self, bytes: f64) -> Option<f64> {
        let seconds = bytes / self.slot.bytes_per_second()?;
        (seconds <= MAX_FORECAST_SECONDS).then_some(seconds)
    }
}

/// Returns whether parking will advance a slot before it retains `room` more bytes. All sizes are
/// in bytes.
///
/// The retained WAL should peak at the budget plus what is written during the release delay. If it
/// is already above that peak, or a long transaction holds the slot back, parking does not help.
fn parking_releases_slot(
    report: &SlotReport,
    retained: Option<u64>,
    room: i64,
    budget: u64,
) -> bool {
    let Some(retained) = retained else { return false };
    let peak =
        budget as f64 + report.wal_bytes_per_second.unwrap_or_default() * RELEASE_DELAY_SECONDS;
    let growth_until_peak = peak - retained as f64;
    let peak_is_ahead_and_fits = (0.0..room as f64).contains(&growth_until_peak);
    // `report.holding` lists the open transactions, oldest first. One counts as long once it has
    // lasted for half the release delay.
    let oldest_transaction = report.holding.first();
    let has_no_long_transaction =
        oldest_transaction.is_none_or(|oldest| oldest.age_seconds < RELEASE_DELAY_SECONDS / 2.0);
    peak_is_ahead_and_fits && has_no_long_transaction
}
