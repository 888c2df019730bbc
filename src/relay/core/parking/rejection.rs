//! Applies a route's `refused` policy to an event that a sink rejected or that cannot be routed.

use std::time::Duration;

use tracing::{error, warn};

use super::{Parker, convert, schema_wait};
use crate::config::Refused;
use crate::outbox::{OutboxEvent, Place, Transaction};
use crate::primitives::failure::{Class, Failure, FailureScope};
use crate::primitives::window::Share;
use crate::relay::backend::Storage;
use crate::relay::core::context::Context;
use crate::relay::core::queues::{Cause, HeldEvent, QueueId, RetryId};
use crate::relay::core::recorder::dropped_by;
use crate::relay::core::resent;
use crate::relay::core::unsettled::{Origin, Unsettled};
use crate::relay::parked::{Fate, Refusal};
use crate::relay::receipt::{Disposition, FinalOutcome};
use crate::relay::report::journal::SeenOutcome;
use crate::relay::store::StoreJob;
use crate::routing::{DeadLetterCause, RouteIndex, UNMATCHED, Undeliverable};

impl Parker {
    /// `attempts` is how often the broker rejected this very event; `None` if its destination or sink is blocked, and 0 if
    /// a circuit breaker has withdrawn it.
    pub(super) fn on_rejected(
        &mut self,
        cx: &mut Context<'_>,
        event: Unsettled,
        failure: Failure,
        attempts: Option<u32>,
    ) {
        if event.origin == Origin::Probe {
            return self.outage.rejected_probes.extend((!failure.is_of_event()).then_some(event));
        }
        if let Origin::Resent(ticket) = event.origin {
            return resent::on_failure(cx, ticket, &event, failure);
        }
        let mut cause = convert::cause(cx, &event.event, failure);
        cx.pipeline.journal.see(
            &event.event.event,
            &cause.destination,
            SeenOutcome::Refused,
            &cause.failure.to_string(),
        );
        let number = event.origin.number();
        if let Some(number) = number {
            self.queues.on_recalled(event.origin, event.place);
            // An operator skipped the event while it was in flight.
            if self.settle_if_stored(cx, number, event.place, &event.event.id) {
                return;
            }
        }
        let mut refusal = convert::refusal(event.refusal.as_deref(), &cause, attempts.unwrap_or(1));
        let has_failed = attempts > Some(0)
            || cx.pipeline.dispatch.sink_mut(event.event.sink).breakers.has_failed(&event.event);
        cause.age = has_failed.then(|| convert::age(cx, refusal.first_at));
        let route = Some(event.event.route);
        let is_of_event = cause.failure.is_of_event();
        let fate =
            self.decide(cx, &event.event.event, route, &cause, is_of_event, refusal.attempts);
        if fate == Some(Fate::Dead) {
            warn!(event = cause.event, reason = %cause.failure, "event permanently rejected; dead-lettering it");
            let cause = DeadLetterCause::new(&cause.failure, refusal.attempts);
            if let Some(letter) = cx.pipeline.router.dead_letter(&event.event, &cause) {
                let refusal = convert::new_letter(cx, &letter, cause);
                return self.send_letter(cx, Unsettled { event: letter, ..event }, refusal);
            }
            refusal.letter = None;
        }
        record_if_dead(cx, &event.event.event, fate, &cause);
        if let Origin::Stored { retry } = event.origin {
            return self.reject_stored(cx, retry, event.place, fate, cause, refusal);
        }
        let Some(number) = number else { return };
        let Some(fate) = fate else { return self.settle_number(cx, number) };
        let sink = event.event.sink;
        let destination = event.event.destination.clone();
        let queue = event.queue();
        // An event that may be at fault itself says nothing about its destination.
        let blames_destination = attempts > Some(0)
            && matches!(cause.failure.scope(), FailureScope::Destination | FailureScope::Sink);
        self.hold(cx, queue, convert::held(cx, event, number, Some(refusal), fate), cause);
        if blames_destination && !cx.pipeline.dispatch.sink_mut(sink).has_out(&destination) {
            self.queues.count_rejection(queue, destination);
        }
    }

