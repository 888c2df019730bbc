//! Applies the updates in a sink's mailbox to its deliveries.
//!
//! | Update | What happens to the delivery |
//! |---|---|
//! | Acknowledged, appended | It ends, and its event is settled |
//! | Returned, such as a nack | It is retried in its lane after a backoff, and counts as rejected if it keeps failing |
//! | Rejected | It leaves the sink, and parking decides what becomes of it |
//! | Reset | The client has lost or dropped everything in flight, so it is sent again |
//! | Withdrawn | It is known not to have reached the broker. A reset follows |
//!
//! The results are collected in [`Outcomes`], which the core passes on to parking.
//!
//! The dispatcher's `order` holds the deliveries in their lanes, and `order.end_delivery` removes
//! one, whether or not it was acknowledged. A `Delivery` wraps an `Unsettled` event, which wraps a
//! `RoutedEvent`, which wraps the outbox row, each in a field named `event`.
//!
//! The dispatcher remembers the events that got no definite answer. Its field `in_doubt` has those
//! that the broker may already have. Its field `unanswered` has those that may still arrive, which
//! a pause must wait for or warn about. They are either [abandoned or given up](super::unanswered).

use std::collections::VecDeque;

use pgoutbox_outbox::Place;
use pgoutbox_primitives::failure::{Failure, FailureClass, FailureScope};
use pgoutbox_primitives::log::{enabled, info, trace, warn};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{Destination, RoutedEvent, Router, SinkIndex};
use pgoutbox_sink::{DeliveryId, Lane, Outcome, Pace, RecordOffset, SinkUpdate};
use rand::rngs::SmallRng;
use tokio::time::Instant;
use tracing::Level;

use super::SinkDispatcher;
use crate::core::dispatch::returned;
use crate::core::interface::Now;
use crate::core::order::Delivery;
use crate::core::recorder::{Arrival, Recorder, dropped_by};
use crate::core::unsettled::{Origin, Unsettled};
use crate::receipt::Via;

/// The tokens that a successful delivery adds to the sink's `retry_limiter`.
const RETRY_TOKENS_PER_SUCCESS: f64 = 0.25;

/// What the updates of a sink mean for the rest of the relay.
#[derive(Debug, Default)]
pub struct Outcomes {
    /// Events that need no further delivery.
    pub settled: Vec<(Origin, Place)>,
    /// The destination of each settled event.
    pub accepting_destinations: Vec<(SinkIndex, Destination)>,
    /// The caller sets this to have `accepting_destinations` filled.
    pub collects_accepting_destinations: bool,
    /// The origin, ordering key hash, sink and destination of each settled event, by which a
    /// running resend follows its progress.
    pub acks: Vec<(Origin, Option<u64>, SinkIndex, Destination)>,
    /// The caller sets this to have `acks` filled.
    pub collects_acks: bool,
    /// How many events RabbitMQ had no queue for, and were dropped because their route has the
    /// setting `unroutable: drop`.
    pub unroutable: u64,
    /// The events that the broker rejected, each with its failure and its number of attempts.
    pub rejected: Vec<(Unsettled, Failure, u32)>,
    /// Events have gone back into their lanes. Parking must check whether any of them follows a
    /// rejected event of its key.
    pub has_requeued_events: bool,
    /// The names of the destinations that accept events again. An empty name stands for the whole
    /// sink.
    pub recovered_destinations: Vec<(SinkIndex, String)>,
}

