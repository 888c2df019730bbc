//! Applies a route's `refused` policy to an event that a sink rejected or that cannot be routed.
//!
//! For every failed event, [`Parker::apply_policy`] chooses one of four results:
//!
//! | Result | The event | Later events of its key |
//! |---|---|---|
//! | `Parked` | Is held, then stored, and retried | Wait |
//! | `Halted` | Stays in memory, where it holds back the confirmed position | Wait |
//! | `Dead` | Goes to the dead-letter destination, or else is stored as dead | Continue |
//! | `None` | Is discarded | Continue |
//!
//! An event that is already stored holds back no position, so `Halted` acts as `Parked` for it.
//!
//! An event that matches no loaded schema first [waits for a schema refresh](super::schema_wait).

use std::time::Duration;

use pgoutbox_config::RejectionPolicy;
use pgoutbox_outbox::{OutboxEvent, Place, Transaction};
use pgoutbox_primitives::failure::{Failure, FailureClass, FailureScope};
use pgoutbox_primitives::log::{error, warn};
use pgoutbox_primitives::window::WindowReservation;
use pgoutbox_routing::{
    DeadLetterCause, RouteIndex, TABLE_GAP_CODE, UNMATCHED_CODE, Undeliverable,
};
use pgoutbox_schema::ProvisionalVerdict;

use super::{Parker, convert, schema_wait};
use crate::core::context::Context;
use crate::core::queues::{Cause, HeldEvent, QueueId, RetryId};
use crate::core::recorder::dropped_by;
use crate::core::resend_outcomes;
use crate::core::unsettled::{Origin, Unsettled};
use crate::parked::{ParkedState, PendingDeadLetter, Refusal};
use crate::receipt::{Disposition, FinalOutcome};
use crate::status::journal::SampledOutcome;
use crate::store::StoreJob;

/// How an event came to have a failure.
#[derive(Clone, Copy)]
pub(super) enum FailureOrigin {
    /// The broker has rejected this very event, this many times. The number is at least 1.
    OwnAttempts(u32),
    /// The event was taken back unsent, because its destination or its whole sink is blocked or
    /// paused.
    BlockedDestination,
    /// The event was taken back unsent, because a circuit breaker is open.
    OpenBreaker,
}

impl FailureOrigin {
    /// How many attempts to add to the event's rejection record. A blocked destination adds one
    /// although the event was not sent, because the record also counts failures during an
    /// outage. An open breaker, which is the relay's own decision, adds none.
    /// [`convert::rejection_record`] still raises a total of 0 to 1.
    fn counted_attempts(self) -> u32 {
        match self {
            Self::OwnAttempts(attempts) => attempts,
            Self::BlockedDestination => 1,
            Self::OpenBreaker => 0,
        }
    }
}

