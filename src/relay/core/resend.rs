//! Executes the resender's orders between live events. [`super::resending`] holds the state.

use super::context::Context;
use super::parking::Parker;
use super::recorder::dropped_by;
use super::resent;
use super::unsettled::{Origin, Unsettled};
use crate::outbox::Place;
use crate::primitives::failure::Failure;
use crate::primitives::window::Share;
use crate::relay::resend::{
    FailedAttempt, ResendOrder, ResendOutcome, ResendPage, ResendRejection, ResendReport,
    ResendResult, ResendTicket, ResentEvent, WatchRequest, WatchedKeys,
};
use crate::routing::{Routed, SCHEMA_CODES};

pub(super) fn execute(cx: &mut Context<'_>, parker: &mut Parker, order: ResendOrder) {
    if !cx.shutdown.is_running() {
        return;
    }
    match order {
        ResendOrder::Watch(WatchRequest { keys, incomplete, reports, reply }) => {
            let omitted = parker.keys_to_omit(cx);
            let parked = keys.iter().copied().filter(|key| omitted.contains(key)).collect();
            cx.resending.reporter.watch(&keys, incomplete, reports);
            if cx.resending.reporter.in_flight() > 0 {
                parker.recall_blocked(cx);
            }
            let held = cx.resending.watch(keys);
            parker.release_live(cx, held);
            reply.send(WatchedKeys { recent: cx.resending.recent_transactions(), parked }).ok();
        }
        ResendOrder::Send(page) => send_page(cx, parker, page),
    }
}

fn send_page(cx: &mut Context<'_>, parker: &mut Parker, mut page: ResendPage) {
    page.resumed.iter().for_each(|key| cx.resending.reporter.resume(*key));
    for event in std::mem::take(&mut page.events) {
        cx.resending.reporter.on_accepted(event.ticket);
        route(cx, parker, &page, event);
    }
    for key in page.ended {
        let (noted, held) = cx.resending.end_key(key, cx.now.instant);
        cx.resending.reporter.report(ResendReport::Noted(key, noted));
        parker.release_live(cx, held);
    }
    for key in page.finished {
        let held = cx.resending.unwatch(key);
        parker.release_live(cx, held);
    }
}

fn route(cx: &mut Context<'_>, parker: &Parker, page: &ResendPage, event: ResentEvent) {
    let ResentEvent { ticket, event, transaction, is_omitted } = event;
    let key = cx.pipeline.router.ordering_key(&event);
    let discarded =
        || (ResendRejection::Discarded, Failure::definite("no route delivers the event"), None);
    let (rejection, failure, destination) = match cx.pipeline.router.route(event, &transaction) {
        Routed::Deliver(event) => match event.again(&page.asked_at, page.to.as_ref()) {
            Some(event) if is_omitted => (
                ResendRejection::Other,
                Failure::definite("this resend has already failed for the event or its key"),
                Some(event.destination.name().into_owned()),
            ),
            Some(event) => {
                let place = Place::new(&transaction, cx.resending.next_number());
                return send(
                    cx,
                    parker,
                    ticket,
                    Unsettled::new(event, place, Origin::Resent(ticket), Share::default()),
                );
            }
            None => {
                let reason = "an event cannot be redirected between an exchange and a topic, subject or path";
                (ResendRejection::Discarded, Failure::definite(reason), None)
            }
        },
        Routed::Dropped(event, route) => {
            cx.receipts.discarded(&event, cx.now, || dropped_by(Some(route), None));
            discarded()
        }
        Routed::Unmatched(event) => {
            cx.receipts.discarded(&event, cx.now, || dropped_by(None, None));
            discarded()
        }
        Routed::Undeliverable(event)
            if event
                .provisional
                .as_ref()
                .is_some_and(|it| it.request_refresh(parker.opened_at)) =>
        {
            let attempt =
                FailedAttempt { failure: event.reason, healthy_at: None, is_blocked: false };
            let result = ResendResult::Failed(attempt);
            let destination = None;
            let outcome =
                ResendOutcome { result, destination, may_have_arrived: false, pauses_key: true };
            return cx.resending.reporter.on_outcome(ticket, key, outcome);
        }
        Routed::Undeliverable(event) => {
            // An earlier schema may have accepted the event, whatever the route does with it now.
            let rejection = match SCHEMA_CODES.contains(&event.word) {
                true => ResendRejection::SchemaViolation,
                false => resent::rejection(cx, event.route, &event.reason),
            };
            (
                rejection,
                event.reason,
                Some(event.destination).filter(|it| !it.is_empty() && page.to.is_none()),
            )
        }
    };
    let result = ResendResult::Rejected(rejection, failure);
    let pauses_key = !is_omitted && resent::may_deduplicate(cx, None);
    cx.resending.reporter.on_outcome(
        ticket,
        key,
        ResendOutcome { result, destination, may_have_arrived: false, pauses_key },
    );
}

fn send(cx: &mut Context<'_>, parker: &Parker, ticket: ResendTicket, event: Unsettled) {
    let groups = &parker.queues().groups;
    let routed = &event.event;
    if let Some(cause) =
        groups.blocking(routed.sink, &routed.destination).and_then(|it| groups.cause(it))
    {
        let attempt =
            FailedAttempt { failure: cause.failure.clone(), healthy_at: None, is_blocked: true };
        resent::report(cx, ticket, &event, ResendResult::Failed(attempt));
    } else if parker.blocking_group(routed, event.place).is_some()
        || cx.resending.reporter.must_withhold(ticket, routed.ordering_key)
    {
        resent::on_blocked(cx, parker, ticket, &event);
    } else {
        cx.send(event);
    }
}
