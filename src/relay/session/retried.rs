//! Events that waited are tried again, from memory and from the table; what waits for long is written there.

use tokio::time::Instant;
use tracing::warn;

use super::held::{cause, refusal_of};
use super::{Phase, Session};
use crate::config::Refused;
use crate::failure::Failure;
use crate::parked::{Fate, ParkedEvent};
use crate::relay::keeper::KeeperJob;
use crate::relay::outgoing::Unsettled;
use crate::relay::parking::{HeldEvent, QueueId, Ripe, Tried, behind};
use crate::routing::Routed;
use crate::window::Share;

impl Session<'_> {
    /// Sends what is due for another try, and reads more of it from the table.
    pub(super) fn try_again(&mut self, now: Instant) {
        // Before anything is read: what was delivered would come again.
        self.remove_delivered();
        if self.is_asking() {
            return;
        }
        let tries = self.parking.tries(now);
        if !tries.load.is_empty() {
            let job = KeeperJob::Load(tries.load, tries.rows);
            if !self.keeper.as_ref().is_some_and(|keeper| keeper.give(job)) {
                self.parking.not_loaded(now);
            }
        }
        self.send_held(tries.events);
    }

    /// Has delivered events removed from the table.
    pub(super) fn remove_delivered(&mut self) {
        if !self.is_asked()
            && let Some(keeper) = &self.keeper
            && let Some(places) = self.parking.take_delivered()
        {
            keeper.give(KeeperJob::Remove(places, std::mem::take(&mut self.dead)));
        }
    }

    /// Sends events that waited in memory, by today's routes.
    pub(super) fn send_held(&mut self, events: Vec<(Tried, HeldEvent)>) {
        let now = Instant::now();
        for (tried, held) in events {
            let HeldEvent { number, place, event, transaction, refusal, share, id, .. } = held;
            match self.relay.router.route(event, &transaction) {
                Routed::Deliver(event) => {
                    let refusal = refusal.map(Box::new);
                    let waits = self.waits(&event, place, true);
                    let event = Unsettled {
                        number: Some(number),
                        place,
                        event,
                        tried: Some(tried),
                        refusal,
                        again: None,
                        share,
                    };
                    match waits {
                        Some(waits) => {
                            self.parking.called_back(tried, place, true);
                            self.join(waits, event, number);
                        }
                        None => self.send(event),
                    }
                }
                unwanted @ (Routed::Dropped(_) | Routed::Unmatched(_)) => {
                    self.let_go(&id, &unwanted, now);
                    self.marks.settle(number);
                    self.parking.delivered(tried, place, true);
                }
                Routed::Undeliverable(event) => {
                    self.parking.called_back(tried, place, true);
                    self.undeliverable(event, transaction, number, place, &share);
                }
            }
        }
    }

    /// An event had to wait, and by today's routes nobody wants it.
    fn let_go(&mut self, event: &str, routed: &Routed, now: Instant) {
        let metrics = &self.relay.metrics;
        let (counter, setting) = match routed {
            Routed::Unmatched(_) => (&metrics.events_unmatched, "`on_unmatched`"),
            _ => (&metrics.events_dropped, "its route"),
        };
        counter.inc();
        if let Some(suppressed) = self.unwanted.admit(now) {
            warn!(event, suppressed, "dropped a waiting event, as {setting} now specifies");
        }
    }

    /// Sends events from the table.
    pub(super) fn send_stored(&mut self, events: Vec<(Tried, ParkedEvent)>) {
        let now = Instant::now();
        for (tried, parked) in events {
            let ParkedEvent { place, event, transaction, refusal, id, .. } = parked;
            // An earlier one of its queue could not even be routed.
            if self.parking.calls_back(tried.queue, Some(tried), place, false) {
                self.parking.called_back(tried, place, false);
                continue;
            }
            match self.relay.router.route(event, &transaction) {
                Routed::Deliver(event)
                    if self.parking.is_behind(
                        tried,
                        QueueId::new(Some(event.sink), event.ordering_key, place),
                    ) =>
                {
                    // It had no route, and one of its key that has one waits already.
                    let cause = cause(&event, behind());
                    self.parking.put_back(tried, place, cause, now);
                }
                Routed::Deliver(event) => {
                    let (refusal, share) = (refusal.map(Box::new), Share::default());
                    let (number, tried, again) = (None, Some(tried), None);
                    self.send(Unsettled { number, place, event, tried, refusal, again, share });
                }
                unwanted @ (Routed::Dropped(_) | Routed::Unmatched(_)) => {
                    self.let_go(&id, &unwanted, now);
                    self.parking.delivered(tried, place, false);
                }
                Routed::Undeliverable(event) => {
                    let cause = self.why_undeliverable(&event);
                    let again = refusal_of(refusal.as_ref(), &cause.failure, 1);
                    match self.relay.router.refused(event.route) {
                        _ if self.skip_if_listed(&cause) => {
                            self.parking.delivered(tried, place, false)
                        }
                        it if !it.gives_up(&cause.failure) => {
                            self.put_back(tried, place, cause, again, now);
                        }
                        Refused::Drop => self.drop_stored(tried, place, &cause),
                        _ => {
                            self.relay.metrics.events_dead.inc();
                            self.bury_stored(tried, place, again);
                        }
                    }
                }
            }
        }
    }

    /// Has events written to the table that have waited for long enough.
    pub(super) fn write_held(&mut self, ripe: Ripe, now: Instant) {
        let Some(keeper) = self.keeper.as_ref().filter(|_| !self.is_asked()) else { return };
        let events = self.parking.take_ripe(ripe, now);
        if events.is_empty() {
            return;
        }
        let (router, sinks) = (&mut self.relay.router, &self.relay.config.sinks);
        let parked = events.into_iter().map(|(queue, event, fate)| ParkedEvent {
            place: event.place,
            transaction: event.transaction,
            event: event.event.clone(),
            id: event.id.clone(),
            sink: queue
                .sink()
                .and_then(|it| sinks.get(usize::from(it.0)))
                .map(|(name, _)| name.clone()),
            destination: event.destination.clone(),
            // The key of a dead letter has gone on, and must not wait for it after a restart either.
            key: match fate {
                Fate::Parked if queue.is_of_one(event.place) => None,
                _ => router.key_parts(&event.event, &event.transaction),
            },
            refusal: event.refusal.clone(),
            fate,
        });
        if !keeper.give(KeeperJob::Park(parked.collect())) {
            self.parking.not_written(
                Failure::transient("too many pending operations on `pgoutbox.parked`"),
                now,
            );
        }
    }

    /// What is to be written in this phase, and for how full the window is.
    pub(super) fn ripe(&self) -> Ripe {
        match self.phase {
            Phase::Stopping => Ripe::All,
            _ if self.asking.is_some() => Ripe::Copies,
            _ if self.is_half_full() => Ripe::All,
            _ => Ripe::Old,
        }
    }
}
