//! Answers to an operator's requests about parked events.
//!
//! What waits in memory is written first, so that a request finds all of it in the table.

use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::info;

use super::Session;
use crate::failure::Failure;
use crate::journal::Tone;
use crate::parked::Place;
use crate::relay::desk::{Ask, ParkedAnswer, ParkedRequest};
use crate::relay::keeper::{KeeperJob, TableContent};
use crate::relay::parking::Ripe;
use crate::relay::resender::Resender;
use crate::replication::marker::StateFormat;
use crate::unit::counted;

/// Writing what waits in memory may take this long; then the request finds what is there.
const WRITING: Duration = Duration::from_secs(3);

/// The request that is being answered.
#[derive(Debug)]
pub(super) struct Asking {
    ask: Ask,
    began: Instant,
    /// It is with the keeper.
    is_given: bool,
}

impl Session<'_> {
    pub(super) fn begin_ask(&mut self, ask: Ask) {
        if self.awaits_migration() {
            return drop(ask.answer.send(Err(StateFormat::migration_needed())));
        }
        if self.keeper.is_none() {
            let message = "parking requires `source.postgres.slot`";
            return drop(ask.answer.send(Err(Failure::fixable(message))));
        }
        if ask.request == ParkedRequest::Resend {
            self.resender.iter().for_each(Resender::wake);
            return drop(ask.answer.send(Ok(ParkedAnswer::default())));
        }
        self.asking = Some(Asking { ask, began: Instant::now(), is_given: false });
        self.go_on_with_ask(Instant::now());
    }

    /// Reads anew what the table has, if that is not certain.
    pub(super) fn make_sure(&mut self) {
        if self.parking.is_unsure() && self.asking.is_none() {
            let (answer, _) = oneshot::channel();
            self.begin_ask(Ask { request: ParkedRequest::Refresh, answer });
        }
    }

    /// Writes what is in memory, and then hands the request on.
    pub(super) fn go_on_with_ask(&mut self, now: Instant) {
        let Some(Asking { ask, began, is_given: false }) = &self.asking else { return };
        let begins_anew = ask.request != ParkedRequest::Refresh || self.parking.is_unsure();
        let is_late = now.duration_since(*began) >= WRITING;
        self.call_back(now);
        self.write_held(Ripe::Copies, now);
        self.remove_delivered();
        // What is on its way is neither here nor there.
        let is_busy = self.parking.is_busy() || begins_anew && self.parking.is_trying();
        if is_busy && !is_late {
            return;
        }
        let Some(asking) = &mut self.asking else { return };
        let job = KeeperJob::Ask(asking.ask.request.clone());
        asking.is_given = self.keeper.as_ref().is_some_and(|keeper| keeper.give(job));
    }

    /// Whether an operator waits: nothing more is tried meanwhile.
    pub(super) fn is_asking(&self) -> bool {
        self.asking.is_some()
    }

    /// Whether the keeper answers a request. It is given nothing else meanwhile: afterwards the relay begins anew with what
    /// the table has, and would not know what came of it.
    pub(super) fn is_asked(&self) -> bool {
        self.asking.as_ref().is_some_and(|asking| asking.is_given)
    }

    /// The keeper has done what was asked. `places` are the events that it concerns.
    pub(super) fn end_ask(&mut self, done: Result<(Vec<Place>, TableContent), Failure>) {
        let Some(Asking { ask, .. }) = self.asking.take() else { return };
        let (places, content) = match done {
            Ok(done) => done,
            Err(failure) => return drop(ask.answer.send(Err(failure))),
        };
        // There may be as many as events in the table.
        let places: HashSet<Place> = places.into_iter().collect();
        let mut answer = ParkedAnswer { events: places.len() as u64, keys: 0 };
        match &ask.request {
            ParkedRequest::Refresh | ParkedRequest::Resend => {
                answer = ParkedAnswer {
                    events: content.totals.events,
                    keys: content.units.len() as u64,
                };
                self.parking.recount(content.totals);
                if self.parking.is_unsure() {
                    self.take_up(content, &[]);
                }
            }
            ParkedRequest::Retry(_) => {
                let units = content.units.iter().filter(|unit| places.contains(&unit.first));
                answer.keys = places.len() as u64;
                answer.events = units.map(|unit| unit.events).sum::<u64>().max(answer.keys);
                info!(?answer, "retrying parked events at an operator's request");
                let events = counted(answer.events, "parked event");
                self.relay.journal.note(Tone::Plain, format!("an operator retried {events}"));
                // An answer from memory would be an old one.
                self.relay.outgoing.iter_mut().for_each(|it| it.sink.hurry());
                self.take_up(content, &[]);
                self.parking.retry(&places);
            }
            ParkedRequest::Skip { filter, reason, by } => {
                answer.events += self.take_up(content, &filter.ids);
                let events = answer.events;
                info!(events, reason, by, "an operator skipped parked events");
                let given_up = counted(events, "event");
                let text = format!("{by} skipped {given_up}: {reason}");
                self.relay.journal.note(Tone::Warning, text);
                self.relay.metrics.events_skipped.inc_by(events);
            }
        }
        // Nobody may wait for it any more.
        ask.answer.send(Ok(answer)).ok();
        self.has_room = true;
    }

    /// Begins anew with what the table has now. Of what is in memory, events with one of the ids `skipped` are given up
    /// though the table cannot have them: a value was too large, and their rows are gone. Gives their number.
    fn take_up(&mut self, content: TableContent, skipped: &[String]) -> u64 {
        let now = Instant::now();
        let fresh = self.relay.parking(content, now);
        let mut given_up = 0;
        for (id, cause, event) in self.parking.replace(fresh) {
            if self.settle_kept(event.number, event.place, event.id.as_bytes()) {
                continue;
            }
            if skipped.contains(&event.id) {
                self.marks.settle(event.number);
                given_up += 1;
            } else {
                self.parking.hold(id, event, cause, now);
            }
        }
        self.parking.hurry_all(now);
        // What was on its way from the table is read again.
        self.call_back(now);
        given_up
    }
}
