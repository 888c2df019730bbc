//! Decides when events are parked during an outage, so that the source can release its log, which
//! is PostgreSQL's WAL.
//!
//! Events for an unavailable destination normally stay in the WAL. *Pressure* begins once such an
//! event has waited for a while and the slot's lag exceeds `wal_budget`. All waiting events are
//! then parked, until the store is full. Parking writes to the same log, so it gains nothing if the
//! store fills up before the relay has read past those writes, and the log is mostly events.
//!
//! Some servers, such as Neon's, drop a slot that has not advanced for too long. There, an outage
//! that lasts for [`RetainedLog::max_outage`] starts the pressure too, whatever the lag.
//!
//! ```text
//! idle ── the oldest event's destination fails ─▶ waiting ── lag exceeds the budget ─▶ under pressure
//!   ▲                                                │                                      │
//!   └──────────── the event is settled ──────────────┴────── the destination recovers ──────┘
//! ```
//!
//! The core's `parking` module updates this state on every tick. The state outlives a session.

use std::time::Duration;

use pgoutbox_outbox::Position;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::SinkIndex;
use tokio::time::Instant;

use crate::parked::ParkedTotals;
use crate::source::RetainedLog;
use crate::status::state::{BudgetState, BudgetStatus};

/// Pressure begins only after an outage of this length, even if the lag already exceeds the budget.
/// Most outages end sooner.
const MIN_OUTAGE_DURATION: Duration = Duration::from_secs(30);
/// The state is discarded after this long without a session, because the outage may have ended
/// under another instance.
const MAX_SESSION_GAP: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct WalPressure {
    /// The ID of the oldest unsettled event, and since when its destination has been unavailable.
    waiting: Option<(String, Instant)>,
    period: Option<PressurePeriod>,
    /// When [`Self::observe_oldest`] was last called.
    observed_at: Option<Instant>,
    /// What the relay's status shows about the budget, as of the last tick.
    pub(super) status: Option<BudgetStatus>,
    /// The events of a total outage may be parked until the next tick.
    pub(super) allows_parking: bool,
    /// The pressure calls for parking the events in memory, and the store is not full.
    pub(super) can_free_window: bool,
    /// The end of the log, and the time, when [`Self::try_abandon_lookahead`] last returned true.
    lookahead_abandoned_at: Option<(Position, Instant)>,
}

#[derive(Debug)]
struct PressurePeriod {
    /// The event that started the pressure.
    event: WaitingEvent,
    began_at: Instant,
    /// The confirmed position when the pressure began.
    start_position: Position,
    /// What has been parked since then.
    parked: ParkedTotals,
}

/// The oldest unsettled event.
#[derive(Debug)]
pub(super) struct WaitingEvent {
    pub(super) id: String,
    pub(super) sink: SinkIndex,
    pub(super) destination: String,
    /// For how long its destination has been failing, or `None` if it is available. The time can
    /// reach back before this process started, because parked events store when they first
    /// failed.
    pub(super) unavailable_for: Option<Duration>,
}

/// What would have to be parked to release the log, and whether the store can take it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ParkingDemand {
    pub(super) confirmable: Position,
    /// The events in memory, which precede `read_to`.
    pub(super) unsettled: ParkedTotals,
    /// The position up to which the relay has read the log.
    pub(super) read_to: Position,
    /// What the store can still take.
    pub(super) room: ParkedTotals,
    /// What keeps parking from releasing the log: [`BudgetState::Halted`], [`BudgetState::Capped`]
    /// or [`BudgetState::StoreUnavailable`].
    pub(super) blocked_state: Option<BudgetState>,
}

impl WalPressure {
    /// Whether events may be parked now, so that those queued for unavailable destinations must be
    /// taken back from the sinks.
    pub(super) fn requires_eviction(&self) -> bool {
        self.allows_parking
    }

    /// Disallows parking, and forgets the outage too if the last session ended
    /// more than [`MAX_SESSION_GAP`] ago.
    pub(super) fn begin_session(&mut self, now: Instant) {
        if self.observed_at.is_some_and(|at| now > at + MAX_SESSION_GAP) {
            *self = Self::default();
        }
        self.disallow_parking();
    }