    /// A stored event first moves to a queue of its own, so that no restart sends it after the later events of its key.
    fn send_letter(&mut self, cx: &mut Context<'_>, letter: Unsettled, refusal: Refusal) {
        if let Some(number) = letter.origin.number() {
            self.queues.mark_copy_outdated(number);
            return cx.send(
                Unsettled { origin: Origin::Live { number }, ..letter }.with_refusal(Some(refusal)),
            );
        }
        self.dead.push((letter.place, refusal));
        self.queues.on_settled(letter.origin, letter.place);
        self.may_retry = true;
    }

    /// A live event cannot be routed.
    pub(in crate::relay::core) fn on_unroutable(
        &mut self,
        cx: &mut Context<'_>,
        event: Undeliverable,
        transaction: Transaction,
        number: u64,
        place: Place,
        share: &Share,
    ) {
        let held = convert::held_row(cx, event.event.clone(), transaction, number, place, share);
        self.on_held_unroutable(cx, event, held);
    }

    /// `held` has the event's time of arrival and its earlier refusal.
    pub(super) fn on_held_unroutable(
        &mut self,
        cx: &mut Context<'_>,
        event: Undeliverable,
        held: HeldEvent,
    ) {
        let queue = QueueId::new(event.sink, convert::unroutable_key(&event), held.place);
        let held =
            HeldEvent { id: event.id.clone(), destination: event.destination.clone(), ..held };
        if let Some(cause) = schema_wait::cause(cx, &event, held.since, held.refusal.as_ref()) {
            let refusal = convert::refusal(held.refusal.as_ref(), &cause, 0);
            let refusal = Some(Refusal { attempts: 0, letter: None, ..refusal });
            return self.hold(cx, queue, HeldEvent { refusal, fate: Fate::Parked, ..held }, cause);
        }
        let cause = count_unroutable(cx, &event);
        let Undeliverable { event: row, route, destination, .. } = event;
        cx.pipeline.journal.see(
            &row,
            &destination,
            SeenOutcome::Refused,
            &cause.failure.to_string(),
        );
        let fate = self.decide(cx, &row, route, &cause, true, 1);
        record_if_dead(cx, &row, fate, &cause);
        let Some(fate) = fate else { return self.settle_number(cx, held.number) };
        let refusal = Some(convert::refusal(None, &cause, 1));
        self.hold(cx, queue, HeldEvent { refusal, fate, since: cx.now.instant, ..held }, cause);
    }

    /// A stored event cannot be routed.
    pub(super) fn on_stored_unroutable(
        &mut self,
        cx: &mut Context<'_>,
        event: &Undeliverable,
        retry: RetryId,
        place: Place,
        earlier: Option<&Refusal>,
    ) {
        let failed_at =
            earlier.and_then(|it| cx.now.instant.checked_sub(convert::age(cx, it.first_at)));
        let read_at = failed_at.unwrap_or(self.opened_at).max(self.opened_at);
        if let Some(cause) = schema_wait::cause(cx, event, read_at, earlier) {
            return self.queues.on_stored_rejected(retry, place, cause, cx.now.instant);
        }
        let cause = count_unroutable(cx, event);
        let refusal = Refusal { letter: None, ..convert::refusal(earlier, &cause, 1) };
        let fate = self.decide(cx, &event.event, event.route, &cause, true, refusal.attempts);
        record_if_dead(cx, &event.event, fate, &cause);
        self.reject_stored(cx, retry, place, fate, cause, refusal);
    }