impl SinkDispatcher {
    /// Handles every update in the mailbox, and adds the results to `outcomes`.
    pub(in crate::core) fn handle_updates(
        &mut self,
        router: &Router,
        outcomes: &mut Outcomes,
        receipts: &mut Recorder,
        now: Now,
        jitter: &mut SmallRng,
    ) {
        let mut updates = std::mem::take(&mut self.update_buffer);
        self.mailbox.take(&mut updates);
        let mut has_late_outcome = false;
        // A `SinkUpdate::Batch` announces that the next updates are the outcomes of one request.
        // For each of those that is still to come, this says whether its key had failed
        // before.
        let mut rest_of_batch: VecDeque<bool> = VecDeque::new();
        let mut remaining = updates.drain(..);
        while let Some(update) = remaining.next() {
            self.unanswered.on_update(&update);
            self.release_holds(&update, now.instant);
            let key_failed_before = match &update {
                SinkUpdate::Outcome(id, outcome) => rest_of_batch
                    .pop_front()
                    .unwrap_or_else(|| self.record_attempt(*id, outcome, now.instant)),
                _ => false,
            };
            // An outcome is *late* if it arrives after a reset. Its delivery may then already be
            // waiting for a slot in order to be sent again.
            if let SinkUpdate::Outcome(id, _) = &update
                && self.slots.is_some()
                && self.order.get(*id).is_some_and(|delivery| !delivery.is_in_flight())
            {
                has_late_outcome = true;
            }

            match update {
                SinkUpdate::Batch(size) => {
                    let batch = remaining.as_slice().get(..size).unwrap_or_default();
                    rest_of_batch = self.record_batch(batch, now.instant);
                }
                SinkUpdate::Outcome(id, Outcome::Acknowledged) => {
                    let record = None; // This broker reports no partition or offset.
                    self.on_acknowledged(id, record, outcomes, receipts, now);
                }
                SinkUpdate::Outcome(id, Outcome::Appended(record)) => {
                    self.on_acknowledged(id, Some(record), outcomes, receipts, now);
                }
                SinkUpdate::Outcome(id, Outcome::Rejected(failure)) => {
                    self.metrics.count_failure(failure.error_code().unwrap_or("rejected"));
                    self.on_rejected(id, failure, outcomes, now);
                }
                SinkUpdate::Outcome(id, Outcome::Returned(failure))
                    if returned::is_unroutable(&failure) && self.drops_unroutable(id, router) =>
                {
                    let Some(Unsettled { event, .. }) = self.settle(id, outcomes, now) else {
                        continue;
                    };
                    outcomes.unroutable += 1;
                    receipts.add_discarded(&event.event, now, || {
                        dropped_by(Some(event.route), failure.error_code())
                    });
                }
                SinkUpdate::Outcome(id, Outcome::Returned(failure)) => {
                    self.metrics.count_failure(failure.error_code().unwrap_or("returned"));
                    self.on_returned(id, failure, key_failed_before, outcomes, now, jitter);
                }
                SinkUpdate::Reset(pace) => self.on_reset(pace, outcomes, now),
                SinkUpdate::Withdrawn(ids) => self.withdrawn.extend(ids),
                SinkUpdate::Room => self.is_sink_full = false,
                SinkUpdate::Relane(lane) => self.reassign_lane(lane, now.instant),
                SinkUpdate::Blocked { destination, failure } => {
                    if let Some(name) = &destination
                        && failure.is_unavailability()
                    {
                        self.breakers.on_unavailable(name, &failure, now.instant);
                    }
                    self.blocked.add(destination, failure, now.instant);
                }
                SinkUpdate::Stalled { lane, destination, failure } => {
                    self.breakers.open_partition(lane, destination, failure, now.instant);
                }
                SinkUpdate::Unblocked { destination } => {
                    self.blocked.remove(&destination);
                    let is_whole_sink = destination.is_none();
                    if is_whole_sink {
                        // The sink is reachable again, so its events no longer have to be taken out
                        // for parking.
                        self.is_evicting = false;
                    }
                    outcomes
                        .recovered_destinations
                        .push((self.index, destination.unwrap_or_default()));
                }
            }
        }
        drop(remaining);

        // A delivery that a late outcome has ended must not keep waiting for a slot.
        if has_late_outcome {
            self.prune_slots();
        }
        self.update_buffer = updates;
    }

