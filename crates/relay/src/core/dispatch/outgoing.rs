//! Queues the events of one sink, and decides when each is handed to the sink's client.
//!
//! ```text
//! push ─▶ lane (`order`) ─▶ adaptive batching (Kafka) or request slots (HTTP, NATS, SQS, SNS) ─▶ rate limit ─▶ sink
//! ```
//!
//! Within a lane, deliveries are sent in the order in which they were pushed. Parking takes unsent
//! events back when they must wait, and later pushes them again as retries.
//!
//! [`found`] settles the events that the broker already has, before they reach the rate limit.
//! [`updates`] handles the sink's answers, and [`attempts`] counts them in the limits and breakers.
//! [`pause`] keeps an operator's pause, and [`status`] describes the sink to operators.

mod unanswered;
mod pause;
mod attempts;
mod updates;
mod found;
mod status;

use std::collections::HashSet;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::log_limit::LogLimit;
use pgoutbox_primitives::metrics::SinkMetrics;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::{Destination, RouteIndex, RoutedEvent, SinkIndex};
use pgoutbox_sink::{
    Capabilities, DeliveryId, Lane, LaneLimit, Mailbox, Pace, Recall, RecordOffset, SessionNews,
    Sink, SinkUpdate,
};
use tokio::time::Instant;

use self::pause::ActivePause;
use self::unanswered::UnansweredEvents;
pub use self::updates::Outcomes;
use super::batching::{Batching, Load};
use super::blocked::BlockedDestinations;
use super::breakers::Breakers;
use super::lookups::Lookups;
use super::rate::RateLimiter;
use super::returned;
use super::slots::RequestSlots;
use super::spans::SinkSpans;
use crate::core::doubts::InDoubtEvents;
use crate::core::order::{Delivery, DeliveryQueue};
use crate::core::retry_limit::RetryLimiter;
use crate::core::unsettled::{Origin, Unsettled};
use crate::status::board::TrafficBoard;

/// Limits how often rejections are logged, because a full broker queue can reject a thousand keys
/// at once.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// A sink with its queued events, limits and circuit breakers. It outlives a session.
#[derive(Debug)]
pub struct SinkDispatcher {
    pub index: SinkIndex,
    pub name: String,
    pub sink: Sink,
    pub capabilities: Capabilities,
    pub metrics: SinkMetrics,
    pub(super) mailbox: Mailbox,
    /// The buffer for the mailbox's updates, which is reused to save allocations.
    update_buffer: Vec<SinkUpdate>,
    /// All deliveries, in their lanes.
    order: DeliveryQueue<Unsettled>,
    /// The deliveries that the sink has found in the current step, until they are settled.
    found: Vec<(Delivery<Unsettled>, RecordOffset)>,
    /// The sink had no room for an event, and has not reported since that it has room again.
    is_sink_full: bool,
    rate_limiter: Option<RateLimiter>,
    is_rate_limited: bool,
    batching: Option<Batching>,
    blocked: BlockedDestinations,
    /// An operator's pause, during which nothing is handed to the sink.
    pause: Option<ActivePause>,
    pub breakers: Breakers,
    /// Schedules the deliveries that `order` has released. It is `None` unless the sink limits its
    /// concurrent requests.
    slots: Option<RequestSlots>,
    /// Limits how often events that keep failing are retried within their lane.
    retry_limiter: RetryLimiter,
    /// Since when this sink's events have filled most of the window, if they do.
    saturated_since: Option<Instant>,
    /// Events that this process has transmitted without learning the outcome.
    pub(in crate::core) in_doubt: InDoubtEvents,
    /// The events that may still arrive during a pause, although `order` no longer has them in
    /// flight.
    unanswered: UnansweredEvents,
    /// The withdrawn deliveries that, according to the sink, never reached the broker. The next
    /// reset adds all other deliveries in flight to `in_doubt`.
    withdrawn: HashSet<DeliveryId>,
    /// [`Self::evict_all`] has been called since the sink became unreachable, and it still is
    /// unreachable.
    is_evicting: bool,
    rejection_log: LogLimit,
    pub(super) spans: Option<SinkSpans>,
    traffic_statistics: TrafficBoard,
}

