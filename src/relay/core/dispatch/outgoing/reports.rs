//! What a sink's reports mean for its events.

use rand::rngs::SmallRng;
use tokio::time::Instant;
use tracing::{Level, enabled, info, trace, warn};

use super::Outgoing;
use crate::outbox::Place;
use crate::primitives::failure::{Class, Failure, FailureKind, FailureScope};
use crate::primitives::sabotage::{self, Fault};
use crate::primitives::timestamp::Timestamp;
use crate::relay::core::dispatch::returned;
use crate::relay::core::dispatch::slots::LoadSignal;
use crate::relay::core::interface::Now;
use crate::relay::core::order::Delivery;
use crate::relay::core::recorder::{Recorder, dropped_by};
use crate::relay::core::unsettled::{Origin, Unsettled};
use crate::routing::{Destination, RoutedEvent, Router, SinkIndex};
use crate::sink::{DeliveryId, Lane, Outcome, Pace, RecordOffset, Report};

/// What the reports of a sink mean for the rest of the relay.
#[derive(Debug, Default)]
pub struct Outcomes {
    /// Events that need no further delivery.
    pub settled: Vec<(Origin, Place)>,
    /// Destinations that have taken something, if anybody wants to know.
    pub took: Vec<(SinkIndex, Destination)>,
    pub counts_refusals: bool,
    /// The settled events with their ordering keys, while a resend needs them.
    pub acks: Vec<(Origin, Option<u64>, SinkIndex, Destination)>,
    pub lists_acks: bool,
    /// How many events were dropped under `unroutable: drop`.
    pub unroutable: u64,
    /// Events that the broker does not take, each with how often it was tried.
    pub refused: Vec<(Unsettled, Failure, u32)>,
    /// Later events of a refused one may be back.
    pub has_returns: bool,
    /// Destinations that are free again; an empty name is the whole sink.
    pub freed: Vec<(SinkIndex, String)>,
}

impl Outgoing {
    /// Acts on what the sink has reported, and adds to `outcomes` what is for others to do.
    pub(in crate::relay::core) fn take_reports(
        &mut self,
        router: &Router,
        outcomes: &mut Outcomes,
        receipts: &mut Recorder,
        now: Now,
        jitter: &mut SmallRng,
    ) {
        let mut reports = std::mem::take(&mut self.reports);
        self.mailbox.take(&mut reports);
        let mut has_late_outcome = false;
        for report in reports.drain(..) {
            let is_repeat = match &report {
                Report::Outcome(id, outcome) => self.record_attempt(*id, outcome, now.instant),
                _ => false,
            };
            if let Report::Outcome(id, _) = &report {
                has_late_outcome |= self.slots.is_some()
                    && self.order.get(*id).is_some_and(|it| !it.is_in_flight());
            }
            match report {
                Report::Outcome(id, Outcome::Acknowledged) => {
                    self.acknowledged(id, None, outcomes, receipts, now);
                }
                Report::Outcome(id, Outcome::Appended(record)) => {
                    self.acknowledged(id, Some(record), outcomes, receipts, now);
                }
                Report::Outcome(id, Outcome::Rejected(failure)) => {
                    self.metrics.failed(failure.peer_code().unwrap_or("rejected"));
                    self.refused(id, failure, outcomes, now);
                }
                Report::Outcome(id, Outcome::Returned(failure))
                    if returned::is_unroutable(&failure) && self.drops_unroutable(id, router) =>
                {
                    let Some(Unsettled { event, .. }) = self.settle(id, outcomes, now) else {
                        continue;
                    };
                    outcomes.unroutable += 1;
                    receipts.discarded(&event.event, now, || {
                        dropped_by(Some(event.route), failure.peer_code())
                    });
                }
                Report::Outcome(id, Outcome::Returned(failure)) => {
                    self.metrics.failed(failure.peer_code().unwrap_or("returned"));
                    self.returned(id, failure, is_repeat, outcomes, now, jitter);
                }
                Report::Reset(pace) => self.reset(pace, outcomes, now),
                Report::Withdrawn(ids) => self.withdrawn.extend(ids),
                Report::Room => self.is_full = false,
                Report::Relane(lane) => self.relane(lane, now.instant),
                Report::Blocked { destination, failure } => {
                    if let Some(name) = destination.as_ref().filter(|_| failure.is_unavailability())
                    {
                        self.breakers.on_unavailable(name, &failure, now.instant);
                    }
                    self.blocked.add(destination, failure, now.instant);
                }
                Report::Stalled { lane, destination, failure } => {
                    self.breakers.open_partition(lane, destination, failure, now.instant);
                }
                Report::Unblocked { destination } => {
                    self.blocked.remove(&destination);
                    self.is_emptied &= destination.is_some();
                    outcomes.freed.push((self.index, destination.unwrap_or_default()));
                }
            }
        }
        // An outcome after a reset settles a delivery that is queued again.
        if has_late_outcome {
            self.prune_slots();
        }
        self.reports = reports;
    }

