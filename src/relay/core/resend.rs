//! Executes the resender's orders in the core, between *live* events, which are those that come from the source.
//!
//! The *resender* is the backend's task that reads the rows of a resend. It first has the core *watch* some ordering
//! keys, and then submits their old events in pages. The live events of a watched key are *noted*, so that the resender
//! can repeat them after the old ones. Near the end of a key they are held back briefly, so that it can catch up.
//!
//! Each resent event has a *ticket*, the number under which its outcome is reported. A failure *pauses* its key: the
//! key's later resent events are withheld until the resender resumes it. [`super::resending`] holds all this state.
//!
//! `cx` is the core's shared state, in which `resending.reporter` sends the outcomes to the resender. The [`Parker`] manages
//! held and parked events. Its `release_live` resumes the delivery of the live events that a watch has held back.

use super::context::Context;
use super::parking::Parker;
use super::recorder::dropped_by;
use super::resent;
use super::unsettled::{Origin, Unsettled};
use crate::outbox::Place;
use crate::primitives::failure::Failure;
use crate::primitives::window::WindowReservation;
use crate::relay::resend::{
    FailedAttempt, ResendOrder, ResendOutcome, ResendPage, ResendRejection, ResendReport,
    ResendResult, ResendTicket, ResentEvent, WatchRequest, WatchedKeys,
};
use crate::routing::{Routed, SCHEMA_CODES};

/// Executes one order, or drops it if the session is draining.
pub(super) fn execute(cx: &mut Context<'_>, parker: &mut Parker, order: ResendOrder) {
    if !cx.shutdown.is_running() {
        return;
    }
    match order {
        ResendOrder::Watch(WatchRequest { keys, incomplete, reports, reply }) => {
            // The resend leaves out the keys that are blocked for a reason other than an outage.
            let omitted = parker.keys_to_omit(cx);
            let parked = keys.iter().copied().filter(|key| omitted.contains(key)).collect();

            cx.resending.reporter.watch(&keys, incomplete, reports);
            // Resent events of the previous watch are obsolete, so those that are still queued are taken back.
            if cx.resending.reporter.in_flight() > 0 {
                parker.recall_blocked(cx);
            }

            let held = cx.resending.watch(keys);
            parker.release_live(cx, held);
            reply
                .send(WatchedKeys { recent_xids: cx.resending.recent_transactions(), parked })
                .ok();
        }
        ResendOrder::Send(page) => send_page(cx, parker, page),
    }
}

/// Sends the events of a page, and applies the changes that it makes to the watched keys.
fn send_page(cx: &mut Context<'_>, parker: &mut Parker, mut page: ResendPage) {
    for key in &page.resumed {
        cx.resending.reporter.resume(*key);
    }
    for event in std::mem::take(&mut page.events) {
        cx.resending.reporter.on_accepted(event.ticket);
        route_and_send(cx, parker, &page, event);
    }

    // All known rows of these keys have been sent, so the resender needs their noted live events next.
    for key in page.ended {
        let (noted, held) = cx.resending.end_key(key, cx.now.instant);
        cx.resending.reporter.report(ResendReport::Noted(key, noted));
        parker.release_live(cx, held);
    }
    // The resend is done with these keys.
    for key in page.finished {
        let held = cx.resending.unwatch(key);
        parker.release_live(cx, held);
    }
}

