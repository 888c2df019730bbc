//! Moves events between the sinks, the waiting [queues](super::queues) and the store.
//!
//! This file decides which events must wait and when they are stored. [`rejection`] applies the routes' policies,
//! [`retry`] sends waiting events again, [`requests`] serves operators, [`outage`] suspends parking up to the [`wal_budget`], and [`recall`]
//! takes events back from the sinks. [`schema_wait`] defers the policies until the schemas are refreshed, and [`resends`] tells a resend which
//! keys to wait for.

mod convert;
mod schema_wait;
mod rejection;
mod retry;
mod requests;
mod outage;
mod wal_budget;
mod recall;
mod resends;

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

pub(super) use self::convert::{prefix_key, unroutable_key};
use self::outage::OutageState;
use self::requests::PendingRequest;
use super::context::Context;
use super::dispatch::{Outcomes, Outgoing};
use super::doubts::Doubts;
use super::interface::Effects;
use super::queues::{Flush, GroupId, LoadCapacity, QueueId, Queues};
use super::resent;
use super::unsettled::{Origin, Unsettled};
use crate::outbox::{Place, Position};
use crate::primitives::log_limit::LogLimit;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::backend::Storage;
use crate::relay::parked::{Fate, ParkedTotals, Refusal};
use crate::relay::report::journal::SeenOutcome;
use crate::relay::store::{ParkReceipt, StoreAnswer, StoreJob};
use crate::routing::{RoutedEvent, SinkIndex};

const DROP_LOG_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Parker {
    queues: Queues,
    /// The content of a ready store has been moved into `queues`.
    storage: Storage,
    /// Store jobs of the current step.
    jobs: Vec<StoreJob>,
    /// Stored events that were permanently rejected. The next removal marks them as dead.
    dead: Vec<(Place, Refusal)>,
    request: Option<PendingRequest>,
    /// The store may have queues for new dead letters that the core lacks.
    must_reconcile: bool,
    /// Stored events that an earlier session may have transmitted, or that were delivered during their skip.
    stored_doubts: Doubts,
    /// Something has changed that may allow a retry.
    may_retry: bool,
    /// An operator may have skipped events in this session.
    has_skipped: bool,
    /// See [`SessionStart`](crate::relay::store::SessionStart).
    deferred_tables: HashSet<(String, String)>,
    outage: OutageState,
    drop_log: LogLimit,
    /// The start of the session.
    pub(super) opened_at: Instant,
    schemas_retried_at: Instant,
}

impl Parker {
    pub(super) fn new(
        cx: &mut Context<'_>,
        start: Position,
        mut storage: Storage,
        deferred_tables: HashSet<(String, String)>,
    ) -> Self {
        let (limits, content) = match &mut storage {
            Storage::Ready(content) => (cx.pipeline.limits.parked, std::mem::take(content)),
            Storage::Ephemeral(_) | Storage::Unavailable(_) => Default::default(),
        };
        let window = &cx.pipeline.limits;
        let capacity = LoadCapacity::for_window(window.window_events, window.window_bytes);
        let mut parker = Self {
            queues: Queues::new(limits, capacity, cx.now.instant),
            storage,
            jobs: Vec::new(),
            dead: Vec::new(),
            request: None,
            must_reconcile: false,
            stored_doubts: convert::doubts(&content, start),
            may_retry: true,
            has_skipped: false,
            deferred_tables,
            outage: OutageState::default(),
            drop_log: LogLimit::new(DROP_LOG_INTERVAL),
            opened_at: cx.now.instant,
            schemas_retried_at: cx.now.instant,
        };
        parker.reconcile(cx, content, &HashSet::new(), &[]);
        parker
    }

    pub(super) fn queues(&self) -> &Queues {
        &self.queues
    }

    pub(super) fn has_skipped(&self) -> bool {
        self.has_skipped
    }

    pub(super) fn has_store(&self) -> bool {
        matches!(self.storage, Storage::Ready(_))
    }

    pub(super) fn take_jobs(&mut self, into: &mut Vec<StoreJob>) {
        into.append(&mut self.jobs);
    }

    /// All events in memory: waiting here, waiting for a resend, or with a sink.
    pub(super) fn unsettled(&self, cx: &Context<'_>) -> usize {
        self.queues.held_count() + cx.resending.held() + cx.pipeline.dispatch.unsettled()
    }

    /// Whether `window.events` is reached. Events that were loaded from the store count toward at most half of it. They have a limit of
    /// their own, which can exceed a small window, and must not pause the live events of other destinations.
    pub(super) fn is_at_event_limit(&self, cx: &Context<'_>) -> bool {
        let limit = cx.pipeline.limits.window_events;
        let uncounted = self.queues.loaded_count().saturating_sub(limit / 2);
        self.unsettled(cx).saturating_sub(uncounted) >= limit
    }

