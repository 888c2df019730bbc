//! Moves events between the sinks, the waiting [queues](super::queues) and the store.
//!
//! This file decides which events must wait and when they are stored. [`rejection`] applies the routes' policies,
//! [`retry`] sends waiting events again, [`requests`] serves operators, and [`outage`] suspends parking.

mod convert;
mod rejection;
mod retry;
mod requests;
mod outage;

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

pub(super) use self::convert::{prefix_key, unroutable_key};
use self::requests::PendingRequest;
use super::context::Context;
use super::dispatch::Outcomes;
use super::doubts::Doubts;
use super::interface::Effects;
use super::queues::{Parking, QueueId, Ripe, Waits, behind};
use super::unsettled::Unsettled;
use crate::outbox::{Place, Position};
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::backend::Storage;
use crate::relay::parked::{Fate, Refusal};
use crate::relay::report::journal::SeenOutcome;
use crate::relay::store::{ParkReceipt, StoreAnswer, StoreJob};
use crate::routing::RoutedEvent;

const DROP_LOG_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Parker {
    queues: Parking,
    /// The content of a ready store has been moved into `queues`.
    storage: Storage,
    /// Store jobs of the current step.
    jobs: Vec<StoreJob>,
    /// Stored events that were permanently rejected. The next removal marks them as dead.
    dead: Vec<(Place, Refusal)>,
    request: Option<PendingRequest>,
    /// Events that an earlier session stored, and may have transmitted before.
    inherited: Doubts,
    /// Something has changed that may allow a retry.
    may_retry: bool,
    /// As of the last sweep.
    was_outage: bool,
    /// Probes that failed because of their destination, until the lookahead takes them.
    rejected_probes: Vec<Unsettled>,
    recovers_until: Option<Instant>,
    is_starved: bool,
    drop_log: LogLimit,
}

impl Parker {
    pub(super) fn new(cx: &Context<'_>, start: Position, mut storage: Storage) -> Self {
        let (inherited, queues) = match &mut storage {
            Storage::Ready(content) => {
                (convert::doubts(content, start), convert::queues(cx, std::mem::take(content)))
            }
            Storage::Ephemeral(_) | Storage::Unavailable(_) => Default::default(),
        };
        let drop_log = LogLimit::new(DROP_LOG_INTERVAL);
        Self {
            queues,
            storage,
            jobs: Vec::new(),
            dead: Vec::new(),
            request: None,
            inherited,
            may_retry: true,
            was_outage: false,
            rejected_probes: Vec::new(),
            recovers_until: None,
            is_starved: false,
            drop_log,
        }
    }

    pub(super) fn queues(&self) -> &Parking {
        &self.queues
    }

    pub(super) fn has_store(&self) -> bool {
        matches!(self.storage, Storage::Ready(_))
    }

    pub(super) fn take_jobs(&mut self, into: &mut Vec<StoreJob>) {
        into.append(&mut self.jobs);
    }

    /// All events in memory: waiting here, waiting for a resend, or with a sink.
    pub(super) fn unsettled(&self, cx: &Context<'_>) -> usize {
        self.queues.waiting() + cx.resending.held() + cx.pipeline.dispatch.unsettled()
    }

    /// Whether the window is half full, so that waiting events are stored without delay.
    pub(super) fn is_under_pressure(&self, cx: &Context<'_>) -> bool {
        let limits = &cx.pipeline.limits;
        self.unsettled(cx) >= limits.window_events / 2
            || cx.pipeline.window().held() >= limits.window_bytes / 2
    }

    pub(super) fn is_window_full(&self, cx: &Context<'_>) -> bool {
        self.unsettled(cx) >= cx.pipeline.limits.window_events || cx.pipeline.is_out_of_memory()
    }

    /// Whether storing the waiting events would let the stream continue with events that the store has never seen.
    pub(super) fn can_make_room(&self) -> bool {
        let queues = &self.queues;
        self.has_store()
            && queues.is_abreast()
            && queues.waiting() > 0
            && !queues.is_full()
            && queues.state().is_none()
    }

    pub(super) fn has_pending_writes(&self, cx: &Context<'_>) -> bool {
        let queues = &self.queues;
        self.has_store()
            && (queues.is_busy()
                || queues.has_delivered()
                || queues.has_unwritten(self.withholds(cx), cx.now.instant))
    }

