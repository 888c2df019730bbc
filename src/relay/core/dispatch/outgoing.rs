//! One sink as the relay sees it: the events on their way to it, and what it reports.

mod reports;
mod status;

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

pub use self::reports::Outcomes;
use super::batching::{Batching, Load};
use super::blocked::Blocked;
use super::breakers::Breakers;
use super::rate::Rate;
use super::returned;
use super::slots::RequestSlots;
use super::spans::SinkSpans;
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::metrics::SinkMetrics;
use crate::relay::core::budget::RetryBudget;
use crate::relay::core::doubts::Doubts;
use crate::relay::core::order::Order;
use crate::relay::core::unsettled::{Origin, Unsettled};
use crate::relay::report::board::Board;
use crate::routing::{Destination, RouteIndex, RoutedEvent, SinkIndex};
use crate::sink::{DeliveryId, Lane, Lanes, Mailbox, Pace, Report, Sink};

/// A queue that stays full may refuse a thousand aggregates at once.
const REFUSALS_EVERY: Duration = Duration::from_secs(1);

/// A sink and what the relay keeps for it. It outlives a session of the source.
#[derive(Debug)]
pub struct Outgoing {
    pub index: SinkIndex,
    pub name: String,
    pub sink: Sink,
    pub metrics: SinkMetrics,
    mailbox: Mailbox,
    reports: Vec<Report>,
    order: Order<Unsettled>,
    /// The sink took less than it was given, and has not reported since that it has room.
    is_full: bool,
    /// `max_rate`.
    rate: Option<Rate>,
    /// The rate holds something back.
    is_limited: bool,
    batching: Option<Batching>,
    blocked: Blocked,
    pub breakers: Breakers,
    /// For a sink with one request per event. It has the deliveries that `order` has released.
    slots: Option<RequestSlots>,
    /// For repeated retries within a lane.
    budget: RetryBudget,
    /// Since when its events have filled most of the window.
    saturated_since: Option<Instant>,
    /// Events that this process has transmitted without learning the outcome.
    pub(in crate::relay::core) doubts: Doubts,
    /// The deliveries that the next reset does not leave in doubt.
    withdrawn: HashSet<DeliveryId>,
    /// Its events were taken since it was away, and it still is.
    is_emptied: bool,
    /// Lines about events that were refused and are sent again.
    refusals: LogLimit,
    pub(super) spans: Option<SinkSpans>,
    board: Board,
}

impl Outgoing {
    pub fn new(
        index: SinkIndex,
        name: String,
        sink: Sink,
        mailbox: Mailbox,
        metrics: SinkMetrics,
        rate: Option<Rate>,
        board: Board,
    ) -> Self {
        Self {
            order: Order::new(sink.lanes()),
            blocked: Blocked::new(name.clone()),
            breakers: Breakers::new(name.clone(), sink.concurrency()),
            slots: sink.concurrency().map(RequestSlots::new),
            budget: returned::BUDGET,
            saturated_since: None,
            doubts: Doubts::default(),
            withdrawn: HashSet::new(),
            index,
            name,
            sink,
            metrics,
            mailbox,
            reports: Vec::new(),
            is_full: false,
            rate,
            is_limited: false,
            batching: None,
            spans: None,
            is_emptied: false,
            refusals: LogLimit::new(REFUSALS_EVERY),
            board,
        }
    }

    /// A rate limit already batches, and would starve the last lanes if events were grouped by lane.
    pub fn batch_adaptively(&mut self, max_delay: Duration) {
        self.batching = self.rate.is_none().then(|| Batching::new(max_delay));
    }

    /// A new session: no event of an earlier one is sent any more, and reports about them are ignored.
    pub fn begin_session(&mut self) {
        self.doubt_in_flight();
        self.order.clear();
        self.prune_slots();
    }

    /// Takes the next event.
    pub fn push(&mut self, event: Unsettled, now: Instant) {
        let (lane, is_open) = self.sink.lane(&event.event);
        self.metrics.resent.inc_by(event.was_rejected().into());
        let id = self.order.push(event, lane, is_open, now);
        self.batching.iter_mut().for_each(|it| it.push(lane, id, now));
    }

    /// Takes out what is not with the sink and has to wait: what `waits` says it of, and what is for a destination that
    /// takes nothing; the latter with the reason.
    pub fn take_waiting(
        &mut self,
        waits: impl Fn(&Unsettled) -> bool,
        now: Instant,
    ) -> Vec<(Unsettled, Option<Failure>)> {
        let Self { order, blocked, .. } = self;
        let is_stuck = |event: &Unsettled, is_closed| {
            let destination = event.event.destination.name();
            is_closed && blocked.failure(&destination).is_some()
        };
        let taken =
            order.take_if(now, |event, is_closed| waits(event) || is_stuck(event, is_closed));
        let with_reason = |event: Unsettled| {
            let reason =
                blocked.failure(&event.event.destination.name()).filter(|_| !waits(&event));
            let reason = reason.cloned();
            (event, reason)
        };
        let taken: Vec<_> = taken.into_iter().map(with_reason).collect();
        if !taken.is_empty() {
            self.prune_slots();
        }
        taken
    }