    /// Whether the window is half full, so that waiting events are stored without delay.
    pub(super) fn is_half_full(&self, cx: &Context<'_>) -> bool {
        let limits = &cx.pipeline.limits;
        self.unsettled(cx) >= limits.window_events / 2
            || cx.pipeline.window().held() >= limits.window_bytes / 2
    }

    pub(super) fn is_window_full(&self, cx: &Context<'_>) -> bool {
        self.is_at_event_limit(cx) || cx.pipeline.is_out_of_memory()
    }

    /// Whether storing the waiting events would let the stream continue with events that the store has never seen.
    pub(super) fn can_make_room(&self) -> bool {
        let queues = &self.queues;
        self.has_store()
            && queues.replay.is_complete()
            && queues.held_count() > 0
            && !queues.store.is_full()
            && queues.halted_state().is_none()
    }

    pub(super) fn has_pending_writes(&self, cx: &Context<'_>) -> bool {
        let queues = &self.queues;
        self.has_store()
            && (queues.has_store_job()
                || queues.delivered().len() > 0
                || queues.has_unwritten(self.outage_allowance(cx), cx.now.instant))
    }

    pub(super) fn observe_catch_up(&mut self, now: Instant) {
        self.queues.observe_catch_up(now);
    }

    pub(super) fn on_position(&mut self, position: Position) {
        self.queues.replay.on_position(position);
    }

    /// Settles a live event if the store already has it.
    pub(super) fn settle_if_stored(
        &mut self,
        cx: &mut Context<'_>,
        number: u64,
        place: Place,
        id: &[u8],
    ) -> bool {
        let Some(barrier) = self.queues.replay.on_event(place, id) else { return false };
        cx.marks.depends(number, barrier);
        cx.marks.settle(number);
        self.queues.keep_stored_row(number);
        true
    }

    /// The group in which a new event must wait, because its key or its destination is blocked.
    pub(super) fn blocking_group(&self, event: &RoutedEvent, place: Place) -> Option<GroupId> {
        if self.queues.is_empty() {
            return None;
        }
        let of_destination = || self.queues.groups.blocking(event.sink, &event.destination);
        self.group_of_key(event, place).or_else(of_destination)
    }

    /// The group of the earlier events that must precede this one.
    fn group_of_key(&self, event: &RoutedEvent, place: Place) -> Option<GroupId> {
        let id = QueueId::new(Some(event.sink), event.ordering_key, place);
        let of_predecessor = || self.queues.predecessor(id, id, convert::prefix_key(event), place);
        self.queues.group_of(id).or_else(of_predecessor)
    }

    /// Holds a live or held event in `group`, or sends it if there is none.
    fn hold_or_send(&mut self, cx: &mut Context<'_>, event: Unsettled, group: Option<GroupId>) {
        let Some((group, number)) = group.zip(event.origin.number()) else { return cx.send(event) };
        let id = event.queue();
        let RoutedEvent { event: row, destination, .. } = &event.event;
        cx.pipeline.journal.see(row, &destination.name(), SeenOutcome::Waits, "");
        self.queues.on_recalled(event.origin, event.place);
        self.queues.hold_behind(id, convert::held(cx, event, number, None, Fate::Parked), group);
    }

    /// Sends or queues live events that a resend has held back.
    pub(super) fn release_live(&mut self, cx: &mut Context<'_>, events: Vec<Unsettled>) {
        for event in events {
            let group = self.blocking_group(&event.event, event.place);
            self.hold_or_send(cx, event, group);
        }
    }

    /// The event needs no further delivery.
    fn settle(&mut self, cx: &mut Context<'_>, origin: Origin, place: Place) {
        match origin {
            Origin::Live { number } | Origin::Held { number, .. } => self.settle_number(cx, number),
            Origin::Stored { .. } => sabotage::die_at(Fault::DieWhileDraining),
            Origin::Resent(_) | Origin::Probe => {}
        }
        self.may_retry |= origin.retry().is_some();
        self.queues.on_settled(origin, place);
    }

    /// Settles an event from the source that was delivered or discarded, rather than stored.
    fn settle_number(&mut self, cx: &mut Context<'_>, number: u64) {
        cx.marks.settle(number);
        self.queues.schedule_copy_removal(number);
    }

    pub(super) fn on_outcomes(&mut self, cx: &mut Context<'_>, outcomes: &mut Outcomes) {
        let Outcomes { settled, took, refused, freed, has_returns, acks, .. } = outcomes;
        acks.drain(..).for_each(|(origin, key, sink, destination)| {
            resent::on_ack(cx, origin, key, sink, &destination);
        });
        settled.drain(..).for_each(|(origin, place)| self.settle(cx, origin, place));
        took.drain(..).for_each(|destination| self.queues.groups.clear_rejections(&destination));
        freed.drain(..).for_each(|(sink, name)| self.retry_destination(cx, sink, &name));
        let must_recall = std::mem::take(has_returns) || !refused.is_empty();
        for (event, failure, attempts) in refused.drain(..) {
            self.on_rejected(cx, event, failure, Some(attempts));
        }
        if must_recall {
            self.recall_blocked(cx);
            self.evict_from_open_breakers(cx);
        }
    }