/// Routes a resent event and sends it. If it cannot be sent, its outcome is reported immediately.
fn route_and_send(cx: &mut Context<'_>, parker: &Parker, page: &ResendPage, event: ResentEvent) {
    let ResentEvent { ticket, event, transaction, is_omitted } = event;
    let key = cx.pipeline.router.ordering_key(&event);
    let discarded = || {
        let destination = None;
        (ResendRejection::Discarded, Failure::definite("no route delivers the event"), destination)
    };

    // The arms that do not return yield the details of a rejection.
    let (rejection, failure, destination) = match cx.pipeline.router.route(event, &transaction) {
        // The event gets a header with the time of the resend request, and any other destination that was requested.
        Routed::Deliver(event) => {
            match event.into_resent(&page.requested_at, page.redirect_to.as_ref()) {
                // An omitted event is routed only to learn which destination lacks it.
                Some(event) if is_omitted => (
                    ResendRejection::Other,
                    Failure::definite("this resend has already failed for the event or its key"),
                    Some(event.destination.name().into_owned()),
                ),
                Some(event) => {
                    // A resent event has no position in the stream, and reserves no window space.
                    let place = Place::new(&transaction, cx.resending.next_number());
                    let event = Unsettled::new(
                        event,
                        place,
                        Origin::Resent(ticket),
                        WindowReservation::default(),
                    );
                    send(cx, parker, ticket, event);
                    return;
                }
                None => {
                    let reason = "an event cannot be redirected between an exchange and a topic, subject or path";
                    (
                        ResendRejection::Discarded,
                        Failure::definite(reason),
                        /* destination */ None,
                    )
                }
            }
        }
        Routed::Dropped(event, route) => {
            cx.receipts
                .add_discarded(&event, cx.now, || dropped_by(Some(route), /* reason */ None));
            discarded()
        }
        Routed::Unmatched(event) => {
            cx.receipts.add_discarded(&event, cx.now, || {
                dropped_by(/* route */ None, /* reason */ None)
            });
            discarded()
        }
        // The verdict is provisional if newer schemas could change it. If the schemas were last checked before this
        // session began, the attempt fails, so that the resender retries the event after their refresh.
        Routed::Undeliverable(event)
            if event
                .provisional
                .as_ref()
                .is_some_and(|verdict| verdict.request_refresh(parker.opened_at)) =>
        {
            // `healthy_at` is when the destination was last known to work, which does not apply here.
            let attempt =
                FailedAttempt { failure: event.reason, healthy_at: None, is_blocked: false };
            let result = ResendResult::Failed(attempt);
            let destination = None;
            let outcome =
                ResendOutcome { result, destination, may_have_arrived: false, pauses_key: true };
            cx.resending.reporter.on_outcome(ticket, key, outcome);
            return;
        }
        Routed::Undeliverable(event) => {
            // An earlier schema may have accepted the event, whatever the route does with it now.
            let error_code = event.code;
            let rejection = if SCHEMA_CODES.contains(&error_code) {
                ResendRejection::SchemaViolation
            } else {
                resent::classify_rejection(cx, event.route, &event.reason)
            };
            // The route's destination does not apply if the resend is redirected.
            let is_destination_known = !event.destination.is_empty() && page.redirect_to.is_none();
            (rejection, event.reason, is_destination_known.then_some(event.destination))
        }
    };

    let result = ResendResult::Rejected(rejection, failure);
    // The resender must store the rejection before the key continues. After a restart, a deduplicating receiver could
    // otherwise accept this event, and discard its successors as duplicates.
    let any_sink = None;
    let pauses_key = !is_omitted && resent::may_deduplicate(cx, any_sink);
    cx.resending.reporter.on_outcome(
        ticket,
        key,
        ResendOutcome { result, destination, may_have_arrived: false, pauses_key },
    );
}

/// Queues a routed event for its sink, or reports that its destination is blocked or that its key must wait.
fn send(cx: &mut Context<'_>, parker: &Parker, ticket: ResendTicket, event: Unsettled) {
    // A group consists of the held and parked events that wait for the same cause.
    let groups = &parker.queues().groups;
    let routed = &event.event;
    if let Some(group) = groups.group_blocking_destination(routed.sink, &routed.destination)
        && let Some(cause) = groups.cause(group)
    {
        let attempt =
            FailedAttempt { failure: cause.failure.clone(), healthy_at: None, is_blocked: true };
        resent::report_undelivered(cx, ticket, &event, ResendResult::Failed(attempt));
    } else if parker.blocking_group(routed, event.place).is_some()
        || cx.resending.reporter.must_withhold(ticket, routed.ordering_key)
    {
        resent::on_blocked(cx, parker, ticket, &event);
    } else {
        cx.send(event);
    }
}