impl Parker {
    /// Holds, dead-letters or discards an event that has left its sink with a failure.
    pub(super) fn on_rejected(
        &mut self,
        cx: &mut Context<'_>,
        unsettled: Unsettled,
        failure: Failure,
        failure_origin: FailureOrigin,
    ) {
        // An unsent event of a paused sink waits for the pause to end, whatever else is wrong with
        // its destination.
        let was_attempted = matches!(failure_origin, FailureOrigin::OwnAttempts(_));
        let pause = cx.pipeline.dispatch.sink_mut(unsettled.event.sink).pause_failure();
        let (failure, waits_for_pause) = match pause {
            Some(pause) if !was_attempted => (pause.clone(), true),
            _ => (failure, false),
        };
        if waits_for_pause && matches!(unsettled.origin, Origin::Stored { .. }) {
            // The event stays in the store, and keeps the record of why it was parked.
            return self.queues.on_recalled(unsettled.origin, unsettled.place);
        }

        if unsettled.origin == Origin::LookaheadProbe {
            // The lookahead sent this event only to test its destination, and tries it again unless
            // the event is invalid.
            if !failure.is_caused_by_event() {
                self.outage.rejected_probes.push(unsettled);
            }
            return;
        }
        // The policy does not apply to a resent event.
        if let Origin::Resent { ticket, .. } = unsettled.origin {
            return resend_outcomes::on_failure(cx, ticket, &unsettled, failure);
        }

        let mut cause = convert::failure_cause(cx, &unsettled.event, failure);
        cx.pipeline.journal.sample_event(
            &unsettled.event.event,
            &cause.destination,
            if waits_for_pause { SampledOutcome::Waits } else { SampledOutcome::Refused },
            &cause.failure.to_string(),
        );
        let number = unsettled.origin.number();
        if let Some(number) = number {
            // If the event belongs to a retry, that retry must learn that it has left the sink
            // undelivered.
            self.queues.on_recalled(unsettled.origin, unsettled.place);
            // If an operator skipped the event while it was in flight, the store has a row that
            // says so, and it is settled.
            if self.settle_if_stored(cx, number, unsettled.place, &unsettled.event.id) {
                return;
            }
        }

        let mut rejection = convert::rejection_record(
            unsettled.refusal.as_deref(),
            &cause,
            failure_origin.counted_attempts(),
        );
        if waits_for_pause {
            // Waiting for a pause is not a failed attempt.
            rejection.attempts = unsettled.refusal.as_ref().map_or(0, |earlier| earlier.attempts);
        }
        // Setting `cause.age` gives the key a backoff of its own, which grows with the time since
        // the first failure. A key gets one only if it has failed itself: either this event was
        // sent and rejected, or the key's last attempted event was, which the circuit breakers
        // remember.
        let breakers = &cx.pipeline.dispatch.sink_mut(unsettled.event.sink).breakers;
        let has_key_failed = was_attempted || breakers.has_key_failed(&unsettled.event);
        cause.age = has_key_failed.then(|| convert::time_since(cx, rejection.first_failed_at));

        let route = Some(unsettled.event.route);
        let is_exhausted = was_attempted && count_own_rejection(cx, &mut rejection);
        let state = self.apply_policy(cx, &unsettled.event.event, route, &cause, is_exhausted);
        if state == Some(ParkedState::Dead) {
            warn!(event = cause.event_id, reason = %cause.failure, "event permanently rejected; dead-lettering it");
            let cause = DeadLetterCause::new(&cause.failure, rejection.attempts);
            if let Some(letter) = cx.pipeline.router.dead_letter(&unsettled.event, &cause) {
                let rejection = convert::dead_letter_record(cx, &letter, cause);
                return self.send_dead_letter(
                    cx,
                    Unsettled { event: letter, ..unsettled },
                    rejection,
                );
            }
            // No dead-letter destination can take the event, so it is stored as dead.
            rejection.letter = None;
        }
        record_receipt_if_dead(cx, &unsettled.event.event, state, &cause);

        if let Origin::Stored { retry } = unsettled.origin {
            return self.reject_stored(cx, retry, unsettled.place, state, cause, rejection);
        }
        // Only live and held events remain, and both have a number.
        let Some(number) = number else { return };
        let Some(state) = state else { return self.settle_source_event(cx, number) };

        let sink = unsettled.event.sink;
        let destination = unsettled.event.destination.clone();
        let queue = unsettled.queue();
        // An event that may be at fault itself says nothing about its destination.
        let blames_destination = was_attempted
            && matches!(cause.failure.scope(), FailureScope::Destination | FailureScope::Sink);
        self.hold(
            cx,
            queue,
            convert::to_held_event(cx, unsettled, number, Some(rejection), state),
            cause,
        );
        // Several rejections in a row block the destination. This rejection is not counted while
        // other events are in flight to that destination, because they may yet show that it
        // works.
        if blames_destination && !cx.pipeline.dispatch.sink_mut(sink).has_in_flight_to(&destination)
        {
            self.queues.count_rejection(queue, destination);
        }
    }