    /// An empty `name` is the whole sink.
    fn retry_destination(&mut self, cx: &Context<'_>, sink: SinkIndex, name: &str) {
        self.may_retry = true;
        self.queues.groups.retry_now(cx.now.instant, |it| {
            it.sink == Some(sink) && (name.is_empty() || it.destination == name)
        });
    }

    pub(super) fn on_store_answer(
        &mut self,
        cx: &mut Context<'_>,
        answer: StoreAnswer,
        effects: &mut Effects,
    ) {
        self.queues.catch_up.on_store_answer();
        match answer {
            StoreAnswer::Parked(Ok(receipt)) => self.on_parked(cx, &receipt),
            StoreAnswer::Parked(Err(failure)) => {
                if self.queues.write_failure().is_none() {
                    warn!(%failure, "cannot store parked events; undeliverable events stay in memory");
                }
                self.queues.on_write_failed(failure, cx.now.instant);
            }
            StoreAnswer::Loaded(Ok(pages)) => {
                self.queues.catch_up.on_loaded();
                self.on_loaded(cx, pages);
            }
            StoreAnswer::Loaded(Err(failure)) => {
                warn!(%failure, "cannot read parked events");
                self.queues.catch_up.on_load_failed(failure, cx.now.instant);
                self.queues.on_load_failed(cx.now.instant);
            }
            StoreAnswer::Removed { events, barrier } => self.on_removed(cx, events, barrier),
            StoreAnswer::Asked(result) => effects.reply = self.complete_request(cx, result),
            // The core handles these.
            StoreAnswer::Fenced(_) | StoreAnswer::Recorded | StoreAnswer::Durable(_) => return,
        }
        self.may_retry = true;
        self.advance_request(cx);
    }

    fn on_parked(&mut self, cx: &mut Context<'_>, receipt: &ParkReceipt) {
        let (settled, bytes) = self.queues.on_written(&receipt.missing, cx.now.instant);
        cx.pipeline.pressure.on_parked(ParkedTotals { events: settled.len() as u64, bytes });
        if let Some((first, barrier)) = settled.iter().min().zip(receipt.barrier) {
            cx.marks.depends(*first, barrier);
        }
        settled.into_iter().for_each(|number| cx.marks.settle(number));
        self.write_held(cx, self.flush_mode(cx));
    }

    /// The periodic work: recalls blocked events, stores those that have waited long enough, and schedules retries.
    pub(super) fn sweep(&mut self, cx: &mut Context<'_>) {
        self.apply_schema_updates(cx);
        self.update_breakers(cx);
        if cx.shutdown.is_connected() {
            self.recall_blocked(cx);
            self.evict_from_open_breakers(cx);
        }
        self.track_outage(cx);
        self.evict_from_unreachable_sinks(cx);
        self.write_held(cx, self.flush_mode(cx));
        if cx.shutdown.is_connected() {
            self.remove_delivered();
        }
        self.refresh_if_stale(cx);
        self.advance_request(cx);
        self.queues.groups.remove_unused();
        self.may_retry |=
            self.queues.delivered().len() > 0 || self.queues.has_due_retry(cx.now.instant);
    }

    /// Which waiting events to store now.
    fn flush_mode(&self, cx: &Context<'_>) -> Flush {
        if cx.shutdown.is_stopping() {
            Flush::ForStop
        } else if self.has_request() {
            Flush::ForRequest
        } else if self.is_half_full(cx)
            || self.outage.is_source_exhausted
                && cx.pipeline.dispatch.sinks().any(Outgoing::is_emptied)
        {
            Flush::All
        } else {
            Flush::Overdue
        }
    }

    fn write_held(&mut self, cx: &mut Context<'_>, flush: Flush) {
        if !self.may_write() {
            return;
        }
        let allowance = self.outage_allowance(cx);
        let events = self.queues.begin_write(flush, allowance, cx.now.instant);
        if !events.is_empty() {
            let events = events
                .into_iter()
                .map(|(queue, event, fate)| convert::parked(cx, queue, event, fate));
            self.jobs.push(StoreJob::Park(events.collect()));
        }
    }

    fn remove_delivered(&mut self) {
        if self.may_write()
            && let Some(places) = self.queues.begin_removal()
        {
            self.must_reconcile |= self.dead.iter().any(|(_, it)| it.letter.is_some());
            self.jobs.push(StoreJob::Remove(places, std::mem::take(&mut self.dead)));
        }
    }

    /// The answer to a request is compared with the queues, so no write may be submitted in between.
    fn may_write(&self) -> bool {
        self.has_store() && !self.request.as_ref().is_some_and(PendingRequest::is_submitted)
    }
}
