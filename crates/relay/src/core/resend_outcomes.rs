//! Turns what happens to a resent event in the core into an outcome for the resender. A resent
//! event is never parked, because the resender retries it from the table.
//!
//! A failed attempt carries `healthy_at`, the last time at which the destination was known
//! to work, so that the resender can tell a failing key from an outage. The attempt's `is_blocked`
//! is set if the event was never sent, because its key or its destination is blocked.

use pgoutbox_primitives::advice::{PARKED_LIST, RESUME, STATUS};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::{Destination, RouteIndex, SinkIndex};

use super::context::Context;
use super::parking::Parker;
use super::unsettled::{Origin, Unsettled};
use crate::resend::{FailedAttempt, ResendOutcome, ResendRejection, ResendResult, ResendTicket};

/// Reports a broker's acknowledgement to the resender. For a resent event, that is its outcome. For
/// a live event, it shows that the destination has a newer event of the key than the resent ones.
/// `key` is the hash of the event's ordering key.
pub(super) fn on_ack(
    cx: &mut Context<'_>,
    origin: Origin,
    key: Option<u64>,
    sink: SinkIndex,
    destination: &Destination,
) {
    if let Some(ticket) = origin.ticket() {
        // The resender paces itself by how many requests the destination takes at once.
        let concurrency = cx.pipeline.dispatch.sink_mut(sink).concurrency(destination);
        let outcome = ResendOutcome {
            result: ResendResult::Acknowledged { concurrency },
            destination: Some(destination.name().into_owned()),
            may_have_arrived: true,
            withholds_key: false,
        };
        cx.resend_watch.notifier.on_outcome(ticket, key, outcome);
    } else if let Some(key) = key {
        cx.resend_watch.notifier.on_live_ack(key, destination);
    }
}

/// Reports a failed delivery: as a final rejection if the event itself is at fault, or else as a
/// failed attempt, which the resender retries.
pub(super) fn on_failure(
    cx: &mut Context<'_>,
    ticket: ResendTicket,
    event: &Unsettled,
    failure: Failure,
) {
    let result = if failure.is_caused_by_event() {
        ResendResult::Rejected(classify_rejection(cx, Some(event.event.route), &failure), failure)
    } else {
        let healthy_at =
            cx.pipeline.dispatch.sink_mut(event.event.sink).breakers.healthy_at(&event.event);
        ResendResult::Failed(FailedAttempt { failure, healthy_at, is_blocked: false })
    };
    on_undelivered(cx, ticket, event, result);
}

/// Reports that an event was not sent, because its key is withheld or has held or parked events.
pub(super) fn on_blocked(
    cx: &mut Context<'_>,
    parker: &Parker,
    ticket: ResendTicket,
    event: &Unsettled,
) {
    // The event is withheld if its key is, or if the resender has since moved on to other
    // keys.
    if cx.resend_watch.notifier.must_withhold(ticket, event.event.ordering_key) {
        return on_undelivered(cx, ticket, event, ResendResult::Withheld);
    }

    if parker.waits_behind_outage(cx, event) {
        let failure = Failure::transient(
            "events that a pause or an outage has delayed must be delivered first",
        )
        .fix(format!("the resend then continues automatically; `{STATUS}` shows their progress, and `{RESUME}` ends a pause"));
        // The resender gives up on a key that keeps failing while its destination works. Omitting
        // `healthy_at` makes it treat this attempt as part of an outage, and keep retrying.
        let attempt = FailedAttempt { failure, healthy_at: None, is_blocked: true };
        return on_undelivered(cx, ticket, event, ResendResult::Failed(attempt));
    }

    // The key waits for a reason other than an outage. If the destination works, report that, so
    // that the resender eventually gives up on the key.
    let sink = cx.pipeline.dispatch.sink_mut(event.event.sink);
    // Without a lane, `why_open` checks only the circuit breakers of the sink and the destination,
    // and not of a partition.
    let lane = None;
    let is_healthy = !sink.is_unreachable() && sink.breakers.why_open(&event.event, lane).is_none();
    let failure = Failure::transient(
        "an ordering key being resent has parked events, which must be delivered first",
    )
    .fix(format!("list them: `{PARKED_LIST}`"));
    let attempt = FailedAttempt {
        failure,
        healthy_at: is_healthy.then_some(cx.now.instant),
        is_blocked: true,
    };
    on_undelivered(cx, ticket, event, ResendResult::Failed(attempt));
}

/// Classifies a rejection. It is `Discarded` if the route's policy would drop or dead-letter the
/// event for this failure.
pub(super) fn classify_rejection(
    cx: &Context<'_>,
    route: Option<RouteIndex>,
    failure: &Failure,
) -> ResendRejection {
    let policy = cx.pipeline.router.rejection_policy(route);
    if policy.drops_or_dead_letters(failure) {
        ResendRejection::Discarded
    } else {
        ResendRejection::Other
    }
}

/// Whether the receivers behind `sink` may discard an event that they have seen before. With
/// `None`, returns whether that is true of any sink.
pub(super) fn may_deduplicate(cx: &Context<'_>, sink: Option<SinkIndex>) -> bool {
    cx.pipeline.dispatch.sinks().any(|dispatcher| {
        sink.is_none_or(|sink| sink == dispatcher.index) && dispatcher.capabilities.deduplicates
    })
}

/// Reports the outcome of a resent event that was not acknowledged.
pub(super) fn on_undelivered(
    cx: &mut Context<'_>,
    ticket: ResendTicket,
    event: &Unsettled,
    result: ResendResult,
) {
    let Unsettled { event, place, .. } = event;
    let outcome = ResendOutcome {
        destination: Some(event.destination.name().into_owned()),
        may_have_arrived: cx.pipeline.dispatch.sink_mut(event.sink).in_doubt.contains(*place),
        // Every result but a final rejection withholds the key, because the event will be retried.
        // `ResendOutcome::withholds_key` explains why a rejection must withhold it too if the
        // receiver may discard duplicates.
        withholds_key: !matches!(result, ResendResult::Rejected(..))
            || may_deduplicate(cx, Some(event.sink)),
        result,
    };
    cx.resend_watch.notifier.on_outcome(ticket, event.ordering_key, outcome);
}