impl SinkDispatcher {
    pub fn new(
        index: SinkIndex,
        name: String,
        sink: Sink,
        mailbox: Mailbox,
        metrics: SinkMetrics,
        rate_limiter: Option<RateLimiter>,
        traffic_statistics: TrafficBoard,
    ) -> Self {
        let capabilities = sink.capabilities();
        let Capabilities { lane_limit, concurrency, batch_size, .. } = capabilities;
        let slots = concurrency.map(|max_events| RequestSlots::for_batches(max_events, batch_size));
        Self {
            order: DeliveryQueue::new(lane_limit),
            blocked: BlockedDestinations::new(name.clone()),
            breakers: Breakers::new(name.clone(), slots.as_ref().map(RequestSlots::slot_count)),
            slots,
            retry_limiter: returned::RETRY_LIMITER.scaled(batch_size),
            saturated_since: None,
            in_doubt: InDoubtEvents::default(),
            unanswered: UnansweredEvents::default(),
            withdrawn: HashSet::new(),
            pause: None,
            index,
            name,
            sink,
            capabilities,
            metrics,
            mailbox,
            update_buffer: Vec::new(),
            found: Vec::new(),
            is_sink_full: false,
            rate_limiter,
            is_rate_limited: false,
            batching: None,
            spans: None,
            is_evicting: false,
            rejection_log: LogLimit::new(REJECTION_LOG_INTERVAL),
            traffic_statistics,
        }
    }

    /// Enables adaptive batching, which delays a backlog by up to `max_delay` to form larger
    /// batches. A sink with a rate limit never batches in this way.
    ///
    /// The rate limiter already releases events in bursts. Combining the two would also starve some
    /// lanes: batching sorts the events by lane, so the first lanes would use up each burst.
    pub fn batch_adaptively(&mut self, max_delay: Duration) {
        self.batching = self.rate_limiter.is_none().then(|| Batching::new(max_delay));
    }

    /// Forgets the events of the previous session, so that they are not sent and reports about them
    /// are ignored.
    pub fn begin_session(&mut self) {
        self.abandon_in_flight();
        self.order.clear();
        self.prune_slots();
    }

    /// Makes the sink's client give up its events, because later ones of their keys may take
    /// another way, through another instance or another lane.
    pub fn abort_deliveries(&mut self) {
        if !sabotage::active(Fault::KeepEventsInClient) {
            self.sink.recall(Recall::LostStream);
        }
    }

    /// Queues an event at the end of its lane.
    pub fn push(&mut self, unsettled: Unsettled, now: Instant) {
        let (lane, is_open) = self.sink.lane(&unsettled.event);
        if unsettled.was_rejected() {
            self.metrics.retries.inc();
        }
        self.order.push(unsettled, lane, is_open, now);
        if let Some(batching) = &mut self.batching {
            batching.on_queued();
        }
    }