    /// Sends an event to its dead-letter destination.
    ///
    /// A stored event is sent only after the store has recorded that it is a dead letter.
    /// Otherwise, a restart could retry it at its original destination, which may already have
    /// the later events of its key.
    fn send_dead_letter(&mut self, cx: &mut Context<'_>, letter: Unsettled, rejection: Refusal) {
        if let Some(number) = letter.origin.number() {
            // The event's copy in the store, if it has one, is now out of date.
            self.queues.invalidate_stored_copy(number);
            // The dead letter counts as live, because it no longer belongs to any retry of its key.
            return cx.send(
                Unsettled { origin: Origin::Live { number }, ..letter }
                    .with_refusal(Some(rejection)),
            );
        }
        // The event is a stored one. The next store job that deletes delivered rows also records it
        // as a dead letter. It counts as settled for its key, whose later events need not wait
        // until the dead letter is delivered.
        self.new_dead_letters.push((letter.place, rejection));
        self.queues.on_settled(letter.origin, letter.place);
        self.may_retry = true;
    }

    /// Applies the policy to a live event that cannot be routed.
    pub(in crate::core) fn on_unroutable(
        &mut self,
        cx: &mut Context<'_>,
        event: Undeliverable,
        transaction: Transaction,
        number: u64,
        place: Place,
        reservation: &WindowReservation,
    ) {
        let held = convert::row_to_held_event(
            cx,
            event.event.clone(),
            transaction,
            number,
            place,
            reservation,
        );
        self.on_held_unroutable(cx, event, held);
    }

    /// Applies the policy to an event in memory that cannot be routed, unless it must first wait
    /// for a schema refresh. `held` is the same event, with its time of arrival and any earlier
    /// rejection record.
    pub(super) fn on_held_unroutable(
        &mut self,
        cx: &mut Context<'_>,
        event: Undeliverable,
        held: HeldEvent,
    ) {
        let queue = QueueId::new(event.sink, convert::unroutable_key(&event), held.place);
        let held =
            HeldEvent { id: event.id.clone(), destination: event.destination.clone(), ..held };
        if let Some(cause) =
            schema_wait::request_refresh(cx, &event, held.waiting_since, held.rejection.as_ref())
        {
            // The event must wait for the refresh, which does not count as an attempt.
            // `rejection_record` always counts at least one attempt, so the count is reset to 0.
            let rejection = convert::rejection_record(held.rejection.as_ref(), &cause, 0);
            let rejection = Some(Refusal { attempts: 0, ..rejection });
            return self.hold(
                cx,
                queue,
                HeldEvent { rejection, state: ParkedState::Parked, ..held },
                cause,
            );
        }

        let cause = count_unroutable(cx, &event);
        let letter = remaining_dead_letter(&event, held.rejection.as_ref());
        // The routing failure starts a new record, which replaces any that the event had.
        let earlier = None;
        let attempts = 1;
        let mut rejection =
            Refusal { letter, ..convert::rejection_record(earlier, &cause, attempts) };
        let is_exhausted = !has_stale_schema(&event) && count_own_rejection(cx, &mut rejection);
        let Undeliverable { event: row, route, destination, .. } = event;
        cx.pipeline.journal.sample_event(
            &row,
            &destination,
            SampledOutcome::Refused,
            &cause.failure.to_string(),
        );
        let state = self.apply_policy(cx, &row, route, &cause, is_exhausted);
        record_receipt_if_dead(cx, &row, state, &cause);
        let Some(state) = state else { return self.settle_source_event(cx, held.number) };
        self.hold(
            cx,
            queue,
            HeldEvent { rejection: Some(rejection), state, waiting_since: cx.now.instant, ..held },
            cause,
        );
    }