    /// Whether a returned event should go to parking, where the later events of its key wait behind
    /// it, instead of being retried in its lane. Allowing a retry may take a token from the
    /// retry limiter.
    fn must_leave_lane(
        &mut self,
        id: DeliveryId,
        failure: &Failure,
        key_failed_before: bool,
        now: Instant,
    ) -> bool {
        let Some(Delivery { event, failed_attempts: earlier_failures, .. }) = self.order.get(id)
        else {
            return false;
        };
        let attempts = earlier_failures.saturating_add(1);

        // A resent event that keeps failing must not delay a new event of the same key.
        let is_resent = event.origin.ticket().is_some();
        let is_new_event_of_key = |other: &Unsettled| {
            let is_from_source = other.origin.number().is_some();
            is_from_source && other.queue() == event.queue()
        };
        let delays_new_event =
            is_resent && attempts > 1 && self.order.events().any(is_new_event_of_key);
        if self.is_over_quota(failure) {
            return attempts >= returned::MAX_ATTEMPTS_OVER_QUOTA || delays_new_event;
        }
        if returned::is_persistent(failure, attempts) || delays_new_event {
            return true;
        }

        // The two further limits below apply only if the sink cannot tell whether the event or its
        // destination is at fault.
        if failure.scope() != FailureScope::Unknown {
            return false;
        }
        // This is the first failure of an event that parking has sent again, for a key that was
        // already failing. Parking has its own backoff for that key, so the event goes
        // straight back to it.
        let is_parking_retry = key_failed_before && attempts == 1 && event.origin.retry().is_some();
        if is_parking_retry {
            return true;
        }
        // The first retry in the lane is free, and each further one needs a token.
        attempts > 1 && !self.retry_limiter.try_take_token(now)
    }

    /// Whether the delivery's route has `unroutable: drop`.
    fn drops_unroutable(&self, id: DeliveryId, router: &Router) -> bool {
        self.order
            .get(id)
            .is_some_and(|delivery| router.drops_unroutable(delivery.event.event.route))
    }

    /// Ends a delivery as a success, which settles its event, and returns that event. Returns
    /// `None` if the delivery has already ended.
    fn settle(&mut self, id: DeliveryId, outcomes: &mut Outcomes, now: Now) -> Option<Unsettled> {
        let is_acknowledged = true;
        let Delivery { event: settled, lane, .. } =
            self.order.end_delivery(id, is_acknowledged, now.instant)?;
        let Unsettled { origin, place, ref event, .. } = settled;
        if let Some(recovered) = self.breakers.on_success(event, lane, now.instant) {
            outcomes.recovered_destinations.push((self.index, recovered));
        }
        self.retry_limiter.refill(RETRY_TOKENS_PER_SUCCESS);

        outcomes.settled.push((origin, place));
        if outcomes.collects_acks {
            outcomes.acks.push((origin, event.ordering_key, self.index, event.destination.clone()));
        }
        if outcomes.collects_accepting_destinations {
            outcomes.accepting_destinations.push((self.index, event.destination.clone()));
        }
        Some(settled)
    }

    /// Settles the event of a delivery, and records its receipt and metrics. `record` is its
    /// partition and offset, if the broker gave them.
    fn on_acknowledged(
        &mut self,
        id: DeliveryId,
        record: Option<RecordOffset>,
        outcomes: &mut Outcomes,
        receipts: &mut Recorder,
        now: Now,
    ) {
        // An acknowledgement shows that the broker works again, so the given-up events are assumed
        // to have arrived or been lost by now. During a pause they stay counted, because the pause
        // must warn that they may have arrived after it began.
        if !self.is_paused() {
            self.unanswered.forget_given_up();
        }
        let Some(Unsettled { event, origin, .. }) = self.settle(id, outcomes, now) else { return };
        // This is the creation time that the outbox row states, if any, as opposed to its commit
        // time.
        let created = event.event.created_at_micros().map(Timestamp::from_micros);
        let via = match origin {
            Origin::Resent { is_redirected: true, .. } => Some(Via::Redirect),
            _ => origin.ticket().map(|_| Via::Resend),
        };
        let arrival = Arrival { at: now.wall, record, via };
        receipts.add_acknowledged(&event, created, &self.name, self.sink.cluster(), arrival);
        self.metrics.delivered.inc();
        // A resent event was committed long ago, so the time since its commit is not a latency.
        if !matches!(origin, Origin::Resent { .. }) {
            self.observe_latency(&event, created, now);
            if let Some(spans) = &self.spans {
                spans.record(&event, Ok(record), now.wall);
            }
        }
    }