    /// The stream is complete up to `position`.
    pub(super) fn on_position(&mut self, position: Position) {
        self.queues.got_to(position);
    }

    /// Settles a live event if the store already has it.
    pub(super) fn settle_if_stored(
        &mut self,
        cx: &mut Context<'_>,
        number: u64,
        place: Place,
        id: &[u8],
    ) -> bool {
        let Some(barrier) = self.queues.kept(place, id) else { return false };
        cx.marks.depends(number, barrier);
        cx.marks.settle(number);
        true
    }

    /// Where a new event must wait, if anywhere.
    pub(super) fn blocking_queue(&self, event: &RoutedEvent, place: Place) -> Option<Waits> {
        self.find_queue(event, place, false)
    }

    /// A retry waits only for earlier events of its key: it probes a destination that rejects everything.
    fn find_queue(&self, event: &RoutedEvent, place: Place, is_retry: bool) -> Option<Waits> {
        if self.queues.is_empty() {
            return None;
        }
        let own = QueueId::new(Some(event.sink), event.ordering_key, place);
        self.queues.waits(own, place, &event.destination, convert::prefix_key(event), is_retry)
    }

    /// Queues a live event behind an earlier one.
    fn wait_in(&mut self, cx: &Context<'_>, queue: Waits, event: Unsettled, number: u64) {
        let RoutedEvent { event: row, destination, .. } = &event.event;
        cx.pipeline.journal.see(row, &destination.name(), SeenOutcome::Waits, "");
        self.queues.join(queue, convert::held(cx, event, number, None, Fate::Parked));
    }

    /// Sends or queues live events that a resend has held back.
    pub(super) fn release_live(&mut self, cx: &mut Context<'_>, events: Vec<Unsettled>) {
        for event in events {
            match self.blocking_queue(&event.event, event.place).zip(event.number) {
                Some((queue, number)) => self.wait_in(cx, queue, event, number),
                None => cx.send(event),
            }
        }
    }

    /// Takes the outcomes that concern waiting events.
    pub(super) fn on_outcomes(&mut self, cx: &mut Context<'_>, outcomes: &mut Outcomes) {
        let Outcomes { delivered, took, refused, freed, has_returns, .. } = outcomes;
        self.may_retry |= !delivered.is_empty() || !freed.is_empty();
        for (tried, place, is_live) in delivered.drain(..) {
            if !is_live {
                sabotage::die_at(Fault::DieWhileDraining);
            }
            self.queues.delivered(tried, place, is_live);
        }
        took.drain(..).for_each(|(sink, destination)| self.queues.took(sink, &destination));
        freed.drain(..).for_each(|(sink, name)| self.queues.hurry(sink, &name, cx.now.instant));
        let must_recall = std::mem::take(has_returns) || !refused.is_empty();
        for (event, failure, attempts) in refused.drain(..) {
            self.on_rejected(cx, event, failure, Some(attempts));
        }
        if must_recall {
            self.recall_blocked(cx);
        }
    }

    pub(super) fn on_store_answer(
        &mut self,
        cx: &mut Context<'_>,
        answer: StoreAnswer,
        effects: &mut Effects,
    ) {
        match answer {
            StoreAnswer::Parked(Ok(receipt)) => self.on_parked(cx, &receipt),
            StoreAnswer::Parked(Err(failure)) => {
                if self.queues.why_not_written().is_none() {
                    warn!(%failure, "cannot store parked events; undeliverable events stay in memory");
                }
                self.queues.not_written(failure, cx.now.instant);
            }
            StoreAnswer::Loaded(Ok(pages)) => self.on_loaded(cx, pages),
            StoreAnswer::Loaded(Err(failure)) => {
                warn!(%failure, "cannot read parked events");
                self.queues.not_loaded(cx.now.instant);
            }
            StoreAnswer::Removed { events, barrier } => self.on_removed(cx, events, barrier),
            StoreAnswer::Asked(result) => effects.reply = self.complete_request(cx, result),
            // The core handles these.
            StoreAnswer::Fenced(_) | StoreAnswer::Recorded => return,
        }
        self.may_retry = true;
        self.advance_request(cx);
    }