    /// Applies the policy to a stored event that cannot be routed, unless it must first wait for a
    /// schema refresh.
    pub(super) fn on_stored_unroutable(
        &mut self,
        cx: &mut Context<'_>,
        event: &Undeliverable,
        retry: RetryId,
        place: Place,
        earlier: Option<&Refusal>,
    ) {
        // A schema's rejection is final only if the schemas were fetched after the relay read the
        // event from its source. The time of that read is not stored, so use a time that cannot be
        // earlier: the later of the event's first failure and this session's start (`opened_at`).
        let failed_at = earlier.and_then(|record| {
            cx.now.instant.checked_sub(convert::time_since(cx, record.first_failed_at))
        });
        let read_at = failed_at.unwrap_or(self.opened_at).max(self.opened_at);
        if let Some(cause) = schema_wait::request_refresh(cx, event, read_at, earlier) {
            return self.queues.on_stored_rejected(retry, place, cause, cx.now.instant);
        }

        let cause = count_unroutable(cx, event);
        let new_attempts = 1;
        let letter = remaining_dead_letter(event, earlier);
        let mut rejection =
            Refusal { letter, ..convert::rejection_record(earlier, &cause, new_attempts) };
        let is_exhausted = !has_stale_schema(event) && count_own_rejection(cx, &mut rejection);
        let state = self.apply_policy(cx, &event.event, event.route, &cause, is_exhausted);
        record_receipt_if_dead(cx, &event.event, state, &cause);
        self.reject_stored(cx, retry, place, state, cause, rejection);
    }

    /// Decides the state of a failed event, and updates the metrics. Returns `None` if the event is
    /// discarded, as its route demands. `is_exhausted` says that this failure has used up
    /// `parking.max_attempts`.
    fn apply_policy(
        &self,
        cx: &mut Context<'_>,
        row: &OutboxEvent,
        route: Option<RouteIndex>,
        cause: &Cause,
        is_exhausted: bool,
    ) -> Option<ParkedState> {
        let Cause { event_id: event, failure, .. } = cause;
        let metrics = &cx.pipeline.metrics;
        let policy = cx.pipeline.router.rejection_policy(route);
        // A policy drops or dead-letters only poison events.
        let gives_up = policy.drops_or_dead_letters(failure);
        match (policy, gives_up) {
            (RejectionPolicy::Drop, true) => {
                warn!(event, reason = %failure, "event permanently rejected; dropped as configured by its route");
                metrics.events_refused.inc();
                cx.receipts.add_discarded(row, cx.now, || dropped_by(route, failure.error_code()));
                None
            }
            (RejectionPolicy::DeadLetter(_), true) => {
                // A dead letter is sent under this pseudo-route. If it is rejected too, it must not
                // be counted twice.
                if route != Some(RouteIndex::DEAD_LETTER) {
                    metrics.events_dead.inc();
                }
                Some(ParkedState::Dead)
            }
            // The event has no fault, and must not stop the other tables.
            _ if row.waits_for_gap() => Some(ParkedState::Parked),
            (RejectionPolicy::Halt, _) => Some(ParkedState::Halted),
            _ if is_exhausted && self.has_store() => {
                metrics.events_dead.inc();
                Some(ParkedState::Dead)
            }
            _ => Some(ParkedState::Parked),
        }
    }

    /// Keeps a rejected event in memory. Unless it is dead, later events of its `queue` wait behind
    /// it.
    fn hold(&mut self, cx: &mut Context<'_>, queue: QueueId, event: HeldEvent, cause: Cause) {
        match event.state {
            ParkedState::Dead if self.has_store() => self.queues.hold_dead_letter(queue, event),
            ParkedState::Dead => {
                warn!(
                    event = event.id,
                    "event dropped: storing dead letters requires `source.postgres.slot`"
                );
                cx.acks.settle(event.number);
            }
            state => {
                // Only poison events are logged individually. A blocked destination is logged once,
                // when it begins to fail.
                if state == ParkedState::Halted && cause.failure.class() == FailureClass::Poison {
                    let Cause { destination, failure: reason, event_id: event, .. } = &cause;
                    let fix = reason.known_fix().unwrap_or("");
                    error!(event, destination, %reason, fix, "halted by an event that cannot be delivered");
                }
                self.queues.hold_rejected(queue, event, cause, cx.now.instant);
            }
        }
    }

