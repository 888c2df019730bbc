//! Executes the resender's orders in the core, between live events.
//!
//! The resender first has the core [watch](super::resend_watch) some ordering keys, which is to
//! *note* the IDs of their live events. It then submits their old events in pages. The module
//! [`resend_outcomes`] turns what happens to a resent event into its outcome.

use pgoutbox_outbox::Place;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::window::WindowReservation;
use pgoutbox_routing::{Routed, SCHEMA_CODES};

use super::context::Context;
use super::parking::Parker;
use super::recorder::dropped_by;
use super::resend_outcomes;
use super::unsettled::{Origin, Unsettled};
use crate::resend::{
    FailedAttempt, ResendOrder, ResendOutcome, ResendPage, ResendRejection, ResendResult,
    ResendTicket, ResendUpdate, ResentEvent, WatchRequest, WatchedKeys,
};

/// Executes one order, or drops it if the session is about to end.
pub(super) fn execute(cx: &mut Context<'_>, parker: &mut Parker, order: ResendOrder) {
    if !cx.shutdown.is_running() {
        return;
    }
    match order {
        ResendOrder::StartLog(reply) => {
            cx.resend_watch.start_log();
            // The log lacks the events that were already sent, so the resender must find their
            // rows. The stream can deliver a transaction before queries see them.
            reply.send(cx.resend_watch.recent_transactions()).ok();
        }
        ResendOrder::StopLog => cx.resend_watch.stop_log(),
        ResendOrder::Watch(WatchRequest { keys, incomplete, updates, reply }) => {
            // The reply lists the keys that have held or parked events, so that the resend leaves
            // them out.
            let omitted = parker.keys_to_omit(cx);
            let parked = keys.iter().copied().filter(|key| omitted.contains(key)).collect();

            cx.resend_watch.notifier.watch(&keys, incomplete, updates);
            // Resent events of the previous watch are now obsolete, so recall those that are
            // unsent.
            if cx.resend_watch.notifier.in_flight() > 0 {
                parker.recall_blocked(cx);
            }

            // Start noting the live events of these keys, and release those that the previous watch
            // delayed.
            let delayed = cx.resend_watch.watch(keys);
            parker.release_live(cx, delayed);
            let has_logged_events = cx.resend_watch.is_logging();
            reply.send(WatchedKeys { has_logged_events, parked }).ok();
        }
        ResendOrder::Send(page) => send_page(cx, parker, page),
    }
}

/// Sends the events of a page, and applies the changes that it makes to the watched keys.
fn send_page(cx: &mut Context<'_>, parker: &mut Parker, mut page: ResendPage) {
    for key in &page.resumed {
        cx.resend_watch.notifier.resume(*key);
    }
    let skip_count = cx.resend_watch.notifier.skip_count;
    let predates_skip = page.skip_count.is_some_and(|known| known != skip_count);
    for event in std::mem::take(&mut page.events) {
        cx.resend_watch.notifier.on_accepted(event.ticket);
        if predates_skip {
            withhold(cx, &event);
        } else {
            route_and_send(cx, parker, &page, event);
        }
    }
    if predates_skip {
        cx.resend_watch.notifier.send(ResendUpdate::SkipCount(skip_count));
    }

    // All known rows of these keys have been sent. Report their noted live events, which the
    // resender sends again so that each key ends on its newest event.
    for key in page.ended {
        let (noted, delayed) = cx.resend_watch.end_key(key, cx.now.instant);
        cx.resend_watch.notifier.send(ResendUpdate::Noted(key, noted));
        parker.release_live(cx, delayed);
    }
    for key in page.finished {
        let delayed = cx.resend_watch.unwatch(key);
        parker.release_live(cx, delayed);
    }
}