    /// Frees the request's slot, and tells the limits and breakers about a failure. Returns whether its key had failed before.
    fn record_attempt(&mut self, id: DeliveryId, outcome: &Outcome, now: Instant) -> bool {
        let mut signal = LoadSignal::Answered;
        let mut is_repeat = false;
        if let Outcome::Returned(failure) | Outcome::Rejected(failure) = outcome {
            signal = match self.order.get(id).map(|it| &it.event.event) {
                // A lost connection says nothing about the key or the load.
                Some(event) if failure.scope() == FailureScope::Sink => {
                    self.breakers.on_unavailable(&event.destination.name(), failure, now);
                    LoadSignal::Nothing
                }
                Some(event) if failure.is_unavailability() => {
                    is_repeat = !self.breakers.on_failure(event, failure, now);
                    let is_overload = failure.kind() != FailureKind::Unavailable
                        || self.breakers.why_open(event, None).is_some();
                    match (is_overload, is_repeat) {
                        (true, false) => LoadSignal::Overloaded(failure),
                        (true, true) => LoadSignal::Repeated(failure),
                        (false, _) => LoadSignal::Nothing,
                    }
                }
                // A sink can reject an invalid event without asking its destination.
                Some(event) if !failure.is_of_event() => {
                    self.breakers.on_response(event);
                    LoadSignal::Answered
                }
                _ => LoadSignal::Nothing,
            };
        }
        self.slots.iter_mut().for_each(|it| it.finish(id, signal, now));
        is_repeat
    }

    /// Whether a returned event should block its key now, instead of being retried in its lane.
    fn must_leave_lane(
        &mut self,
        id: DeliveryId,
        failure: &Failure,
        is_repeat: bool,
        now: Instant,
    ) -> bool {
        let Some(Delivery { event, returns, .. }) = self.order.get(id) else { return false };
        let attempts = returns.saturating_add(1);
        // The key's own backoff has scheduled this retry.
        let is_scheduled = is_repeat && attempts == 1 && event.origin.retry().is_some();
        let delays_live_event = event.origin.ticket().is_some()
            && attempts > 1
            && self
                .order
                .events()
                .any(|it| it.origin.number().is_some() && it.queue() == event.queue());
        returned::is_persistent(failure, attempts)
            || delays_live_event
            || failure.scope() == FailureScope::Unknown
                && (is_scheduled || attempts > 1 && !self.budget.take(now))
    }

    fn drops_unroutable(&self, id: DeliveryId, router: &Router) -> bool {
        self.order.get(id).is_some_and(|it| router.drops_unroutable(it.event.event.route))
    }

    /// The broker has accepted the event. `None` if it was settled before.
    fn settle(&mut self, id: DeliveryId, outcomes: &mut Outcomes, now: Now) -> Option<Unsettled> {
        let Delivery { event: settled, lane, .. } = self.order.settle(id, true, now.instant)?;
        let Unsettled { origin, place, ref event, .. } = settled;
        let closed = self.breakers.on_success(event, lane, now.instant);
        outcomes.freed.extend(closed.map(|name| (self.index, name)));
        self.budget.refill(0.25);
        outcomes.settled.push((origin, place));
        if outcomes.lists_acks {
            outcomes.acks.push((origin, event.ordering_key, self.index, event.destination.clone()));
        }
        if outcomes.counts_refusals {
            outcomes.took.push((self.index, event.destination.clone()));
        }
        Some(settled)
    }

    fn acknowledged(
        &mut self,
        id: DeliveryId,
        record: Option<RecordOffset>,
        outcomes: &mut Outcomes,
        receipts: &mut Recorder,
        now: Now,
    ) {
        let Some(Unsettled { event, origin, .. }) = self.settle(id, outcomes, now) else { return };
        let created = event.event.created_at_micros().map(Timestamp::from_micros);
        receipts.acknowledged(&event, created, &self.name, self.sink.cluster(), record, now.wall);
        self.metrics.delivered.inc();
        // How long it took at first says nothing now.
        if !matches!(origin, Origin::Resent { .. }) {
            self.observe_latency(&event, created, now);
            self.spans.iter().for_each(|it| it.record(&event, Ok(record), now.wall));
        }
    }

