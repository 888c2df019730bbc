//! Classifies the outcomes of resent events. None of them is ever parked.

use super::context::Context;
use super::parking::Parker;
use super::unsettled::{Origin, Unsettled};
use crate::primitives::advice::{PARKED_LIST, STATUS};
use crate::primitives::failure::Failure;
use crate::relay::resend::{
    FailedAttempt, ResendOutcome, ResendRejection, ResendResult, ResendTicket,
};
use crate::routing::{Destination, RouteIndex, SinkIndex};

pub(super) fn on_ack(
    cx: &mut Context<'_>,
    origin: Origin,
    key: Option<u64>,
    sink: SinkIndex,
    destination: &Destination,
) {
    if let Some(ticket) = origin.ticket() {
        let concurrency = cx.pipeline.dispatch.sink_mut(sink).concurrency(destination);
        let outcome = ResendOutcome {
            result: ResendResult::Acknowledged { concurrency },
            destination: Some(destination.name().into_owned()),
            may_have_arrived: true,
            pauses_key: false,
        };
        cx.resending.reporter.on_outcome(ticket, key, outcome);
    } else if let Some(key) = key {
        cx.resending.reporter.on_live_ack(key, destination);
    }
}

pub(super) fn on_failure(
    cx: &mut Context<'_>,
    ticket: ResendTicket,
    event: &Unsettled,
    failure: Failure,
) {
    let result = if failure.is_of_event() {
        ResendResult::Rejected(rejection(cx, Some(event.event.route), &failure), failure)
    } else {
        let healthy_at =
            cx.pipeline.dispatch.sink_mut(event.event.sink).breakers.healthy_at(&event.event);
        ResendResult::Failed(FailedAttempt { failure, healthy_at, is_blocked: false })
    };
    report(cx, ticket, event, result);
}

/// The event's key is paused, or has parked events.
pub(super) fn on_blocked(
    cx: &mut Context<'_>,
    parker: &Parker,
    ticket: ResendTicket,
    event: &Unsettled,
) {
    if cx.resending.reporter.must_withhold(ticket, event.event.ordering_key) {
        return report(cx, ticket, event, ResendResult::Withheld);
    }
    if parker.waits_behind_outage(cx, event) {
        let failure = Failure::transient(
            "events that an outage has delayed must be delivered first",
        )
        .fix(format!("the resend then continues automatically; `{STATUS}` shows their progress"));
        // Without `healthy_at`, the attempt does not count against the key.
        let attempt = FailedAttempt { failure, healthy_at: None, is_blocked: true };
        return report(cx, ticket, event, ResendResult::Failed(attempt));
    }
    let sink = cx.pipeline.dispatch.sink_mut(event.event.sink);
    let is_healthy = !sink.is_away() && sink.breakers.why_open(&event.event, None).is_none();
    let failure = Failure::transient(
        "an ordering key being resent has parked events, which must be delivered first",
    )
    .fix(format!("list them: `{PARKED_LIST}`"));
    let attempt = FailedAttempt {
        failure,
        healthy_at: is_healthy.then_some(cx.now.instant),
        is_blocked: true,
    };
    report(cx, ticket, event, ResendResult::Failed(attempt));
}

pub(super) fn rejection(
    cx: &Context<'_>,
    route: Option<RouteIndex>,
    failure: &Failure,
) -> ResendRejection {
    match cx.pipeline.router.refused(route).gives_up(failure) {
        true => ResendRejection::Discarded,
        false => ResendRejection::Other,
    }
}

/// Whether the receivers of this sink, or else of any, discard a repeated event. Those of webhooks and NATS do.
pub(super) fn may_deduplicate(cx: &Context<'_>, sink: Option<SinkIndex>) -> bool {
    cx.pipeline
        .dispatch
        .sinks()
        .any(|it| sink.is_none_or(|sink| sink == it.index) && it.sink.deduplicates())
}

pub(super) fn report(
    cx: &mut Context<'_>,
    ticket: ResendTicket,
    event: &Unsettled,
    result: ResendResult,
) {
    let Unsettled { event, place, .. } = event;
    let outcome = ResendOutcome {
        destination: Some(event.destination.name().into_owned()),
        may_have_arrived: cx.pipeline.dispatch.sink_mut(event.sink).doubts.contains(*place),
        pauses_key: !matches!(result, ResendResult::Rejected(..))
            || may_deduplicate(cx, Some(event.sink)),
        result,
    };
    cx.resending.reporter.on_outcome(ticket, event.ordering_key, outcome);
}