    /// Removes and returns the unsent events that have to wait in parking. There are two kinds:
    ///
    /// - Events that `must_wait` selects, for example because an earlier event of their key has
    ///   failed, come with `None`.
    /// - Other events whose lane is closed and whose destination is blocked come with that
    ///   destination's failure.
    pub fn take_waiting(
        &mut self,
        must_wait: impl Fn(&Unsettled) -> bool,
        now: Instant,
    ) -> Vec<(Unsettled, Option<Failure>)> {
        let Self { order, blocked, .. } = self;
        let is_blocked = |unsettled: &Unsettled, is_lane_closed| {
            let destination = unsettled.event.destination.name();
            is_lane_closed && blocked.destination_failure(&destination).is_some()
        };
        let taken = order.take_if(now, |unsettled, is_lane_closed| {
            must_wait(unsettled) || is_blocked(unsettled, is_lane_closed)
        });

        let with_reason = |unsettled: Unsettled| {
            let reason = match blocked.destination_failure(&unsettled.event.destination.name()) {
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

    /// If the broker is unreachable, removes all unsent events and returns them with the sink's
    /// failure. It also tells the client to withdraw the events in flight. Those come back later,
    /// so the caller must call this method again to get them.
    pub fn evict_all(&mut self, now: Instant) -> Option<(Vec<Unsettled>, Failure)> {
        let failure = self.blocked.sink_failure()?.clone();
        self.sink.recall(Recall::Outage);
        self.is_evicting = true;
        Some((self.take_unsent(now), failure))
    }

    /// Removes and returns the unsent events whose circuit breaker is open, each with its failure,
    /// unless `stays` selects them.
    pub fn evict_from_open_breakers(
        &mut self,
        mut stays: impl FnMut(&Unsettled) -> bool,
        now: Instant,
    ) -> Vec<(Unsettled, Failure)> {
        // Give the free request slots to queued events before the rest are evicted. An event that
        // has not failed yet is the best test of whether its destination has recovered.
        if self.accepts_events() {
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

    /// How many events the destination is known to accept at once. It is `None` unless the sink has
    /// request slots.
    pub fn concurrency(&self, destination: &Destination) -> Option<usize> {
        self.slots.as_ref().map(|it| it.concurrency(destination))
    }

    /// Removes the deliveries that have left `order` from the queues of the request slots.
    fn prune_slots(&mut self) {
        if let Some(slots) = &mut self.slots {
            slots.retain(|id| self.order.get(*id).is_some());
        }
    }

    /// Ends the sink's backoffs and resets its adaptive limits, because an operator has requested a
    /// retry.
    pub fn end_backoffs(&mut self) {
        self.sink.inform(SessionNews::RetryRequested);
        if let Some(slots) = &mut self.slots {
            slots.reset_limits();
        }
    }

    /// If a retry is in flight to an unreachable broker, withdraws all events from the sink's
    /// client. They stay queued here.
    pub fn withdraw_retries(&mut self) {
        if self.is_down() && self.order.is_any_in_flight(|event| event.origin.retry().is_some()) {
            self.sink.recall(Recall::Outage);
        }
    }

    /// Permanently removes and returns the events that `is_cancelled` selects. If one is in flight,
    /// its outcome will be ignored.
    pub fn cancel(
        &mut self,
        is_cancelled: impl FnMut(&Unsettled) -> bool,
        now: Instant,
    ) -> Vec<Unsettled> {
        let mut cancelled = Vec::new();
        let is_acknowledged = false;
        // `order.end_delivery` removes a delivery, which lets the next one in its lane become ready
        // to send. Removing the newest first ensures that this next one is never a
        // cancelled event.
        for id in self.order.find(is_cancelled).into_iter().rev() {
            self.abandon(id);
            let delivery = self.order.end_delivery(id, is_acknowledged, now);
            cancelled.extend(delivery.map(|delivery| delivery.event));
        }
        self.prune_slots();
        cancelled
    }

    /// Whether an event is in flight to this destination.
    pub fn has_in_flight_to(&self, destination: &Destination) -> bool {
        self.order.is_any_in_flight(|unsettled| unsettled.event.destination == *destination)
    }

    /// Whether the sink is not paused, and has a new or resent event whose destination is not
    /// blocked. Retries and lookahead probes do not count, because they are likely to fail again.
    pub fn has_deliverable_events(&self) -> bool {
        let is_deliverable = |unsettled: &Unsettled| {
            let destination = unsettled.event.destination.name();
            matches!(unsettled.origin, Origin::Live { .. } | Origin::Resent { .. })
                && self.blocked.reason(&destination).is_none()
        };
        !self.is_paused() && self.order.events().any(is_deliverable)
    }

    /// Whether every queued or in-flight event has an open circuit breaker, for its destination or
    /// the whole sink. Such events only serve as test events, so no acknowledgement is expected.
    pub fn has_only_test_events(&self) -> bool {
        let lane = None; // The breakers of single partitions are ignored.
        self.events().all(|event| self.breakers.why_open(event, lane).is_some())
    }

    pub fn has_blocked_destinations(&self) -> bool {
        self.blocked.has_destinations()
    }

    /// Whether [`Self::evict_all`] has been called during the sink's current outage. It must then
    /// be called again, because the events that were in flight return to their lanes later, and
    /// would hold back the confirmed position.
    pub fn is_evicting(&self) -> bool {
        self.is_evicting
    }

    /// Whether the sink has reported itself as blocked for all destinations.
    pub fn is_down(&self) -> bool {
        self.blocked.sink_failure().is_some()
    }

    /// Whether the sink is down or paused.
    pub fn is_unreachable(&self) -> bool {
        self.is_paused() || self.is_down()
    }

    /// Whether events may be offered to the sink's client. Every path to [`Self::enqueue`] must
    /// check this.
    fn accepts_events(&self) -> bool {
        !self.is_sink_full && !self.is_paused()
    }

    pub fn is_connected(&self) -> bool {
        self.mailbox.is_connected()
    }

    /// Whether this destination is reported as unavailable, or has failed since its last response.
    pub fn is_failing(&self, destination: &str) -> bool {
        self.breakers.is_failing(destination)
            || self.blocked.destination_failure(destination).is_some_and(Failure::is_unavailability)
    }

    /// Whether the broker is unreachable, or a circuit breaker is open for the sink or this
    /// destination.
    pub fn is_down_for(&self, destination: &str) -> bool {
        // The breaker of the whole sink has no destination name.
        let mut open_breakers = self.breakers.open_breakers();
        self.is_unreachable()
            || open_breakers.any(|(name, _)| name.is_none_or(|name| name == destination))
    }

    /// The sink's pause, or the failure with which it has reported itself, or else one of its
    /// destinations, as unavailable.
    pub fn unavailability(&self) -> Option<&Failure> {
        self.pause_failure().or_else(|| self.blocked.unavailability())
    }

    /// The lane of the event's Kafka partition, which can fail on its own. It is `None` for other
    /// sinks.
    pub fn partition(&mut self, event: &RoutedEvent) -> Option<Lane> {
        // `LaneLimit::SlowStart` serves only to recognize the Kafka sink here: no other sink limits
        // its lanes in that way.
        if self.capabilities.lane_limit != LaneLimit::SlowStart {
            return None;
        }
        let (lane, _) = self.sink.lane(event);
        Some(lane)
    }

    /// The events that are queued for the sink or in flight.
    pub fn events(&self) -> impl Iterator<Item = &RoutedEvent> {
        self.order.events().map(|it| &it.event)
    }

    pub fn origins(&self) -> impl Iterator<Item = Origin> {
        self.order.events().map(|it| it.origin)
    }

    pub fn lookahead_probe_count(&self) -> usize {
        self.origins().filter(|it| *it == Origin::LookaheadProbe).count()
    }

    /// Whether an event is on its way to a dead-letter destination, and has not been parked in the
    /// store.
    pub fn has_unstored_dead_letters(&self) -> bool {
        self.order.events().any(|unsettled| {
            let is_from_source = unsettled.origin.number().is_some();
            unsettled.event.route == RouteIndex::DEAD_LETTER && is_from_source
        })
    }

    /// The earliest time at which a delayed event may be sent, or `None` if no event waits for a
    /// timer.
    pub fn next_due(&self) -> Option<Instant> {
        let backoff_due = self.order.next_due();
        let rate_due = if self.is_rate_limited {
            self.rate_limiter.as_ref().map(RateLimiter::next_due)
        } else {
            None
        };
        // A full or paused sink could not use a request slot, so no timer is needed. The core runs
        // again when that changes.
        let slot_due = if self.accepts_events() {
            self.slots.as_ref().and_then(RequestSlots::next_due)
        } else {
            None
        };
        let batch_due = self.batching.as_ref().and_then(Batching::next_due);
        [backoff_due, rate_due, slot_due, batch_due].into_iter().flatten().min()
    }

    pub fn outstanding_count(&self) -> usize {
        self.order.outstanding_count()
    }

    /// Hands the sink every event that may be sent now, as far as it has room. `load` determines
    /// how long events may wait to form larger batches. With `lookups`, the sink is first asked
    /// about each event.
    pub(super) fn dispatch(&mut self, load: Load, lookups: Option<&Lookups>, now: Instant) {
        self.order.resume_due_lanes(now);
        if let Some(events) = self.rejection_log.take_suppressed(now) {
            warn!(sink = self.name, events, "more events were rejected and will be retried");
        }
        if !self.is_sink_full {
            // `enqueue` sets this again if the rate limit still delays an event.
            self.is_rate_limited = false;
        }

        // With `Pace::OneByOne`, each lane sends one event at a time, so there is nothing to batch,
        // and `Load::Urgent` turns off the delays.
        let load = if self.order.pace() == Pace::Normal { load } else { Load::Urgent };
        let batching_allows_sending = match &mut self.batching {
            Some(batching) => batching.release(load, now),
            None => true,
        };
        if !batching_allows_sending || !self.accepts_events() {
            return;
        }

        self.fill_slots(now);
        // librdkafka closes a partition's batch after a short linger, so the partition's events
        // must reach it back to back.
        if self.batching.is_some() {
            self.order.sort_ready_by_lane();
        }

        let mut has_sent = false;
        while let Some((id, _, _)) = self.order.peek_ready() {
            if lookups.is_some_and(|lookups| !self.must_send_next(lookups, now)) {
                continue;
            }
            if !self.enqueue(id, now) {
                break;
            }
            has_sent = true;
            self.order.pop_ready();
        }
        if has_sent {
            self.sink.end_batch();
        }
    }

    /// Moves every delivery that its lane allows to be sent into the queue for request slots, and
    /// sends those that get a slot. Does nothing for a sink without request slots.
    fn fill_slots(&mut self, now: Instant) {
        let Some(mut slots) = self.slots.take() else { return };
        while let Some((id, _, Unsettled { event, origin, .. })) = self.order.peek_ready() {
            let lane = None; // A sink with request slots has no partition breakers.
            let is_retry = origin.retry().is_some();
            // After its first failure, an event joins an ordinary batch, unless parking is retrying
            // it. Key probes get batches of their own, which would be nearly empty, because there
            // are few key probes at any time.
            let joins_ordinary_batch = slots.batch_size() > 1
                && !is_retry
                && self.order.get(id).is_some_and(|delivery| delivery.failed_attempts == 1);
            // Key probes, and retries whose breaker is open, are likely to fail. They get only a
            // share of the slots, so that they cannot crowd out the other events.
            let is_probe = (self.breakers.has_key_failed(event) && !joins_ordinary_batch)
                || (is_retry && self.breakers.why_open(event, lane).is_some());
            slots.push(id, &event.destination, is_probe);
            self.order.pop_ready();
        }

        let mut must_end_batch = false;
        while slots.start_next(now, |id| self.enqueue(id, now)) {
            if self.capabilities.batch_size > 1 {
                // Each request is ended separately, or a key probe could join a batch of healthy
                // events and make them fail too.
                self.sink.end_batch();
            } else {
                must_end_batch = true;
            }
        }
        if must_end_batch {
            self.sink.end_batch();
        }
        self.slots = Some(slots);
    }

    /// Offers one delivery to the sink. Returns whether the rate limit allowed that, and the sink
    /// had room.
    fn enqueue(&mut self, id: DeliveryId, now: Instant) -> bool {
        self.is_rate_limited =
            self.rate_limiter.as_mut().is_some_and(|rate| !rate.try_take_token(now));
        if self.is_rate_limited {
            return false;
        }
        let Some(delivery) = self.order.get(id) else { return false };

        self.is_sink_full = !self.sink.enqueue(id, delivery.lane, &delivery.event.event);
        if self.is_sink_full {
            if let Some(rate_limiter) = &mut self.rate_limiter {
                rate_limiter.refund_token();
            }
            return false;
        }
        self.order.record_sent(id);
        true
    }
}
