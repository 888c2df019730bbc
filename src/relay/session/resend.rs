//! A session's part in sending events again.

use tokio::time::Instant;
use tracing::warn;

use super::{Phase, Session};
use crate::failure::Failure;
use crate::outbox::Role;
use crate::parked::Place;
use crate::relay::outgoing::Unsettled;
use crate::relay::parking::behind;
use crate::relay::resending::{ResendOrder, ResendPage, ResentEvent, WatchedKeys};
use crate::routing::Routed;
use crate::window::Share;

impl Session<'_> {
    pub(super) fn take_resend_order(&mut self, order: ResendOrder) {
        // Whoever waits for an answer learns that there is none.
        if !matches!(self.phase, Phase::Running) {
            return;
        }
        match order {
            ResendOrder::Watch(keys, answer) => {
                let waiting = self.parking.keys();
                let parked = keys.iter().copied().filter(|key| waiting.contains(key)).collect();
                let held = self.resending.watch(keys);
                self.send_live(held);
                answer.send(WatchedKeys { recent: self.resending.recent(), parked }).ok();
            }
            ResendOrder::Send(page) => self.send_again(page),
        }
    }

    /// Sends a page of events again, and then what had waited for that.
    fn send_again(&mut self, page: ResendPage) {
        let ResendPage { events, asked_at, to, ended, noted, done } = page;
        let now = Instant::now();
        let number = self.resending.open(events.len(), now, done);
        for ResentEvent { event, transaction } in events {
            let place =
                Place { commit_lsn: transaction.commit_lsn, ordinal: self.resending.number() };
            let id = event.text(Role::Id).unwrap_or_default();
            let id = String::from_utf8_lossy(id).into_owned();
            let event = match self.relay.router.route(event, &transaction) {
                Routed::Deliver(event) => event.again(&asked_at, to.as_ref()).ok_or_else(no_route),
                Routed::Dropped(_) | Routed::Unmatched(_) => Err(no_route()),
                Routed::Undeliverable(event) => Err(event.reason),
            };
            let event = match event {
                Ok(event) => event,
                Err(reason) => {
                    self.resending.settle(number, Some(never_sent(&id, &reason)), now);
                    continue;
                }
            };
            if self.waits(&event, place, false).is_some() {
                // What waits comes first: nothing more of the page is sent.
                self.resending.fail(number, behind());
                return drop(noted.send(Some(Vec::new())));
            }
            self.send(Unsettled {
                number: None,
                place,
                event,
                tried: None,
                refusal: None,
                again: Some(number),
                share: Share::default(),
            });
        }
        // It may have had no events.
        self.resending.close(number, now);
        if self.resending.has_lost_track() && !ended.is_empty() {
            let held = self.resending.watch(Vec::new());
            self.send_live(held);
            return drop(noted.send(None));
        }
        let mut left = Vec::new();
        for key in ended {
            let (events, held) = self.resending.end_key(key, now);
            left.extend(events);
            self.send_live(held);
        }
        noted.send(Some(left)).ok();
    }

    /// Live events that had to wait for others of their key.
    pub(super) fn send_live(&mut self, events: Vec<Unsettled>) {
        for event in events {
            let number = event.number.unwrap_or_default();
            match self.waits(&event.event, event.place, false) {
                Some(waits) => self.join(waits, event, number),
                None => self.send(event),
            }
        }
    }

    /// An event that is sent again has come back.
    pub(super) fn not_sent_again(&mut self, page: u32, event: &Unsettled, failure: Failure) {
        if !failure.is_of_event() {
            return self.resending.fail(page, failure);
        }
        let not_sent = never_sent(&String::from_utf8_lossy(&event.event.id), &failure);
        self.resending.settle(page, Some(not_sent), Instant::now());
    }
}

fn no_route() -> Failure {
    Failure::definite("no route delivers the event")
}

/// Which event is not sent again, and why.
fn never_sent(event: &str, reason: &Failure) -> String {
    warn!(event, %reason, "cannot resend an event");
    let fix = reason.known_fix().map_or_else(String::new, |fix| format!("; {fix}"));
    format!("`{event}`: {reason}{fix}")
}