/// Returns a resent event to the resender without sending it, and withholds its key.
fn withhold(cx: &mut Context<'_>, resent: &ResentEvent) {
    let key = cx.pipeline.router.ordering_key(&resent.event);
    let outcome = ResendOutcome {
        result: ResendResult::Withheld,
        destination: None,
        may_have_arrived: false,
        withholds_key: true,
    };
    cx.resend_watch.notifier.on_outcome(resent.ticket, key, outcome);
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
        // `into_resent` returns `None` if the operator's redirect names the wrong kind of
        // destination for the sink.
        Routed::Deliver(event) => {
            let routed_destination = event.destination.clone();
            match event.into_resent(&page.requested_at, page.redirect_to.as_ref()) {
                // The resender has given up on this event or its key. It submits the event only to
                // learn which destination lacks it, so nothing is sent.
                Some(event) if is_omitted => (
                    ResendRejection::Other,
                    Failure::definite("this resend has already failed for the event or its key"),
                    Some(event.destination.name().into_owned()),
                ),
                Some(event) => {
                    // A resent event does not come from the stream. It gets an artificial place
                    // from a counter, and reserves no window space.
                    let place = Place::new(&transaction, cx.resend_watch.next_number());
                    let is_redirected = event.destination != routed_destination;
                    let event = Unsettled::new(
                        event,
                        place,
                        Origin::Resent { ticket, is_redirected },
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
        // A newer schema version in the registry could accept this event, so the rejection is not
        // final until the schemas have been reloaded in this session. Request that, and report a
        // failed attempt, which the resender retries.
        Routed::Undeliverable(event)
            if event
                .provisional
                .as_ref()
                .is_some_and(|verdict| verdict.request_refresh(parker.opened_at)) =>
        {
            // No destination was tried, so none is named or known to work.
            let attempt =
                FailedAttempt { failure: event.reason, healthy_at: None, is_blocked: false };
            let result = ResendResult::Failed(attempt);
            let destination = None;
            let outcome =
                ResendOutcome { result, destination, may_have_arrived: false, withholds_key: true };
            cx.resend_watch.notifier.on_outcome(ticket, key, outcome);
            return;
        }
        Routed::Undeliverable(event) => {
            // `classify_rejection` returns `Discarded` if the route drops or dead-letters such
            // events. A schema violation must not count as such a deliberate discard,
            // because the event may have been delivered under an earlier schema.
            let error_code = event.code;
            let rejection = if SCHEMA_CODES.contains(&error_code) {
                ResendRejection::SchemaViolation
            } else {
                resend_outcomes::classify_rejection(cx, event.route, &event.reason)
            };
            // The route's destination does not apply if the resend is redirected.
            let is_destination_known = !event.destination.is_empty() && page.redirect_to.is_none();
            (rejection, event.reason, is_destination_known.then_some(event.destination))
        }
    };

    let result = ResendResult::Rejected(rejection, failure);
    // If a receiver discards duplicates, withhold the key until the resender has stored the
    // rejection. A restart could otherwise deliver this event after the later ones, whose
    // repeats the receiver would discard. An omitted event does not need that, because the
    // resender has already given up on it. The event may have no sink, so all sinks are
    // considered.
    let any_sink = None;
    let withholds_key = !is_omitted && resend_outcomes::may_deduplicate(cx, any_sink);
    cx.resend_watch.notifier.on_outcome(
        ticket,
        key,
        ResendOutcome { result, destination, may_have_arrived: false, withholds_key },
    );
}

/// Queues a routed event for its sink, or reports that its destination is blocked or that its key
/// must wait.
fn send(cx: &mut Context<'_>, parker: &Parker, ticket: ResendTicket, event: Unsettled) {
    let groups = &parker.queues().groups;
    let routed = &event.event;
    if let Some(group) = groups.group_blocking_destination(routed.sink, &routed.destination)
        && let Some(cause) = groups.cause(group)
    {
        // The whole destination is blocked, so it is not known to work, and the event is not sent.
        let attempt =
            FailedAttempt { failure: cause.failure.clone(), healthy_at: None, is_blocked: true };
        resend_outcomes::on_undelivered(cx, ticket, &event, ResendResult::Failed(attempt));
    } else if parker.blocking_group(routed, event.place).is_some()
        || cx.resend_watch.notifier.must_withhold(ticket, routed.ordering_key)
    {
        // The key has held or parked events, or is withheld, or the event belongs to an earlier
        // watch.
        resend_outcomes::on_blocked(cx, parker, ticket, &event);
    } else {
        cx.send(event);
    }
}