    /// Carries out the policy's result for a stored event. A `state` of `None` discards it.
    fn reject_stored(
        &mut self,
        cx: &Context<'_>,
        retry: RetryId,
        place: Place,
        state: Option<ParkedState>,
        cause: Cause,
        rejection: Refusal,
    ) {
        match state {
            // Settling a stored event schedules the deletion of its row, unless it is listed in
            // `new_dead_letters`.
            None => self.queues.on_settled(Origin::Stored { retry }, place),
            Some(ParkedState::Dead) => {
                self.new_dead_letters.push((place, rejection));
                self.queues.on_settled(Origin::Stored { retry }, place);
            }
            Some(_) => {
                self.jobs.push(StoreJob::RecordRejection(place, rejection));
                self.queues.on_stored_rejected(retry, place, cause, cx.now.instant);
            }
        }
    }
}

/// Counts the record's latest failure towards `parking.max_attempts` if the event itself has caused
/// it. Returns whether it did, and the limit is now reached.
///
/// At the limit, the later events of the key pass this one. An outage, a missing topic or the lack
/// of a matching route is no reason to break the order like that. A pending dead letter has no
/// limit, because its key has already continued.
fn count_own_rejection(cx: &Context<'_>, record: &mut Refusal) -> bool {
    let Some(max_attempts) = cx.pipeline.limits.max_attempts else { return false };
    let is_own_fault =
        record.failure.is_caused_by_event() && record.failure.error_code() != Some(UNMATCHED_CODE);
    if !is_own_fault || record.letter.is_some() {
        return false;
    }
    record.own_rejections = record.own_rejections.saturating_add(1);
    record.own_rejections >= max_attempts
}

/// Whether the event may be valid under a schema version that the relay cannot fetch.
fn has_stale_schema(event: &Undeliverable) -> bool {
    event.provisional.as_ref().is_some_and(ProvisionalVerdict::is_stale)
}

/// Decides whether a pending dead letter remains one after its routing has failed, and returns it
/// if so. It does if a newer schema version may yet allow it to be sent. The event would otherwise
/// be retried at its original destination, after the later events of its key.
fn remaining_dead_letter(
    event: &Undeliverable,
    earlier: Option<&Refusal>,
) -> Option<Box<PendingDeadLetter>> {
    if event.provisional.is_some() { earlier?.letter.clone() } else { None }
}

/// Records a receipt if the event is being stored as dead. Its stored row is no lasting proof of
/// the outcome, because an operator may delete it.
fn record_receipt_if_dead(
    cx: &mut Context<'_>,
    row: &OutboxEvent,
    state: Option<ParkedState>,
    cause: &Cause,
) {
    if state == Some(ParkedState::Dead) {
        let reason = cause.failure.error_code().map(str::to_owned);
        cx.receipts.add_discarded(row, cx.now, || {
            // Unlike a skip or a drop, a dead letter's receipt names no operator or route.
            let decided_by = None;
            Disposition::new(FinalOutcome::DeadLettered, decided_by, reason)
        });
    }
}

fn count_unroutable(cx: &mut Context<'_>, event: &Undeliverable) -> Cause {
    let Undeliverable { id, reason, code: error_code, sink, destination, .. } = event;
    match sink {
        Some(sink) => cx.pipeline.dispatch.sink_mut(*sink).metrics.count_failure(error_code),
        // The event only waits, and the gap has an alert of its own.
        None if *error_code == TABLE_GAP_CODE => {}
        None => cx.pipeline.metrics.count_unrouted_failure(error_code),
    }
    let failure = match reason.error_code() {
        Some(_) => reason.clone(),
        None => reason.clone().code(*error_code),
    };
    Cause {
        sink: *sink,
        destination: destination.clone(),
        failure,
        event_id: id.clone(),
        since: cx.now.wall,
        // This age selects the longest backoff, because only a reload or a new schema version can
        // change the outcome.
        age: Some(Duration::MAX),
    }
}
