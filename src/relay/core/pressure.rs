//! Decides when an outage parks events, so that the source can release its log (`wal_budget`). It outlives a session.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use crate::outbox::{OutboxEvent, Position};
use crate::primitives::sabotage::{self, Fault};
use crate::relay::parked::ParkedTotals;
use crate::relay::report::state::{BudgetState, BudgetStatus};
use crate::relay::source::RetainedLog;
use crate::routing::SinkIndex;

/// Most outages end sooner, even if a backlog has already exceeded the budget.
const MIN_WAIT: Duration = Duration::from_secs(30);
/// After a longer time without a session, another relay may have seen the outage end.
const MAX_SESSION_GAP: Duration = Duration::from_secs(60);
/// The bytes of a stored row besides its event, including the indexes.
const ROW_OVERHEAD: u64 = 600;
/// Parking may cost this fraction of the log. A server that writes mostly events would otherwise fill its disk sooner.
const CAP_DIVISOR: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct WalPressure {
    /// The ID of the oldest unsettled event, and since when its destination has been unavailable.
    waiting: Option<(String, Instant)>,
    period: Option<PressurePeriod>,
    observed_at: Option<Instant>,
    /// As of the last tick.
    pub(super) status: Option<BudgetStatus>,
    /// The bytes that may be parked until the next tick.
    pub(super) allowance: u64,
    /// The allowance covers all events in memory, and the store has room.
    pub(super) fits_cap: bool,
    /// The end of the log when a lookahead was last abandoned.
    reopened_at: Option<Position>,
}

#[derive(Debug)]
struct PressurePeriod {
    event: WaitingEvent,
    began: Instant,
    /// The confirmed position at that time.
    from: Position,
    parked: ParkedTotals,
}

/// The oldest unsettled event.
#[derive(Debug)]
pub(super) struct WaitingEvent {
    pub(super) id: String,
    pub(super) sink: SinkIndex,
    pub(super) destination: String,
    /// For how long its destination is known to have failed, even before this process. `None` if it is available.
    pub(super) unavailable_for: Option<Duration>,
}

/// What would have to be parked.
#[derive(Clone, Copy, Debug)]
pub(super) struct ParkingDemand {
    pub(super) confirmed: Position,
    /// The events in memory, which precede `read_to`.
    pub(super) unsettled: ParkedTotals,
    pub(super) read_to: Position,
    /// What the store can still take.
    pub(super) room: ParkedTotals,
    pub(super) obstacle: Option<BudgetState>,
}

pub(super) fn parking_cost(event: &OutboxEvent) -> u64 {
    event.tuple.size() as u64 + ROW_OVERHEAD
}

fn total_cost(totals: ParkedTotals) -> u64 {
    totals.bytes + totals.events * ROW_OVERHEAD
}

impl WalPressure {
    /// Whether events must be withdrawn from unavailable destinations.
    pub(super) fn evicts(&self) -> bool {
        self.allowance > 0
    }

    pub(super) fn begin_session(&mut self, now: Instant) {
        if self.observed_at.is_some_and(|at| now > at + MAX_SESSION_GAP) {
            *self = Self::default();
        }
        self.pause();
    }

    /// Nothing is parked until the next [`WalPressure::update`].
    pub(super) fn pause(&mut self) {
        self.status = None;
        self.allowance = 0;
        self.fits_cap = false;
    }

    /// Ends the pressure if its destination has recovered since the given time. A lower lag does not end it: the slot releases
    /// WAL only after repeated confirmations.
    pub(super) fn end_if(&mut self, has_recovered: impl FnOnce(&WaitingEvent, Instant) -> bool) {
        if self.period.take_if(|it| has_recovered(&it.event, it.began)).is_some() {
            info!("WAL pressure has ended");
        }
    }

    pub(super) fn observe_oldest(
        &mut self,
        oldest: Option<WaitingEvent>,
        log: RetainedLog,
        confirmed: Position,
        now: Instant,
    ) {
        self.observed_at = Some(now);
        let oldest = oldest.filter(|_| self.period.is_none());
        self.waiting.take_if(|(id, _)| oldest.as_ref().is_none_or(|it| it.id != *id));
        let Some(event @ WaitingEvent { unavailable_for: Some(known), .. }) = oldest else {
            return;
        };
        let (_, since) = self.waiting.get_or_insert_with(|| (event.id.clone(), now));
        let lag = log.end.distance_from(confirmed);
        let has_waited = known.max(now - *since) >= MIN_WAIT.min(sabotage::max_wait());
        if lag > log.budget && has_waited && !sabotage::active(Fault::IgnoreWalBudget) {
            warn!(
                lag,
                budget = log.budget,
                destination = event.destination,
                "WAL pressure: the slot lag exceeds `wal_budget`"
            );
            self.period = Some(PressurePeriod {
                event,
                began: now,
                from: confirmed,
                parked: ParkedTotals::default(),
            });
        }
    }

    /// Whether [`WalPressure::update`] needs a demand.
    pub(super) fn has_outage(&self) -> bool {
        self.waiting.is_some() || self.period.is_some()
    }

    pub(super) fn update(&mut self, log: RetainedLog, demand: Option<ParkingDemand>) {
        let status =
            self.status.insert(BudgetStatus { bytes: log.budget, ..BudgetStatus::default() });
        self.allowance = 0;
        self.fits_cap = false;
        let Some(ParkingDemand { confirmed, unsettled, read_to, room, obstacle }) = demand else {
            return;
        };
        let (from, parked) = self
            .period
            .as_ref()
            .map_or((confirmed, ParkedTotals::default()), |it| (it.from, it.parked));
        // An unwritable store needs an allowance too, or the write would not be retried.
        if self.period.is_some() && obstacle != Some(BudgetState::Halted) {
            self.allowance =
                (log.end.distance_from(from) / CAP_DIVISOR).saturating_sub(total_cost(parked));
            self.fits_cap =
                self.allowance >= total_cost(unsettled) && room.events.min(room.bytes) > 0;
        }
        status.state = match obstacle {
            _ if self.period.is_none() => BudgetState::Waiting,
            Some(obstacle) => obstacle,
            None if !self.fits_cap => BudgetState::Capped,
            None => BudgetState::Parking,
        };
        let read = ParkedTotals {
            events: parked.events + unsettled.events,
            bytes: parked.bytes + unsettled.bytes,
        };
        let span = read_to.distance_from(from);
        if obstacle.is_none() && total_cost(read) <= span / CAP_DIVISOR {
            let lasts = |room: u64, due: u64, read: u64| {
                (span / read.max(1)).saturating_mul(room.saturating_sub(due))
            };
            let headroom = lasts(room.events, unsettled.events, read.events).min(lasts(
                room.bytes,
                unsettled.bytes,
                read.bytes,
            ));
            status.parking_headroom = headroom.checked_sub(log.end.distance_from(read_to));
        }
    }

    pub(super) fn on_parked(&mut self, written: ParkedTotals) {
        self.allowance = self.allowance.saturating_sub(total_cost(written));
        if let Some(PressurePeriod { parked, .. }) = &mut self.period {
            parked.events += written.events;
            parked.bytes += written.bytes;
        }
    }

    /// A session that looks ahead cannot confirm. Returns whether to replace it, which repeats the decoding.
    pub(super) fn abandons_lookahead(&mut self, log: RetainedLog) -> bool {
        let is_due = self.fits_cap
            && self.reopened_at.is_none_or(|at| log.end.distance_from(at) >= log.budget);
        if is_due {
            self.reopened_at = Some(log.end);
        }
        is_due
    }
}