    /// Allows no parking until the next [`Self::update`], without ending the pressure.
    pub(super) fn disallow_parking(&mut self) {
        self.status = None;
        self.allows_parking = false;
        self.can_free_window = false;
    }

    /// Ends the pressure once the destination of the event that started it has recovered.
    /// `has_recovered` decides that from the event and the pressure's start time.
    ///
    /// A lag that falls below the budget does not end the pressure. PostgreSQL advances a slot's
    /// `restart_lsn`, and so frees WAL, only after repeated confirmations, so the relay has to
    /// keep parking and confirming.
    pub(super) fn end_if(&mut self, has_recovered: impl FnOnce(&WaitingEvent, Instant) -> bool) {
        if self.period.take_if(|period| has_recovered(&period.event, period.began_at)).is_some() {
            info!("WAL pressure has ended");
        }
    }

    /// Tracks how long the oldest unsettled event has waited for an unavailable destination, and
    /// starts the pressure when due.
    pub(super) fn observe_oldest(
        &mut self,
        oldest: Option<WaitingEvent>,
        log: RetainedLog,
        confirmable: Position,
        now: Instant,
    ) {
        self.observed_at = Some(now);
        if self.period.is_some() {
            self.waiting = None;
            return;
        }

        // The wait starts over whenever another event becomes the oldest.
        self.waiting.take_if(|(id, _)| oldest.as_ref().is_none_or(|event| event.id != *id));
        let Some(event) = oldest else { return };
        let Some(known_outage) = event.unavailable_for else {
            return;
        };
        let (_, since) = self.waiting.get_or_insert_with(|| (event.id.clone(), now));

        let lag = log.end.distance_from(confirmable);
        let outage_duration = known_outage.max(now - *since);
        let has_waited = outage_duration >= MIN_OUTAGE_DURATION.min(sabotage::max_wait());
        let is_overdue = log.max_outage.is_some_and(|limit| outage_duration >= limit);
        if (lag > log.budget || is_overdue)
            && has_waited
            && !sabotage::active(Fault::IgnoreWalBudget)
        {
            let reason = if lag > log.budget {
                "the slot lag exceeds `wal_budget`"
            } else {
                "the server drops a slot that does not advance"
            };
            warn!(
                lag,
                budget = log.budget,
                destination = event.destination,
                "WAL pressure: {reason}"
            );
            self.period = Some(PressurePeriod {
                event,
                began_at: now,
                start_position: confirmable,
                parked: ParkedTotals::default(),
            });
        }
    }

    /// Whether the state is waiting or under pressure. Only then does [`Self::update`] need a
    /// [`ParkingDemand`].
    pub(super) fn has_outage(&self) -> bool {
        self.waiting.is_some() || self.period.is_some()
    }

    /// Decides whether events may be parked, and updates the status. `demand` is `None` if there is
    /// no outage.
    pub(super) fn update(&mut self, log: RetainedLog, demand: Option<ParkingDemand>) {
        self.disallow_parking();
        let mut status = BudgetStatus {
            bytes: log.budget,
            max_outage_seconds: log.max_outage.map(|limit| limit.as_secs()),
            ..BudgetStatus::default()
        };
        if let Some(demand) = demand {
            // A relay whose store is unavailable must keep trying to write, or it would never
            // notice that the store has recovered.
            self.allows_parking =
                self.period.is_some() && demand.blocked_state != Some(BudgetState::Halted);
            self.can_free_window =
                self.allows_parking && demand.blocked_state != Some(BudgetState::Capped);
            status.state = match self.period {
                Some(_) => demand.blocked_state.unwrap_or(BudgetState::Parking),
                None => BudgetState::Waiting,
            };
            status.parking_headroom = self.estimate_headroom(log, demand);
        }
        self.status = Some(status);
    }