    /// Decides an event's fate and counts it. `None` discards the event, as the configuration or `run --skip` demands.
    fn decide(
        &self,
        cx: &mut Context<'_>,
        row: &OutboxEvent,
        route: Option<RouteIndex>,
        cause: &Cause,
        is_skippable: bool,
        attempts: u32,
    ) -> Option<Fate> {
        let Cause { event, destination, failure, .. } = cause;
        let metrics = &cx.pipeline.metrics;
        if is_skippable && cx.pipeline.skip.contains(event) {
            warn!(event, destination, reason = %failure, "skipped an undeliverable event named by `--skip`");
            metrics.events_skipped.inc();
            let by = "`run --skip`".to_owned();
            let reason = failure.peer_code().map(str::to_owned);
            cx.receipts.discarded(row, cx.now, || {
                Disposition::new(FinalOutcome::Skipped, Some(by), reason)
            });
            return None;
        }
        let policy = cx.pipeline.router.refused(route);
        match (policy, policy.gives_up(failure)) {
            (Refused::Drop, true) => {
                warn!(event, reason = %failure, "event permanently rejected; dropped as configured by its route");
                metrics.events_refused.inc();
                cx.receipts.discarded(row, cx.now, || dropped_by(route, failure.peer_code()));
                None
            }
            _ if matches!(self.storage, Storage::Unavailable(_)) => Some(Fate::Halted),
            (Refused::DeadLetter(_), true) => {
                metrics.events_dead.inc_by((route != Some(RouteIndex::DEAD_LETTER)).into());
                Some(Fate::Dead)
            }
            (Refused::Halt, _) => Some(Fate::Halted),
            // An outage, or a missing topic or route, is no reason to break the order of a key.
            _ if failure.is_of_event()
                && failure.peer_code() != Some(UNMATCHED)
                && self.has_store()
                && cx.pipeline.limits.max_attempts.is_some_and(|most| attempts >= most) =>
            {
                metrics.events_dead.inc();
                Some(Fate::Dead)
            }
            _ => Some(Fate::Parked),
        }
    }

    /// Keeps a rejected live event in memory. Unless it is dead, later events of its `queue` wait behind it.
    fn hold(&mut self, cx: &mut Context<'_>, queue: QueueId, event: HeldEvent, cause: Cause) {
        match event.fate {
            Fate::Dead if self.has_store() => self.queues.hold_dead(queue, event),
            Fate::Dead => {
                warn!(
                    event = event.id,
                    "event dropped: storing dead letters requires `source.postgres.slot`"
                );
                cx.marks.settle(event.number);
            }
            fate => {
                // A blocked destination is logged once, elsewhere.
                if fate == Fate::Halted && cause.failure.class() == Class::Poison {
                    let Cause { destination, failure: reason, event, .. } = &cause;
                    let fix = reason.known_fix().unwrap_or("");
                    error!(event, destination, %reason, fix, "halted by an event that cannot be delivered");
                }
                self.queues.hold_rejected(queue, event, cause, cx.now.instant);
            }
        }
    }

    fn reject_stored(
        &mut self,
        cx: &Context<'_>,
        retry: RetryId,
        place: Place,
        fate: Option<Fate>,
        cause: Cause,
        refusal: Refusal,
    ) {
        match fate {
            None => self.queues.on_settled(Origin::Stored { retry }, place),
            Some(Fate::Dead) => {
                self.dead.push((place, refusal));
                self.queues.on_settled(Origin::Stored { retry }, place);
            }
            Some(_) => {
                self.jobs.push(StoreJob::Refuse(place, refusal));
                self.queues.on_stored_rejected(retry, place, cause, cx.now.instant);
            }
        }
    }
}

/// A dead letter that goes to the store has a receipt too, because an operator may delete its row.
fn record_if_dead(cx: &mut Context<'_>, row: &OutboxEvent, fate: Option<Fate>, cause: &Cause) {
    if fate == Some(Fate::Dead) {
        let reason = cause.failure.peer_code().map(str::to_owned);
        cx.receipts
            .discarded(row, cx.now, || Disposition::new(FinalOutcome::DeadLettered, None, reason));
    }
}

/// Counts a routing failure and returns it as a cause.
fn count_unroutable(cx: &mut Context<'_>, event: &Undeliverable) -> Cause {
    let Undeliverable { id, reason, word, sink, destination, .. } = event;
    match sink {
        Some(sink) => cx.pipeline.dispatch.sink_mut(*sink).metrics.failed(word),
        None => cx.pipeline.metrics.failed_unrouted(word),
    }
    let failure = match reason.peer_code() {
        Some(_) => reason.clone(),
        None => reason.clone().code(*word),
    };
    Cause {
        sink: *sink,
        destination: destination.clone(),
        failure,
        event: id.clone(),
        since: cx.now.wall,
        // Only a reload or a new schema version can change the outcome.
        age: Some(Duration::MAX),
    }
}
