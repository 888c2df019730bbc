//! Events that a session cannot send now: taken out of their sinks, and kept, dropped or buried as their routes say.

use tokio::time::Instant;
use tracing::{error, warn};

use super::Session;
use crate::config::Refused;
use crate::failure::{Class, Failure};
use crate::journal::SeenOutcome;
use crate::outbox::{OutboxEvent, Transaction, Value};
use crate::parked::{Fate, Place, Refusal};
use crate::relay::keeper::KeeperJob;
use crate::relay::outgoing::{Outcomes, Outgoing, Unsettled};
use crate::relay::parking::{Cause, HeldEvent, QueueId, Tried, Waits, behind};
use crate::routing::{RouteIndex, RoutedEvent, Undeliverable, ordering_hash};
use crate::sabotage::{self, Fault};
use crate::timestamp::Timestamp;
use crate::window::Share;

impl Session<'_> {
    /// Acts on what the sinks have reported.
    pub(super) fn take_reports(&mut self) {
        let (now, mut outcomes) = (Instant::now(), std::mem::take(&mut self.outcomes));
        outcomes.counts_refusals = self.parking.counts_refusals();
        for outgoing in &mut self.relay.outgoing {
            outgoing.take_reports(&mut outcomes);
        }
        let Outcomes { settled, again, delivered, took, refused, freed, .. } = &mut outcomes;
        settled.drain(..).for_each(|number| self.marks.settle(number));
        again.drain(..).for_each(|page| self.resending.settle(page, None, now));
        self.has_room |= !delivered.is_empty() || !freed.is_empty();
        for (tried, place, is_live) in delivered.drain(..) {
            if !is_live {
                sabotage::die_at(Fault::DieWhileDraining);
            }
            self.parking.delivered(tried, place, is_live);
        }
        took.drain(..).for_each(|(sink, destination)| self.parking.took(sink, &destination));
        freed.drain(..).for_each(|(sink, name)| self.parking.hurry(sink, &name, now));
        let has_refused = !refused.is_empty();
        for (event, failure, attempts) in refused.drain(..) {
            self.refused(event, failure, attempts, true, now);
        }
        if std::mem::take(&mut outcomes.has_returns) || has_refused {
            self.call_back(now);
        }
        self.outcomes = outcomes;
    }

    /// Where a new event has to wait, if it has to.
    pub(super) fn waits(&self, event: &RoutedEvent, place: Place, is_tried: bool) -> Option<Waits> {
        if self.parking.is_empty() {
            return None;
        }
        let shape = &event.event.shape;
        // Of a logical message that cannot be read, the key may be any of its prefix.
        let table = shape.schema.is_empty().then(|| ordering_hash("", &shape.table, &[]));
        let own = QueueId::new(Some(event.sink), event.ordering_key, place);
        self.parking.waits(own, &event.destination, table, is_tried)
    }

    /// An event that must not overtake an earlier one.
    pub(super) fn join(&mut self, waits: Waits, event: Unsettled, number: u64) {
        let RoutedEvent { event: row, destination, .. } = &event.event;
        self.relay.journal.see(row, &destination.name(), SeenOutcome::Waits, "");
        let held = self.held_sent(event, number, None, Fate::Parked);
        self.parking.join(waits, held);
    }

    /// An event cannot be delivered now. `is_answer`: its broker has said so of this very event.
    fn refused(
        &mut self,
        event: Unsettled,
        failure: Failure,
        attempts: u32,
        is_answer: bool,
        now: Instant,
    ) {
        if let Some(page) = event.again {
            return self.not_sent_again(page, &event, failure);
        }
        let cause = cause(&event.event, failure);
        let (row, why) = (&event.event.event, cause.failure.to_string());
        self.relay.journal.see(row, &cause.destination, SeenOutcome::Refused, &why);
        let refusal = refusal_of(event.refusal.as_deref(), &cause.failure, attempts);
        let Some(number) = event.number else {
            return self.refused_again(event, cause, refusal, now);
        };
        if let Some(tried) = event.tried {
            self.parking.called_back(tried, event.place, true);
        }
        // An operator gave it up while it was tried.
        if self.settle_kept(number, event.place, &event.event.id) {
            return;
        }
        if cause.failure.is_of_event() && self.skip_if_listed(&cause) {
            return self.marks.settle(number);
        }
        let is_final = cause.failure.class() == Class::Poison;
        let fate = match self.policy(Some(event.event.route)) {
            Refused::Drop if is_final => return self.drop_refused(number, &cause),
            Refused::DeadLetter(_) if is_final => {
                warn!(event = cause.event, reason = %cause.failure, "event permanently rejected; dead-lettering it");
                let Some(dead) = self.dead_letter(&event.event, &cause, attempts) else {
                    let held = self.held_sent(event, number, Some(refusal), Fate::Dead);
                    return self.bury(held);
                };
                return self.send(Unsettled { event: dead, tried: None, refusal: None, ..event });
            }
            Refused::Halt => Fate::Halted,
            _ => Fate::Parked,
        };
        let (sink, destination, id) =
            (event.event.sink, event.event.destination.clone(), event.queue());
        let held = self.held_sent(event, number, Some(refusal), fate);
        // An event that is to blame itself, or may be, says nothing about its destination.
        let may_be_to_blame =
            cause.failure.is_of_event() || cause.failure.peer_code() == Some("maybe_too_large");
        let is_answer = is_answer && !may_be_to_blame;
        self.hold(id, held, cause, now);
        if is_answer && !self.outgoing(sink).has_out(&destination) {
            self.parking.refuses(id, destination);
        }
    }

    /// What to do with a rejected live event of this route.
    fn policy(&self, route: Option<RouteIndex>) -> &Refused {
        match self.relay.router.refused(route) {
            Refused::Park | Refused::DeadLetter(_) if self.awaits_migration() => &Refused::Halt,
            policy => policy,
        }
    }

    /// Logs and counts an undeliverable event if `run --skip` names it. The caller then settles it.
    pub(super) fn skip_if_listed(&self, Cause { event, destination, failure, .. }: &Cause) -> bool {
        let is_listed = self.relay.skip.contains(event);
        if is_listed {
            warn!(event, destination, reason = %failure, "skipped an undeliverable event named by `--skip`");
            self.relay.metrics.events_skipped.inc();
        }
        is_listed
    }

    fn hold(&mut self, id: QueueId, event: HeldEvent, cause: Cause, now: Instant) {
        // Of a destination that takes nothing, one line is enough.
        if event.fate == Fate::Halted && cause.failure.class() == Class::Poison {
            let Cause { destination, failure: reason, event, .. } = &cause;
            let fix = reason.known_fix().unwrap_or("");
            error!(event, destination, %reason, fix, "halted by an event that cannot be delivered");
        }
        self.parking.hold(id, event, cause, now);
    }

    /// An event that is in the table was refused again.
    fn refused_again(&mut self, event: Unsettled, cause: Cause, refusal: Refusal, now: Instant) {
        let Some(tried) = event.tried else { return };
        if cause.failure.is_of_event() && self.skip_if_listed(&cause) {
            return self.parking.delivered(tried, event.place, false);
        }
        if cause.failure.class() == Class::Poison {
            match self.relay.router.refused(Some(event.event.route)) {
                Refused::Drop => return self.drop_stored(tried, event.place, &cause),
                Refused::DeadLetter(_) => {
                    // Once it has arrived, the event leaves the table.
                    return match self.dead_letter(&event.event, &cause, refusal.attempts) {
                        Some(dead) => self.send(Unsettled { event: dead, refusal: None, ..event }),
                        None => self.bury_stored(tried, event.place, refusal),
                    };
                }
                Refused::Park | Refused::Halt => {}
            }
        }
        self.put_back(tried, event.place, cause, refusal, now);
    }

    /// The event for where its route sends what was refused for good; `None` if that is nowhere but the table.
    fn dead_letter(
        &mut self,
        event: &RoutedEvent,
        cause: &Cause,
        attempts: u32,
    ) -> Option<RoutedEvent> {
        if event.route != RouteIndex::DEAD_LETTER {
            self.relay.metrics.events_dead.inc();
        }
        self.relay.router.dead_letter(event, &cause.failure, attempts)
    }

    pub(super) fn put_back(
        &mut self,
        tried: Tried,
        place: Place,
        cause: Cause,
        refusal: Refusal,
        now: Instant,
    ) {
        if let Some(keeper) = &self.keeper {
            // If there is no room for it, the table shows an older reason.
            keeper.note(KeeperJob::Refuse(place, refusal));
            self.parking.put_back(tried, place, cause, now);
        }
    }

    fn drop_refused(&mut self, number: u64, cause: &Cause) {
        self.count_dropped(cause);
        self.marks.settle(number);
    }

    /// The same for one that the table has.
    pub(super) fn drop_stored(&mut self, tried: Tried, place: Place, cause: &Cause) {
        self.count_dropped(cause);
        self.parking.delivered(tried, place, false);
    }

    fn count_dropped(&self, Cause { event, failure, .. }: &Cause) {
        warn!(event, reason = %failure, "event permanently rejected; dropped as configured by its route");
        self.relay.metrics.events_refused.inc();
    }

    /// An event that goes to the table while its key goes on.
    fn bury(&mut self, event: HeldEvent) {
        if self.keeper.is_none() {
            warn!(
                event = event.id,
                "event dropped: storing dead letters requires `source.postgres.slot`"
            );
            return self.marks.settle(event.number);
        }
        let id = QueueId::new(None, None, event.place);
        self.parking.join(Waits::In(id), event);
    }

    /// The same for one that the table has.
    pub(super) fn bury_stored(&mut self, tried: Tried, place: Place, refusal: Refusal) {
        self.dead.push((place, refusal));
        self.parking.delivered(tried, place, false);
    }

    /// An event that cannot be routed, and that the position waits for.
    pub(super) fn undeliverable(
        &mut self,
        event: Undeliverable,
        transaction: Transaction,
        number: u64,
        place: Place,
        share: &Share,
    ) {
        let (cause, now) = (self.why_undeliverable(&event), Instant::now());
        let why = cause.failure.to_string();
        self.relay.journal.see(&event.event, &event.destination, SeenOutcome::Refused, &why);
        let Undeliverable { id, event, route, sink, destination, ordering_key, is_unread, .. } =
            event;
        if self.skip_if_listed(&cause) {
            return self.marks.settle(number);
        }
        let is_final = cause.failure.class() == Class::Poison;
        let fate = match self.policy(route) {
            Refused::Drop if is_final => return self.drop_refused(number, &cause),
            Refused::DeadLetter(_) if is_final => {
                self.relay.metrics.events_dead.inc();
                Fate::Dead
            }
            Refused::Halt => Fate::Halted,
            _ => Fate::Parked,
        };
        let refusal = Some(refusal_of(None, &cause.failure, 1));
        let ordering_key = match is_unread {
            true => Some(ordering_hash(&event.shape.schema, &event.shape.table, &[])),
            false => ordering_key,
        };
        let queue = QueueId::new(sink, ordering_key, place);
        let held = HeldEvent {
            number,
            place,
            transaction,
            id,
            destination,
            refusal,
            fate,
            ..self.held(event, share)
        };
        if fate == Fate::Dead { self.bury(held) } else { self.hold(queue, held, cause, now) }
    }

    pub(super) fn why_undeliverable(&mut self, event: &Undeliverable) -> Cause {
        let Undeliverable { id, reason, word, sink, destination, .. } = event;
        match sink {
            Some(sink) => self.outgoing(*sink).metrics.failed(word),
            None => self.relay.metrics.failed_unrouted(word),
        }
        let failure = match reason.peer_code() {
            Some(_) => reason.clone(),
            None => reason.clone().code(*word),
        };
        let (destination, event) = (destination.clone(), id.clone());
        Cause { sink: *sink, destination, failure, event, since: Timestamp::now() }
    }

    fn held_sent(
        &self,
        event: Unsettled,
        number: u64,
        refusal: Option<Refusal>,
        fate: Fate,
    ) -> HeldEvent {
        let Unsettled { place, event: sent, share, tried, .. } = event;
        let is_copied = tried.is_some_and(Tried::is_stored);
        let id = String::from_utf8_lossy(&sent.id).into_owned();
        let destination = sent.destination.name().into_owned();
        let transaction = sent.transaction;
        let held = self.held(sent.event, &share);
        HeldEvent { number, place, transaction, id, destination, refusal, fate, is_copied, ..held }
    }

    /// The row in memory of its own, so that it does not keep all that was read with it.
    fn held(&self, event: OutboxEvent, share: &Share) -> HeldEvent {
        let is_partial = event.tuple.values().any(|value| matches!(value, Value::Omitted(_)));
        let (event, share) = match self.relay.held_window.try_take(event.tuple.size()) {
            Some(own) => (event.copied(), own),
            None => (event, share.clone()),
        };
        HeldEvent {
            number: 0,
            place: Place::default(),
            event,
            transaction: Transaction::default(),
            id: String::new(),
            destination: String::new(),
            refusal: None,
            fate: Fate::Parked,
            is_copied: false,
            is_partial,
            since: Instant::now(),
            share,
        }
    }

    /// Takes out of the sinks what must wait: the later events of one that was refused, and those whose destination
    /// takes nothing.
    pub(super) fn call_back(&mut self, now: Instant) {
        for index in 0..self.relay.outgoing.len() {
            let Some(outgoing) = self.relay.outgoing.get_mut(index) else { continue };
            if self.parking.is_empty() && !outgoing.has_blocked() {
                continue;
            }
            let parking = &self.parking;
            let taken = outgoing.take_waiting(
                |event| {
                    let is_live = event.number.is_some();
                    parking.calls_back(event.queue(), event.tried, event.place, is_live)
                },
                now,
            );
            for (event, reason) in taken {
                self.take_back(event, reason, now);
            }
        }
    }

    /// An event has left its sink's order: for a `reason` of its own, or behind another one.
    fn take_back(&mut self, event: Unsettled, reason: Option<Failure>, now: Instant) {
        match (reason, event.number, event.tried) {
            (Some(failure), ..) => self.refused(event, failure, 1, false, now),
            (None, None, Some(tried)) => self.parking.called_back(tried, event.place, false),
            (None, None, None) => {
                event.again.into_iter().for_each(|page| self.resending.fail(page, behind()));
            }
            (None, Some(number), tried) => {
                if let Some(tried) = tried {
                    self.parking.called_back(tried, event.place, true);
                }
                match self.waits(&event.event, event.place, true) {
                    Some(waits) => self.join(waits, event, number),
                    None => self.send(event),
                }
            }
        }
    }

    /// If one broker is away and another one answers, what waits for the first must not fill the window.
    pub(super) fn make_way(&mut self, is_pressed: bool, now: Instant) {
        if !is_pressed && !self.relay.outgoing.iter().any(Outgoing::is_emptied) {
            return;
        }
        let is_any_well = self.relay.outgoing.iter().any(|it| !it.is_away());
        if self.keeper.is_none() || !is_any_well || self.parking.is_full() {
            return;
        }
        for index in 0..self.relay.outgoing.len() {
            let Some(outgoing) = self.relay.outgoing.get_mut(index) else { continue };
            if !is_pressed && !outgoing.is_emptied() {
                continue;
            }
            let Some((events, failure)) = outgoing.take_all(now) else { continue };
            for event in events {
                self.refused(event, failure.clone(), 1, false, now);
            }
        }
    }
}

pub(super) fn cause(event: &RoutedEvent, failure: Failure) -> Cause {
    Cause {
        sink: Some(event.sink),
        destination: event.destination.name().into_owned(),
        failure,
        event: String::from_utf8_lossy(&event.id).into_owned(),
        since: Timestamp::now(),
    }
}

/// What is known of a refusal, together with earlier ones of the same event.
pub(super) fn refusal_of(earlier: Option<&Refusal>, failure: &Failure, attempts: u32) -> Refusal {
    let now = Timestamp::now();
    Refusal {
        failure: failure.clone(),
        attempts: earlier.map_or(0, |it| it.attempts).saturating_add(attempts),
        first_at: earlier.map_or(now, |it| it.first_at),
        last_at: now,
    }
}