    /// Estimates how much more WAL can be written before the store is full, if events keep their
    /// share of the WAL. Returns `None` if parking is blocked, or if the backlog will not fit by
    /// the time that parking begins. The slot would then retain parking's own writes, which can
    /// exceed the WAL that it releases.
    fn estimate_headroom(&self, log: RetainedLog, demand: ParkingDemand) -> Option<u64> {
        let ParkingDemand { confirmable, unsettled, read_to, room, blocked_state } = demand;
        if blocked_state.is_some() {
            return None;
        }
        let (start_position, parked, wal_until_pressure) = if let Some(period) = &self.period {
            (period.start_position, period.parked, 0)
        } else {
            let lag = log.end.distance_from(confirmable);
            (confirmable, ParkedTotals::default(), log.budget.saturating_sub(lag))
        };

        let wal_read = read_to.distance_from(start_position);
        // This multiplies first, because an event can take fewer bytes in the WAL than in memory.
        let wal_to_fill = |spare: u64, read: u64| {
            let wal = u128::from(wal_read) * u128::from(spare) / u128::from(read.max(1));
            u64::try_from(wal).unwrap_or(u64::MAX)
        };
        let spare_events = room.events.checked_sub(unsettled.events)?;
        let spare_bytes = room.bytes.checked_sub(unsettled.bytes)?;
        let wal_until_event_limit = wal_to_fill(spare_events, parked.events + unsettled.events);
        let wal_until_byte_limit = wal_to_fill(spare_bytes, parked.bytes + unsettled.bytes);

        let wal_unread = log.end.distance_from(read_to);
        let headroom = wal_until_event_limit.min(wal_until_byte_limit).checked_sub(wal_unread)?;
        (headroom >= wal_until_pressure).then_some(headroom)
    }

    /// Counts a completed write, for the estimate of the headroom.
    pub(super) fn on_parked(&mut self, written: ParkedTotals) {
        if let Some(PressurePeriod { parked, .. }) = &mut self.period {
            parked.events += written.events;
            parked.bytes += written.bytes;
        }
    }

    /// Decides whether to reopen a session whose lookahead is running, and records when it does.
    ///
    /// The lookahead discards what it reads, so its session can no longer confirm anything or
    /// release WAL. A new session can, by parking the events. But reopening makes the server decode
    /// the retained WAL again, so the log must grow by `log.budget` bytes between two such
    /// restarts, or `log.max_outage` must pass.
    pub(super) fn try_abandon_lookahead(&mut self, log: RetainedLog) -> bool {
        let Some(now) = self.observed_at else { return false };
        let is_due = self.can_free_window
            && self.lookahead_abandoned_at.is_none_or(|(end, at)| {
                log.end.distance_from(end) >= log.budget
                    || log.max_outage.is_some_and(|limit| now - at >= limit)
            });
        if is_due {
            self.lookahead_abandoned_at = Some((log.end, now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the headroom before the pressure begins. The relay has read `wal_read` bytes of WAL,
    /// with 100 events of 1,000 bytes each.
    fn headroom(wal_read: u64, budget: u64, room: ParkedTotals) -> Option<u64> {
        let end = Position::new(wal_read, 0);
        let demand = ParkingDemand {
            confirmable: Position::new(0, 0),
            unsettled: ParkedTotals { events: 100, bytes: 100_000 },
            read_to: end,
            room,
            blocked_state: None,
        };
        let mut pressure = WalPressure::default();
        pressure.update(RetainedLog { end, budget, max_outage: None }, Some(demand));
        pressure.status.unwrap().parking_headroom
    }

    #[test]
    fn the_headroom_ends_at_the_first_limit_even_if_the_wal_is_smaller_than_its_events() {
        let room = ParkedTotals { events: 1100, bytes: 1 << 30 };
        assert_eq!(headroom(50_000, 60_000, room), Some(500_000));
        let room = ParkedTotals { events: 1100, bytes: 300_000 };
        assert_eq!(headroom(50_000, 60_000, room), Some(100_000));
    }

    #[test]
    fn there_is_no_headroom_if_the_backlog_outgrows_the_store_before_parking_begins() {
        // The store has room for the events of 2,000,000 bytes of WAL.
        let room = ParkedTotals { events: 1000, bytes: 1 << 30 };
        assert_eq!(headroom(200_000, 1_900_000, room), Some(1_800_000));
        assert_eq!(headroom(200_000, 2_100_000, room), None);

        let too_small_already = ParkedTotals { events: 99, bytes: 1 << 30 };
        assert_eq!(headroom(200_000, 100_000, too_small_already), None);
    }
}