    /// Records the time from the event's commit, and from its `created` time if it has one, to its
    /// acknowledgement.
    fn observe_latency(&mut self, event: &RoutedEvent, created: Option<Timestamp>, now: Now) {
        let acknowledged = now.wall;
        let metrics = &self.metrics;
        let delay = acknowledged
            .seconds_since(Timestamp::from_micros(event.transaction.commit_time_micros));
        metrics.delivery_seconds.observe(delay);
        if let Some(created) = created {
            metrics.created_delivery_seconds.observe(acknowledged.seconds_since(created));
        }
        self.traffic_statistics.on_acknowledged(event, delay);
        if enabled!(Level::TRACE) {
            let id = String::from_utf8_lossy(&event.id);
            let destination = event.destination.name();
            let event_type = String::from_utf8_lossy(event.event_type().unwrap_or_default());
            trace!(event = %id, %event_type, %destination, delay, "published");
        }
    }

    /// Removes a delivery that an immediate retry would not help, and passes it on to parking.
    fn on_rejected(&mut self, id: DeliveryId, failure: Failure, outcomes: &mut Outcomes, now: Now) {
        let is_acknowledged = false;
        if let Some(Delivery { event, failed_attempts: earlier_failures, .. }) =
            self.order.end_delivery(id, is_acknowledged, now.instant)
        {
            self.traffic_statistics.on_failed(&event.event.destination, &failure);
            // Only the first rejection gets a span. Retries of a parked event would add spans to
            // its trace without limit.
            if matches!(event.origin, Origin::Live { .. })
                && !event.was_rejected()
                && let Some(spans) = &self.spans
            {
                spans.record(&event.event, Err(&failure), now.wall);
            }
            let attempts = u32::from(earlier_failures) + 1;
            outcomes.rejected.push((event, failure, attempts));
        }
    }

    /// Requeues a returned delivery with a backoff, or treats it as rejected if it must leave its
    /// lane.
    fn on_returned(
        &mut self,
        id: DeliveryId,
        failure: Failure,
        key_failed_before: bool,
        outcomes: &mut Outcomes,
        now: Now,
        jitter: &mut SmallRng,
    ) {
        let Some(Delivery { event, failed_attempts: earlier_failures, .. }) = self.order.get(id)
        else {
            return;
        };
        self.traffic_statistics.on_failed(&event.event.destination, &failure);
        if failure.is_in_doubt() {
            self.in_doubt.add(event);
            self.unanswered.give_up(event.place);
        }

        let event_id = event.event.id.clone();
        let attempts = earlier_failures.saturating_add(1);
        if sabotage::IS_COMPILED_IN && self.sabotage_returned(id, &failure, outcomes, now) {
            return;
        }
        if self.must_leave_lane(id, &failure, key_failed_before, now.instant) {
            return self.on_rejected(id, failure, outcomes, now);
        }

        let backoff = if self.is_over_quota(&failure) {
            returned::backoff_over_quota(attempts)
        } else {
            returned::backoff(attempts, jitter)
        };
        // Only one particular attempt of each event is logged, so a problem that ends sooner causes
        // no warning.
        if attempts == returned::LOGGED_ATTEMPT
            && let Some(suppressed) = self.rejection_log.admit(now.instant)
        {
            let event = String::from_utf8_lossy(&event_id);
            warn!(
                sink = self.name, %event, attempt = attempts, pause = ?backoff, %failure,
                fix = failure.known_fix().unwrap_or(""), suppressed, "event rejected; retrying with backoff"
            );
        }
        // `requeue` returns false if the delivery is no longer in flight, as after a reset.
        if self.order.requeue(id, now.instant + backoff) {
            self.metrics.retries.inc();
            outcomes.has_requeued_events = true;
        }
    }

