//! Executes the resender's orders between live events. [`super::resending`] holds the state.

use super::context::Context;
use super::parking::Parker;
use super::recorder::dropped_by;
use super::resending::fingerprint;
use super::unsettled::{Origin, ResendTicket, Unsettled};
use crate::outbox::{Place, Role};
use crate::primitives::failure::Failure;
use crate::primitives::window::Share;
use crate::relay::resend::{NotedKey, ResendOrder, ResendPage, ResentEvent, WatchedKeys};
use crate::routing::{Routed, SCHEMA_CODES};

pub(super) fn execute(cx: &mut Context<'_>, parker: &mut Parker, order: ResendOrder) {
    // Dropping the order tells the resender that there is no reply.
    if !cx.shutdown.is_running() {
        return;
    }
    match order {
        ResendOrder::Watch(keys, reply) => {
            let waiting = parker.queues().ordering_keys();
            let parked = keys.iter().copied().filter(|key| waiting.contains(key)).collect();
            let held = cx.resending.watch(keys);
            parker.release_live(cx, held);
            reply.send(WatchedKeys { recent: cx.resending.recent_transactions(), parked }).ok();
        }
        ResendOrder::Restart => cx.resending.pages.on_restart(),
        ResendOrder::Send(page) => send_page(cx, parker, page),
    }
}

fn send_page(cx: &mut Context<'_>, parker: &mut Parker, page: ResendPage) {
    let ResendPage { events, asked_at, to, ended, noted, done } = page;
    let now = cx.now.instant;
    let page = cx.resending.next_number();
    cx.resending.pages.open(page, &asked_at, events.len(), now, done);
    for ResentEvent { event, transaction } in events {
        let ticket = ResendTicket { page, row: fingerprint(&event) };
        let place = Place::new(&transaction, cx.resending.next_number());
        let id = event.text(Role::Id).unwrap_or_default().to_vec();
        let routed = match cx.pipeline.router.route(event, &transaction) {
            Routed::Deliver(event) => event.again(&asked_at, to.as_ref()).ok_or_else(no_route),
            Routed::Dropped(event, route) => {
                cx.receipts.discarded(&event, cx.now, || dropped_by(Some(route), None));
                Err(no_route())
            }
            Routed::Unmatched(event) => {
                cx.receipts.discarded(&event, cx.now, || dropped_by(None, None));
                Err(no_route())
            }
            Routed::Undeliverable(event) if SCHEMA_CODES.contains(&event.word) => {
                cx.resending.pages.skip_invalid(ticket, &event, now);
                continue;
            }
            Routed::Undeliverable(event) => Err(event.reason),
        };
        match routed {
            Ok(event) if cx.resending.pages.settle_if_known(ticket, event.ordering_key, now) => {}
            Err(reason) => cx.resending.pages.skip(ticket, &id, &reason, now),
            Ok(event)
                if parker.blocking_group(&event, place).is_some()
                    || cx.resending.pages.must_withhold(&event) =>
            {
                cx.resending.pages.withhold(ticket, &event, now);
            }
            Ok(event) => {
                cx.send(Unsettled::new(event, place, Origin::Resent(ticket), Share::default()));
            }
        }
    }
    noted.send(end_keys(cx, parker, ended)).ok();
}

/// Returns the keys that received live events while they were resent; `None` if there were too many to track.
fn end_keys(cx: &mut Context<'_>, parker: &mut Parker, keys: Vec<u64>) -> Option<Vec<NotedKey>> {
    if cx.resending.has_overflowed() && !keys.is_empty() {
        let held = cx.resending.watch(Vec::new());
        parker.release_live(cx, held);
        return None;
    }
    let mut unfinished = Vec::new();
    for key in keys {
        let (noted, held) = cx.resending.end_key(key, cx.now.instant);
        unfinished.extend(noted);
        parker.release_live(cx, held);
    }
    Some(unfinished)
}

fn no_route() -> Failure {
    Failure::definite("no route delivers the event")
}