    fn on_parked(&mut self, cx: &mut Context<'_>, receipt: &ParkReceipt) {
        let settled = self.queues.written(&receipt.missing, cx.now.instant);
        if let Some((first, barrier)) = settled.iter().min().zip(receipt.barrier) {
            cx.marks.depends(*first, barrier);
        }
        settled.into_iter().for_each(|number| cx.marks.settle(number));
        self.store_waiting(cx, self.urgency(cx));
    }

    /// The periodic work: recalls blocked events, stores those that have waited long enough, and schedules retries.
    pub(super) fn sweep(&mut self, cx: &mut Context<'_>) {
        if cx.shutdown.is_connected() {
            self.recall_blocked(cx);
        }
        self.track_outage(cx);
        self.evict_from_unreachable_sinks(cx);
        self.store_waiting(cx, self.urgency(cx));
        if cx.shutdown.is_stopping() {
            self.remove_delivered();
        }
        self.reload_if_inconsistent(cx);
        self.advance_request(cx);
        self.queues.forget();
        // Dropped and dead events must leave the store even if no retry is due.
        self.may_retry |= self.queues.has_delivered()
            || self.queues.next_due().is_some_and(|due| due <= cx.now.instant);
    }

    /// Takes back from the sinks the unsent events that follow a rejected one, or whose destination is blocked.
    fn recall_blocked(&mut self, cx: &mut Context<'_>) {
        for index in cx.pipeline.dispatch.indexes() {
            let (sink, queues) = (cx.pipeline.dispatch.sink_mut(index), &self.queues);
            if queues.is_empty() && !sink.has_blocked() {
                continue;
            }
            let must_wait = |it: &Unsettled| {
                queues.calls_back(it.queue(), it.tried, it.place, it.number.is_some())
            };
            for (event, reason) in sink.take_waiting(must_wait, cx.now.instant) {
                self.on_recalled(cx, event, reason);
            }
        }
    }

    /// Without a `reason` of its own, the event only follows one that waits.
    fn on_recalled(&mut self, cx: &mut Context<'_>, event: Unsettled, reason: Option<Failure>) {
        if let Some(failure) = reason {
            return self.on_rejected(cx, event, failure, None);
        }
        if let Some(tried) = event.tried {
            self.queues.called_back(tried, event.place, event.number.is_some());
        }
        if let Some(page) = event.again {
            cx.resending.fail(page, behind());
        }
        let Some(number) = event.number else { return };
        match self.find_queue(&event.event, event.place, true) {
            Some(queue) => self.wait_in(cx, queue, event, number),
            None => cx.send(event),
        }
    }

    /// While another sink accepts events, those of an unreachable one must not fill the window.
    fn evict_from_unreachable_sinks(&mut self, cx: &mut Context<'_>) {
        if !self.has_store() || self.queues.is_full() || self.is_outage(cx) {
            return;
        }
        let is_urgent = cx.shutdown.is_running() && self.is_under_pressure(cx);
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            if (is_urgent || sink.is_emptied())
                && let Some((events, failure)) = sink.take_all(cx.now.instant)
            {
                for event in events {
                    self.on_rejected(cx, event, failure.clone(), None);
                }
            }
        }
    }

    /// Which waiting events to store now.
    fn urgency(&self, cx: &Context<'_>) -> Ripe {
        if cx.shutdown.is_stopping() {
            Ripe::All
        } else if self.has_request() {
            Ripe::Copies
        } else if self.is_under_pressure(cx) {
            Ripe::All
        } else {
            Ripe::Old
        }
    }

    fn store_waiting(&mut self, cx: &mut Context<'_>, ripe: Ripe) {
        if !self.may_write() {
            return;
        }
        let withholds = self.withholds(cx);
        let events = self.queues.take_ripe(ripe, withholds, cx.now.instant);
        if !events.is_empty() {
            let events = events
                .into_iter()
                .map(|(queue, event, fate)| convert::parked(cx, queue, event, fate));
            self.jobs.push(StoreJob::Park(events.collect()));
        }
    }

    fn remove_delivered(&mut self) {
        if self.may_write()
            && let Some(places) = self.queues.take_delivered()
        {
            self.jobs.push(StoreJob::Remove(places, std::mem::take(&mut self.dead)));
        }
    }

    /// The answer to a request replaces the queues, which would lose track of a write that was submitted after it.
    fn may_write(&self) -> bool {
        self.has_store() && !self.request.as_ref().is_some_and(PendingRequest::is_submitted)
    }
}