    /// The same for everything, since the sink as a whole takes nothing, for the reason that is given.
    pub fn take_all(&mut self, now: Instant) -> Option<(Vec<Unsettled>, Failure)> {
        let failure = self.blocked.whole()?.clone();
        self.sink.give_back();
        self.is_emptied = true;
        let events = self.order.take_if(now, |_, _| true);
        self.prune_slots();
        Some((events, failure))
    }

    /// Takes out the unsent events of open breakers, each with the reason.
    pub fn evict(
        &mut self,
        mut stays: impl FnMut(&Unsettled) -> bool,
        now: Instant,
    ) -> Vec<(Unsettled, Failure)> {
        // New events are the best probes, so they get the free slots first.
        if !self.is_full {
            self.fill_slots(now);
        }
        let mut reasons = Vec::new();
        let events = self.order.take_if(now, |it, _| {
            let reason = self.breakers.why_open(&it.event, Some(self.sink.lane(&it.event).0));
            reason.filter(|_| !stays(it)).map(|reason| reasons.push(reason.clone())).is_some()
        });
        self.prune_slots();
        events.into_iter().zip(reasons).collect()
    }

    /// `None` unless the sink makes one request per event.
    pub fn concurrency(&self, destination: &Destination) -> Option<usize> {
        self.slots.as_ref().map(|it| it.concurrency(destination))
    }

    fn prune_slots(&mut self) {
        self.slots.iter_mut().for_each(|it| it.retain(|id| self.order.get(*id).is_some()));
    }

    /// An operator has fixed something.
    pub fn end_backoffs(&mut self) {
        self.sink.hurry();
        self.slots.iter_mut().for_each(RequestSlots::reset_limits);
    }

    /// Withdraws retries from the client of an unreachable broker. They stay queued here.
    pub fn withdraw_retries(&mut self) {
        if self.is_away() && self.order.is_any_out(|event| event.origin.retry().is_some()) {
            self.sink.give_back();
        }
    }

    /// Removes events permanently. The outcome of one that is in flight will be ignored.
    pub fn cancel(
        &mut self,
        is_cancelled: impl FnMut(&Unsettled) -> bool,
        now: Instant,
    ) -> Vec<Unsettled> {
        let mut cancelled = Vec::new();
        // From the last, so that none of them moves up in its lane.
        for id in self.order.find(is_cancelled).into_iter().rev() {
            let Some(delivery) = self.order.settle(id, false, now) else { continue };
            if delivery.is_in_flight() {
                self.doubts.add(&delivery.event);
            }
            cancelled.push(delivery.event);
        }
        self.prune_slots();
        cancelled
    }

    /// Whether an event is on its way to this destination.
    pub fn has_out(&self, destination: &Destination) -> bool {
        self.order.is_any_out(|event| event.event.destination == *destination)
    }

    /// Whether it has events that nothing is known to stop. One that was refused before is no sign of that.
    pub fn is_moving(&self) -> bool {
        let may_go = |event: &Unsettled| {
            let destination = event.event.destination.name();
            matches!(event.origin, Origin::Live { .. } | Origin::Resent { .. })
                && self.blocked.reason(&destination).is_none()
        };
        self.order.events().any(may_go)
    }

    /// Whether all its events are for open breakers, so that no acknowledgement is expected.
    pub fn has_only_probes(&self) -> bool {
        self.events().all(|it| self.breakers.why_open(it, None).is_some())
    }

    /// Whether a destination of the sink takes nothing.
    pub fn has_blocked(&self) -> bool {
        self.blocked.has_destinations()
    }

    /// Whether its events were taken since it was away, and it still is. Those that were on their way come back only
    /// now, and would hold the position up.
    pub fn is_emptied(&self) -> bool {
        self.is_emptied
    }

    /// Whether the sink as a whole takes nothing.
    pub fn is_away(&self) -> bool {
        self.blocked.whole().is_some()
    }

    pub fn is_connected(&self) -> bool {
        self.mailbox.is_connected()
    }

    /// Whether this destination is reported as unavailable, or has failed since its last response.
    pub fn is_failing(&self, destination: &str) -> bool {
        self.breakers.is_failing(destination)
            || self.blocked.failure(destination).is_some_and(Failure::is_unavailability)
    }

