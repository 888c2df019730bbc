//! Decides when events are parked during an outage, so that the source can release its log, which
//! is PostgreSQL's WAL.
//!
//! Events for an unavailable destination normally stay in the WAL. *Pressure* begins once such an
//! event has waited for a while and the slot's lag exceeds `wal_budget`. Parking writes to the same
//! database, so the bytes that it adds, its *cost*, have a *cap*: a fraction of the WAL that
//! parking would release. The parking allowance is the unused part of that cap.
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

use tokio::time::Instant;
use tracing::{info, warn};

use crate::outbox::{OutboxEvent, Position};
use crate::primitives::sabotage::{self, Fault};
use crate::relay::parked::ParkedTotals;
use crate::relay::report::state::{BudgetState, BudgetStatus};
use crate::relay::source::RetainedLog;
use crate::routing::SinkIndex;

/// Pressure begins only after an outage of this length, even if the lag already exceeds the budget.
/// Most outages end sooner.
const MIN_OUTAGE_DURATION: Duration = Duration::from_secs(30);
/// The state is discarded after this long without a session, because the outage may have ended
/// under another instance.
const MAX_SESSION_GAP: Duration = Duration::from_secs(60);
/// The bytes of a stored row besides its event, including the indexes.
const ROW_OVERHEAD_BYTES: u64 = 600;
/// The cap is the WAL that parking would release, divided by this. If a server's WAL consists
/// mostly of events, unlimited parking would fill its disk even sooner than the retained WAL does.
const CAP_DIVISOR: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct WalPressure {
    /// The ID of the oldest unsettled event, and since when its destination has been unavailable.
    waiting: Option<(String, Instant)>,
    period: Option<PressurePeriod>,
    /// When [`Self::observe_oldest`] was last called.
    observed_at: Option<Instant>,
    /// What the relay's status shows about the budget, as of the last tick.
    pub(super) status: Option<BudgetStatus>,
    /// The bytes that may be parked until the next tick.
    pub(super) allowance: u64,
    /// All events in memory can be parked now, because the allowance covers them and the store is
    /// not full.
    pub(super) fits_cap: bool,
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
    pub(super) confirmed: Position,
    /// The events in memory, which precede `read_to`.
    pub(super) unsettled: ParkedTotals,
    /// The position up to which the relay has read the log.
    pub(super) read_to: Position,
    /// What the store can still take.
    pub(super) room: ParkedTotals,
    /// What keeps parking from releasing the log: [`BudgetState::Halted`] or
    /// [`BudgetState::StoreUnavailable`].
    pub(super) blocked_state: Option<BudgetState>,
}

/// Estimates how many bytes parking this event adds to the database.
pub(super) fn parking_cost(event: &OutboxEvent) -> u64 {
    event.tuple.size() as u64 + ROW_OVERHEAD_BYTES
}

fn total_cost(totals: ParkedTotals) -> u64 {
    totals.bytes + totals.events * ROW_OVERHEAD_BYTES
}

impl WalPressure {
    /// Whether events may be parked now, so that those queued for unavailable destinations must be
    /// taken back from the sinks.
    pub(super) fn requires_eviction(&self) -> bool {
        self.allowance > 0
    }

    /// Withdraws the last session's allowance, and forgets the outage too if that session ended
    /// more than [`MAX_SESSION_GAP`] ago.
    pub(super) fn begin_session(&mut self, now: Instant) {
        if self.observed_at.is_some_and(|at| now > at + MAX_SESSION_GAP) {
            *self = Self::default();
        }
        self.clear_allowance();
    }

    /// Withdraws the allowance until the next [`Self::update`], without ending the pressure.
    pub(super) fn clear_allowance(&mut self) {
        self.status = None;
        self.allowance = 0;
        self.fits_cap = false;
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
        confirmed: Position,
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

        let lag = log.end.distance_from(confirmed);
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
                start_position: confirmed,
                parked: ParkedTotals::default(),
            });
        }
    }

    /// Whether the state is waiting or under pressure. Only then does [`Self::update`] need a
    /// [`ParkingDemand`].
    pub(super) fn has_outage(&self) -> bool {
        self.waiting.is_some() || self.period.is_some()
    }

    /// Recomputes the allowance and the status. `demand` is `None` if there is no outage.
    pub(super) fn update(&mut self, log: RetainedLog, demand: Option<ParkingDemand>) {
        let status = self.status.insert(BudgetStatus {
            bytes: log.budget,
            max_outage_seconds: log.max_outage.map(|limit| limit.as_secs()),
            ..BudgetStatus::default()
        });
        self.allowance = 0;
        self.fits_cap = false;
        let Some(ParkingDemand { confirmed, unsettled, read_to, room, blocked_state }) = demand
        else {
            return;
        };
        // Before the pressure begins, calculate as if it began now, for the estimate in the status.
        let (start_position, parked) = match &self.period {
            Some(period) => (period.start_position, period.parked),
            None => (confirmed, ParkedTotals::default()),
        };

        // A halted relay gets no allowance. A relay whose store is unavailable does get one,
        // because it must keep trying to write, or it would never notice that the store has
        // recovered.
        if self.period.is_some() && blocked_state != Some(BudgetState::Halted) {
            let cap = log.end.distance_from(start_position) / CAP_DIVISOR;
            self.allowance = cap.saturating_sub(total_cost(parked));
            let store_has_room = room.events > 0 && room.bytes > 0;
            self.fits_cap = self.allowance >= total_cost(unsettled) && store_has_room;
        }
        status.state = match blocked_state {
            _ if self.period.is_none() => BudgetState::Waiting,
            Some(blocked_state) => blocked_state,
            None if !self.fits_cap => BudgetState::Capped,
            None => BudgetState::Parking,
        };

        // Estimate how much more WAL can be written before the store is full, if events keep their
        // share of the WAL. There is no estimate if their cost exceeds the cap for the WAL read so
        // far, because parking could then not keep up.
        let read = ParkedTotals {
            events: parked.events + unsettled.events,
            bytes: parked.bytes + unsettled.bytes,
        };
        let wal_read = read_to.distance_from(start_position);
        if blocked_state.is_none() && total_cost(read) <= wal_read / CAP_DIVISOR {
            let wal_per_event = wal_read / read.events.max(1);
            let wal_per_byte = wal_read / read.bytes.max(1);
            let spare_events = room.events.saturating_sub(unsettled.events);
            let spare_bytes = room.bytes.saturating_sub(unsettled.bytes);
            let wal_until_full = wal_per_event
                .saturating_mul(spare_events)
                .min(wal_per_byte.saturating_mul(spare_bytes));
            let wal_unread = log.end.distance_from(read_to);
            status.parking_headroom = wal_until_full.checked_sub(wal_unread);
        }
    }

    /// Charges a completed write to the allowance.
    pub(super) fn on_parked(&mut self, written: ParkedTotals) {
        self.allowance = self.allowance.saturating_sub(total_cost(written));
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
        let is_due = self.fits_cap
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