    fn observe_latency(&mut self, event: &RoutedEvent, created: Option<Timestamp>, now: Now) {
        let acknowledged = now.wall;
        let metrics = &self.metrics;
        let delay = acknowledged
            .seconds_since(Timestamp::from_micros(event.transaction.commit_time_micros));
        metrics.delivery_seconds.observe(delay);
        if let Some(created) = created {
            metrics.created_delivery_seconds.observe(acknowledged.seconds_since(created));
        }
        self.board.acknowledged(event, delay);
        if enabled!(Level::TRACE) {
            let id = String::from_utf8_lossy(&event.id);
            let destination = event.destination.name();
            let event_type = String::from_utf8_lossy(event.event_type().unwrap_or_default());
            trace!(event = %id, %event_type, %destination, delay, "published");
        }
    }

    /// The broker does not take the event, and another try at once would change nothing.
    fn refused(&mut self, id: DeliveryId, failure: Failure, outcomes: &mut Outcomes, now: Now) {
        if let Some(Delivery { event, returns, .. }) = self.order.settle(id, false, now.instant) {
            self.board.failed(&event.event.destination, &failure);
            // Retries of a parked event would add spans to its trace without limit.
            if matches!(event.origin, Origin::Live { .. }) && !event.was_rejected() {
                self.spans.iter().for_each(|it| it.record(&event.event, Err(&failure), now.wall));
            }
            outcomes.refused.push((event, failure, u32::from(returns) + 1));
        }
    }

    fn returned(
        &mut self,
        id: DeliveryId,
        failure: Failure,
        is_repeat: bool,
        outcomes: &mut Outcomes,
        now: Now,
        jitter: &mut SmallRng,
    ) {
        let Some(Delivery { event, returns, .. }) = self.order.get(id) else { return };
        self.board.failed(&event.event.destination, &failure);
        if failure.is_in_doubt() {
            self.doubts.add(event);
        }
        let event = event.event.id.clone();
        let returns = returns.saturating_add(1);
        if sabotage::IS_POSSIBLE && self.sabotage_returned(id, &failure, outcomes, now) {
            return;
        }
        if self.must_leave_lane(id, &failure, is_repeat, now.instant) {
            return self.refused(id, failure, outcomes, now);
        }
        let pause = returned::backoff(returns, jitter);
        if returns == returned::LOGGED_ATTEMPT
            && let Some(suppressed) = self.refusals.admit(now.instant)
        {
            let event = String::from_utf8_lossy(&event);
            warn!(
                sink = self.name, %event, attempt = returns, ?pause, %failure,
                fix = failure.known_fix().unwrap_or(""), suppressed, "event rejected; retrying with backoff"
            );
        }
        if self.order.give_back(id, now.instant + pause) {
            self.metrics.resent.inc();
            outcomes.has_returns = true;
        }
    }

    /// Commits the faults that concern a delivery which came back. Whether one was committed.
    fn sabotage_returned(
        &mut self,
        id: DeliveryId,
        failure: &Failure,
        outcomes: &mut Outcomes,
        now: Now,
    ) -> bool {
        let ignored = match failure.class() {
            Class::Transient => Fault::AcceptNack,
            _ => Fault::IgnoreReturn,
        };
        if sabotage::active(ignored) {
            self.settle(id, outcomes, now);
            return true;
        }
        if sabotage::active(Fault::ResendLate)
            && let Some(delivery) = self.order.settle(id, false, now.instant)
        {
            self.push(delivery.event, now.instant);
            return true;
        }
        false
    }

    fn reset(&mut self, pace: Pace, outcomes: &mut Outcomes, now: Now) {
        if sabotage::active(Fault::SkipResend) {
            self.order.out().into_iter().for_each(|id| drop(self.settle(id, outcomes, now)));
        }
        outcomes.has_returns = true;
        self.doubt_in_flight();
        self.slots.iter_mut().for_each(|it| it.clear(now.instant));
        let again = self.order.reset(pace, now.instant);
        self.is_full = false;
        self.batching.iter_mut().for_each(|it| it.scale(self.sink.connections()));
        self.metrics.resent.inc_by(again);
        if again > 0 {
            info!(sink = self.name, again, ?pace, "retrying unacknowledged events");
        }
    }

    /// The deliveries in flight will get no outcome.
    pub(super) fn doubt_in_flight(&mut self) {
        let withdrawn = std::mem::take(&mut self.withdrawn);
        let lost = self.order.out().into_iter().filter(|id| !withdrawn.contains(id));
        lost.filter_map(|id| self.order.get(id)).for_each(|it| self.doubts.add(&it.event));
    }

    fn relane(&mut self, lane: Lane, now: Instant) {
        let sink = &mut self.sink;
        self.order.relane(lane, now, |event| sink.lane(&event.event));
    }
}
