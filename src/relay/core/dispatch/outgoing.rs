//! Queues the events of one sink, and decides when each is handed to the sink's client.
//!
//! ```text
//! push ─▶ lane (`order`) ─▶ adaptive batching (Kafka) or request slots (HTTP, NATS) ─▶ rate limit ─▶ sink
//! ```
//!
//! An event that is queued here or in flight is a *delivery*. Within a lane, deliveries are sent in the order in which they
//! were pushed. Parking takes unsent events back when they must wait, and later pushes them again as *retries*. A *probe*
//! is an event that is sent to test whether a failing key or destination has recovered. An event is *in doubt* if it was
//! transmitted and has no outcome, so that the broker may or may not have it.
//!
//! [`reports`] handles the sink's answers, and [`status`] describes the sink to operators.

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

/// Limits how often rejections are logged, because a full broker queue can reject a thousand keys at once.
const REFUSALS_EVERY: Duration = Duration::from_secs(1);

/// A sink with its queued events, limits and circuit breakers. It outlives a session.
#[derive(Debug)]
pub struct Outgoing {
    pub index: SinkIndex,
    pub name: String,
    pub sink: Sink,
    pub metrics: SinkMetrics,
    mailbox: Mailbox,
    reports: Vec<Report>,
    /// All deliveries, in their lanes.
    order: Order<Unsettled>,
    /// The sink had no room for an event, and has not reported since that it has room again.
    is_full: bool,
    /// Enforces the setting `max_rate`, if it is set.
    rate: Option<Rate>,
    /// The rate limiter is delaying an event.
    is_limited: bool,
    batching: Option<Batching>,
    blocked: Blocked,
    pub breakers: Breakers,
    /// Schedules the deliveries that `order` has released. It is `None` unless the sink makes one request per event.
    slots: Option<RequestSlots>,
    /// Limits how often events that keep failing are retried within their lane.
    budget: RetryBudget,
    /// Since when this sink's events have filled most of the window, if they do.
    saturated_since: Option<Instant>,
    /// Events that this process has transmitted without learning the outcome.
    pub(in crate::relay::core) doubts: Doubts,
    /// The deliveries that the sink has reported as never reaching the broker. They are not in doubt when it resets.
    withdrawn: HashSet<DeliveryId>,
    /// [`Self::evict_all`] has been called since the sink became unreachable, and it still is unreachable.
    is_emptied: bool,
    refusals: LogLimit,
    /// Records OpenTelemetry spans, if they are enabled.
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
        rate_limiter: Option<Rate>,
        traffic_statistics: Board,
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
            rate: rate_limiter,
            is_limited: false,
            batching: None,
            spans: None,
            is_emptied: false,
            refusals: LogLimit::new(REFUSALS_EVERY),
            board: traffic_statistics,
        }
    }

    /// Enables adaptive batching, unless the sink has a rate limit. A rate limit already sends events in bursts, and
    /// would starve the last lanes if events were grouped by lane.
    pub fn batch_adaptively(&mut self, max_delay: Duration) {
        self.batching = self.rate.is_none().then(|| Batching::new(max_delay));
    }

    /// Forgets the events of the previous session, so that they are not sent and reports about them are ignored.
    pub fn begin_session(&mut self) {
        self.doubt_in_flight();
        self.order.clear();
        self.prune_slots();
    }

    /// Queues an event at the end of its lane.
    pub fn push(&mut self, unsettled: Unsettled, now: Instant) {
        let (lane, is_open) = self.sink.lane(&unsettled.event);
        if unsettled.was_rejected() {
            self.metrics.resent.inc();
        }
        let id = self.order.push(unsettled, lane, is_open, now);
        if let Some(batching) = &mut self.batching {
            batching.push(lane, id, now);
        }
    }

    /// Removes and returns the unsent events that have to wait. Those that `must_wait` selects come without a failure.
    /// The others are for a blocked destination, and come with its failure.
    pub fn take_waiting(
        &mut self,
        must_wait: impl Fn(&Unsettled) -> bool,
        now: Instant,
    ) -> Vec<(Unsettled, Option<Failure>)> {
        let Self { order, blocked, .. } = self;
        let is_blocked = |unsettled: &Unsettled, is_lane_closed| {
            let destination = unsettled.event.destination.name();
            is_lane_closed && blocked.failure(&destination).is_some()
        };
        let taken = order.take_if(now, |unsettled, is_lane_closed| {
            must_wait(unsettled) || is_blocked(unsettled, is_lane_closed)
        });

        let with_reason = |unsettled: Unsettled| {
            let reason = match blocked.failure(&unsettled.event.destination.name()) {
                Some(failure) if !must_wait(&unsettled) => Some(failure.clone()),
                _ => None,
            };
            (unsettled, reason)
        };
        let taken: Vec<_> = taken.into_iter().map(with_reason).collect();
        if !taken.is_empty() {
            self.prune_slots();
        }
        taken
    }

    /// If the sink is unreachable, removes all unsent events and returns them with the sink's failure. The client is
    /// told to withdraw the events in flight, which a later call then returns.
    pub fn take_all(&mut self, now: Instant) -> Option<(Vec<Unsettled>, Failure)> {
        let failure = self.blocked.whole()?.clone();
        self.sink.give_back();
        self.is_emptied = true;
        let events = self.order.take_if(now, |_, _| true);
        self.prune_slots();
        Some((events, failure))
    }

    /// Removes and returns the unsent events whose circuit breaker is open, each with its failure, unless `stays` selects them.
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
        let events = self.order.take_if(now, |unsettled, _| {
            let (lane, _) = self.sink.lane(&unsettled.event);
            let Some(reason) = self.breakers.why_open(&unsettled.event, Some(lane)) else {
                return false;
            };
            if stays(unsettled) {
                return false;
            }
            reasons.push(reason.clone());
            true
        });
        self.prune_slots();
        events.into_iter().zip(reasons).collect()
    }

    /// How many parallel requests the destination is known to accept. It is `None` unless the sink makes one request per event.
    pub fn concurrency(&self, destination: &Destination) -> Option<usize> {
        self.slots.as_ref().map(|it| it.concurrency(destination))
    }

    /// Removes the deliveries that have left `order` from the queues of the request slots.
    fn prune_slots(&mut self) {
        if let Some(slots) = &mut self.slots {
            slots.retain(|id| self.order.get(*id).is_some());
        }
    }

    /// Ends the sink's backoffs and resets its adaptive limits, because an operator has requested a retry.
    pub fn end_backoffs(&mut self) {
        self.sink.hurry();
        if let Some(slots) = &mut self.slots {
            slots.reset_limits();
        }
    }

    /// If the sink is unreachable and has a retry in flight, withdraws all events from its client. They stay queued here.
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
        let is_acknowledged = false;
        // The newest is removed first, so that no removal releases another cancelled event in the same lane.
        for id in self.order.find(is_cancelled).into_iter().rev() {
            let Some(delivery) = self.order.settle(id, is_acknowledged, now) else { continue };
            if delivery.is_in_flight() {
                self.doubts.add(&delivery.event);
            }
            cancelled.push(delivery.event);
        }
        self.prune_slots();
        cancelled
    }

    /// Whether an event is in flight to this destination.
    pub fn has_out(&self, destination: &Destination) -> bool {
        self.order.is_any_out(|unsettled| unsettled.event.destination == *destination)
    }

    /// Whether the sink has a new or resent event whose destination is not blocked. Retries and probes do not count,
    /// because they are likely to fail again.
    pub fn is_moving(&self) -> bool {
        let is_deliverable = |unsettled: &Unsettled| {
            let destination = unsettled.event.destination.name();
            matches!(unsettled.origin, Origin::Live { .. } | Origin::Resent { .. })
                && self.blocked.reason(&destination).is_none()
        };
        self.order.events().any(is_deliverable)
    }

    /// Whether all its events are for open breakers, so that no acknowledgement is expected.
    pub fn has_only_probes(&self) -> bool {
        let lane = None; // The breakers of single partitions are ignored.
        self.events().all(|event| self.breakers.why_open(event, lane).is_some())
    }

    pub fn has_blocked(&self) -> bool {
        self.blocked.has_destinations()
    }

    /// Whether [`Self::evict_all`] has been called during the sink's current outage. It must then be called again,
    /// because the events that were in flight return to their lanes later, and would hold back the confirmed position.
    pub fn is_emptied(&self) -> bool {
        self.is_emptied
    }

    /// Whether the sink has reported itself as blocked for all destinations.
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
        // The breaker of the whole sink has no destination name.
        let mut open_breakers = self.breakers.open();
        self.is_away() || open_breakers.any(|(name, _)| name.is_none_or(|name| name == destination))
    }

    /// The failure with which the sink has reported itself, or else one of its destinations, as unavailable.
    pub fn unavailability(&self) -> Option<&Failure> {
        self.blocked.unavailability()
    }

    /// The lane of the event's Kafka partition, which can fail on its own. It is `None` for other sinks.
    pub fn partition(&mut self, event: &RoutedEvent) -> Option<Lane> {
        // Only Kafka, whose lanes are partitions, uses slow start.
        if self.sink.lanes() != Lanes::SlowStart {
            return None;
        }
        let (lane, _) = self.sink.lane(event);
        Some(lane)
    }

    /// The events that are queued for the sink or in flight.
    pub fn events(&self) -> impl Iterator<Item = &RoutedEvent> {
        self.order.events().map(|it| &it.event)
    }

    /// Lists where each delivery came from, such as the source, the store or a resend.
    pub fn origins(&self) -> impl Iterator<Item = Origin> {
        self.order.events().map(|it| it.origin)
    }

    /// How many probes of the lookahead are queued or in flight.
    pub fn probes(&self) -> usize {
        self.origins().filter(|it| *it == Origin::Probe).count()
    }

    /// Whether a dead letter that exists only in memory is queued or in flight.
    pub fn has_letters(&self) -> bool {
        self.order.events().any(|unsettled| {
            let is_from_source = unsettled.origin.number().is_some();
            unsettled.event.route == RouteIndex::DEAD_LETTER && is_from_source
        })
    }

    /// The earliest time at which a delayed event may be sent, or `None` if no event waits for a timer.
    pub fn next_due(&self) -> Option<Instant> {
        let backoff_due = self.order.next_due();
        let rate_due = if self.is_limited { self.rate.as_ref().map(Rate::due) } else { None };
        let slot_due =
            if self.is_full { None } else { self.slots.as_ref().and_then(RequestSlots::next_due) };
        let batch_due = self.batching.as_ref().and_then(Batching::next_due);
        [backoff_due, rate_due, slot_due, batch_due].into_iter().flatten().min()
    }

    pub fn unsettled(&self) -> usize {
        self.order.unsettled()
    }

    /// Hands the sink every event that may be sent now, as far as it has room.
    pub fn dispatch(&mut self, load: Load, now: Instant) {
        self.order.wake(now);
        // Report how many rejections were left out of the log.
        if let Some(events) = self.refusals.rest(now) {
            warn!(sink = self.name, events, "more events were rejected and will be retried");
        }
        if !self.is_full {
            // `enqueue` sets this again if the rate limit still delays an event.
            self.is_limited = false;
        }

        // While the sink sends events one by one to find out which is rejected, there is nothing to batch.
        let load = if self.order.pace() == Pace::SlowStart { load } else { Load::Urgent };
        let is_due = match &mut self.batching {
            Some(batching) => {
                batching.settle(|id| self.order.get(id).is_some(), now);
                batching.release(load, now)
            }
            None => true,
        };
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
            && !self.batching.as_ref().is_some_and(|batching| batching.holds(lane))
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
            let lane = None; // A sink with request slots has no partition breakers.
            let is_retry = origin.retry().is_some();
            let is_probe = self.breakers.has_failed(event)
                || (is_retry && self.breakers.why_open(event, lane).is_some());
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

    /// Offers one delivery to the sink. Returns whether the rate limit allowed that, and the sink had room.
    fn enqueue(&mut self, id: DeliveryId, now: Instant) -> bool {
        self.is_limited = self.rate.as_mut().is_some_and(|rate| !rate.take(now));
        if self.is_limited {
            return false;
        }
        let Some(delivery) = self.order.get(id) else { return false };

        self.is_full = !self.sink.enqueue(id, delivery.lane, &delivery.event.event);
        if self.is_full {
            if let Some(rate_limiter) = &mut self.rate {
                rate_limiter.give_back();
            }
            return false;
        }
        self.order.mark_sent(id);
        true
    }
}