    /// Whether the broker is unreachable, or a circuit breaker is open for the sink or this destination.
    pub fn is_down_for(&self, destination: &str) -> bool {
        let mut open_breakers = self.breakers.open();
        self.is_away() || open_breakers.any(|(name, _)| name.is_none_or(|name| name == destination))
    }

    /// What the sink itself reports as unavailable.
    pub fn unavailability(&self) -> Option<&Failure> {
        self.blocked.unavailability()
    }

    /// The part of the event's destination that can fail on its own, if there are such parts.
    pub fn partition(&mut self, event: &RoutedEvent) -> Option<Lane> {
        (self.sink.lanes() == Lanes::SlowStart).then(|| self.sink.lane(event).0)
    }

    /// The events that are queued for the sink or in flight.
    pub fn events(&self) -> impl Iterator<Item = &RoutedEvent> {
        self.order.events().map(|it| &it.event)
    }

    pub fn origins(&self) -> impl Iterator<Item = Origin> {
        self.order.events().map(|it| it.origin)
    }

    /// Outstanding probes of the lookahead.
    pub fn probes(&self) -> usize {
        self.origins().filter(|it| *it == Origin::Probe).count()
    }

    /// Whether it has a dead letter that is not stored.
    pub fn has_letters(&self) -> bool {
        self.order
            .events()
            .any(|it| it.event.route == RouteIndex::DEAD_LETTER && it.origin.number().is_some())
    }

    /// When something that came back, or that batching or the rate holds back, may be handed over.
    pub fn next_due(&self) -> Option<Instant> {
        let limited = self.rate.as_ref().filter(|_| self.is_limited).map(Rate::due);
        self.order
            .next_due()
            .into_iter()
            .chain(limited)
            .chain(self.slots.as_ref().filter(|_| !self.is_full).and_then(RequestSlots::next_due))
            .chain(self.batching.as_ref().and_then(Batching::next_due))
            .min()
    }

    pub fn unsettled(&self) -> usize {
        self.order.unsettled()
    }

    /// Hands over all that may be, as far as the sink has room.
    pub fn dispatch(&mut self, load: Load, now: Instant) {
        self.order.wake(now);
        if let Some(events) = self.refusals.rest(now) {
            warn!(sink = self.name, events, "more events were rejected and will be retried");
        }
        self.is_limited &= self.is_full;
        // A sink that looks for a rejected event gets one at a time anyway.
        let load = if self.order.pace() == Pace::SlowStart { load } else { Load::Urgent };
        let is_due = self.batching.as_mut().is_none_or(|it| {
            it.settle(|id| self.order.get(id).is_some(), now);
            it.release(load, now)
        });
        if !is_due || self.is_full {
            return;
        }
        self.fill_slots(now);
        // The client sends as soon as it has anything, so a partition's events must reach it in one burst.
        if let Some(batching) = &self.batching {
            self.order.group_ready(|lane| batching.holds(lane));
        }
        let mut has_sent = false;
        while let Some((id, lane, _)) = self.order.next()
            && !self.batching.as_ref().is_some_and(|it| it.holds(lane))
            && self.enqueue(id, now)
        {
            has_sent = true;
            self.order.pop_ready();
        }
        if has_sent {
            self.sink.seal();
        }
    }

    /// Queues every released delivery for a request slot, and sends those that get one.
    fn fill_slots(&mut self, now: Instant) {
        let Some(mut slots) = self.slots.take() else { return };
        while let Some((id, _, Unsettled { event, origin, .. })) = self.order.next() {
            let is_probe = self.breakers.has_failed(event)
                || origin.retry().is_some() && self.breakers.why_open(event, None).is_some();
            slots.push(id, &event.destination, is_probe);
            self.order.pop_ready();
        }
        let mut has_sent = false;
        while slots.start(now, |id| self.enqueue(id, now)) {
            has_sent = true;
        }
        if has_sent {
            self.sink.seal();
        }
        self.slots = Some(slots);
    }

    /// Returns whether the rate limit allowed the delivery, and the sink took it.
    fn enqueue(&mut self, id: DeliveryId, now: Instant) -> bool {
        self.is_limited = self.rate.as_mut().is_some_and(|rate| !rate.take(now));
        let Some(delivery) = self.order.get(id).filter(|_| !self.is_limited) else { return false };
        self.is_full = !self.sink.enqueue(id, delivery.lane, &delivery.event.event);
        if self.is_full {
            self.rate.iter_mut().for_each(Rate::give_back);
        } else {
            self.order.mark_sent(id);
        }
        !self.is_full
    }
}