    /// Mishandles a returned delivery on purpose, if a test has enabled such a bug. Returns whether
    /// it did.
    fn sabotage_returned(
        &mut self,
        id: DeliveryId,
        failure: &Failure,
        outcomes: &mut Outcomes,
        now: Now,
    ) -> bool {
        // Both of these bugs treat the event as delivered: one after a nack, the other after
        // RabbitMQ found no queue for it.
        let ignore_failure = match failure.class() {
            FailureClass::Transient => Fault::AcceptNack,
            _ => Fault::IgnoreReturn,
        };
        if sabotage::active(ignore_failure) {
            self.settle(id, outcomes, now);
            return true;
        }
        // This bug retries the event at the end of its lane, so that later events of its key
        // overtake it.
        let is_acknowledged = false;
        if sabotage::active(Fault::ResendLate)
            && let Some(delivery) = self.order.end_delivery(id, is_acknowledged, now.instant)
        {
            self.push(delivery.event, now.instant);
            return true;
        }
        false
    }

    /// Requeues everything that was in flight. `pace` says how many events per lane the sink
    /// accepts from now on.
    fn on_reset(&mut self, pace: Pace, outcomes: &mut Outcomes, now: Now) {
        // This deliberate bug treats the deliveries in flight as acknowledged, instead of sending
        // them again.
        if sabotage::active(Fault::SkipResend) {
            for id in self.order.in_flight_ids() {
                self.settle(id, outcomes, now);
            }
        }
        outcomes.has_requeued_events = true;
        self.abandon_in_flight();
        self.unanswered.give_up_abandoned();
        if let Some(slots) = &mut self.slots {
            slots.clear(now.instant);
        }
        let requeued = self.order.reset(pace, now.instant);
        self.is_sink_full = false;

        self.metrics.retries.inc_by(requeued);
        if requeued > 0 {
            info!(sink = self.name, events = requeued, "retrying unacknowledged events");
        }
    }

    /// Stops awaiting the outcomes of the deliveries in flight, so the broker may or may not have
    /// them. Those that the sink has withdrawn are excepted, because they never reached the
    /// broker.
    pub(super) fn abandon_in_flight(&mut self) {
        let withdrawn = std::mem::take(&mut self.withdrawn);
        for id in self.order.in_flight_ids() {
            if !withdrawn.contains(&id) {
                self.abandon(id);
            }
        }
    }

    /// Stops awaiting the outcome of a delivery, if it is in flight. If it has a request of its
    /// own, its lane is held, so that the key's next request cannot overtake that one.
    pub(super) fn abandon(&mut self, id: DeliveryId) {
        let Some(delivery) = self.order.get(id).filter(|it| it.is_in_flight()) else { return };
        self.in_doubt.add(&delivery.event);
        self.unanswered.abandon(id, delivery.event.place);
        if let Some(started_at) = self.slots.as_ref().and_then(|slots| slots.started_at(id)) {
            self.order.hold_lane(id, started_at + self.capabilities.request_timeout);
        }
    }

    /// Releases the lanes of the abandoned requests that `update` shows to be answered or unsent.
    fn release_holds(&mut self, update: &SinkUpdate, now: Instant) {
        match update {
            SinkUpdate::Outcome(id, _) => self.order.release_hold(*id, now),
            SinkUpdate::Withdrawn(ids) => {
                for id in ids {
                    self.order.release_hold(*id, now);
                }
            }
            _ => {}
        }
    }

    /// Asks the sink again for the lane of each unsent event in `lane`, for example once a topic's
    /// partitions are known.
    fn reassign_lane(&mut self, lane: Lane, now: Instant) {
        let sink = &mut self.sink;
        self.order.reassign_lane(lane, now, |event| sink.lane(&event.event));
    }
}
