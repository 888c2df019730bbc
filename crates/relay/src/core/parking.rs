//! Moves events between the sinks, the [queues](super::queues) and the store.
//!
//! The core calls the [`Parker`] with the sinks' outcomes and the store's answers, and for a
//! periodic *sweep*. The parker ensures that no event overtakes a waiting event of its key. This
//! file decides which events wait and when they are stored. The folder adds these terms to [those
//! of the core](crate::core):
//!
//! - An operator's *request* asks to retry or skip parked events, or for a *refresh*, which only
//!   stores the held events and reads a summary of the store. To *reconcile* is to update the
//!   queues to match that summary.
//! - A *rejection record*, of the type [`Refusal`], sums up all failed attempts of one event. Its
//!   field `letter` is set while the event awaits delivery to a dead-letter destination.
//! - A routing failure is *provisional* if a newer schema version from the registry could resolve
//!   it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`convert`] | Converts an event between its forms for a sink, for memory and for the store |
//! | [`rejection`] | Applies the routes' policies to rejected events |
//! | [`retry`] | Sends waiting events again |
//! | [`requests`] | Serves operators |
//! | [`outage`], [`wal_budget`] | Suspend parking during a total outage, until the WAL budget is exceeded |
//! | [`recall`] | Takes events back from the sinks |
//! | [`pause`] | Applies an operator's pauses of sinks |
//! | [`schema_wait`] | Holds an event that matches no loaded schema until the schemas are reloaded from the registry |
//! | [`resend_omissions`] | Decides which blocked keys a resend waits for |

mod convert;
mod schema_wait;
mod rejection;
mod retry;
mod requests;
mod outage;
mod wal_budget;
mod recall;
mod pause;
mod resend_omissions;

use std::collections::HashSet;
use std::time::Duration;

use pgoutbox_outbox::{Place, Position};
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::log_limit::LogLimit;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::{RoutedEvent, SinkIndex};
use tokio::time::Instant;

pub(super) use self::convert::{table_wide_key, unroutable_key};
use self::outage::OutageState;
use self::rejection::FailureOrigin;
use self::requests::ActiveRequest;
use super::context::Context;
use super::dispatch::{Outcomes, SinkDispatcher};
use super::doubts::InDoubtEvents;
use super::interface::Effects;
use super::queues::{Flush, GroupId, LoadCapacity, QueueId, Queues};
use super::resend_outcomes;
use super::unsettled::{Origin, Unsettled};
use crate::backend::Storage;
use crate::parked::{ParkedState, ParkedTotals, Refusal};
use crate::status::journal::SampledOutcome;
use crate::store::{ParkOutcome, StoreAnswer, StoreJob};

/// A configuration change can make a route drop events that were waiting. That is logged at most
/// this often.
const DROP_LOG_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Parker {
    queues: Queues,
    /// Says whether there is a usable store. The content of `Storage::Ready` is empty, because it
    /// was moved into `queues`.
    storage: Storage,
    /// The store jobs that the current step has created.
    jobs: Vec<StoreJob>,
    /// Stored events that were permanently rejected. The next removal job turns them into dead
    /// letters.
    new_dead_letters: Vec<(Place, Refusal)>,
    /// The request that is being served. It comes from an operator, or is a refresh that the
    /// parker has started because its queues may no longer match the store.
    request: Option<ActiveRequest>,
    /// Whether the store must be read again. It has created queues for dead letters that must
    /// still be sent, and `queues` lacks them.
    must_reconcile: bool,
    /// The stored events that a broker may already have, so that an operator's skip may come too
    /// late to prevent their delivery. Either an earlier session may have transmitted them, or
    /// they were delivered while the store was applying the skip.
    stored_in_doubt: InDoubtEvents,
    /// Something has changed that may allow a retry.
    may_retry: bool,
    /// Whether an operator has asked to skip events in this session. Intake must then not [repeat
    /// a backfilled event](super::overlap), because that event may have been skipped.
    has_skipped: bool,
    /// The schema and name of each table whose keys are deferred.
    deferred_tables: HashSet<(String, String)>,
    outage: OutageState,
    drop_log: LogLimit,
    /// The start of the session.
    pub(super) opened_at: Instant,
    /// When the events that wait for schemas from the registry were last retried.
    schemas_retried_at: Instant,
}

impl Parker {
    /// Creates the parker of a session that reads from `start`, and blocks the keys that have
    /// stored events.
    pub(super) fn new(
        cx: &mut Context<'_>,
        start: Position,
        mut storage: Storage,
        deferred_tables: HashSet<(String, String)>,
    ) -> Self {
        let (limits, content) = match &mut storage {
            Storage::Ready(content) => (cx.pipeline.limits.parked, std::mem::take(content)),
            // Without a store, the limits are zero and there is no content.
            Storage::Ephemeral(_) => Default::default(),
        };
        let window = &cx.pipeline.limits;
        let capacity = LoadCapacity::for_window(window.window_events, window.window_bytes);
        let mut parker = Self {
            queues: Queues::new(limits, capacity, cx.now.instant),
            storage,
            jobs: Vec::new(),
            new_dead_letters: Vec::new(),
            request: None,
            must_reconcile: false,
            stored_in_doubt: convert::stored_events_in_doubt(&content, start),
            may_retry: true,
            has_skipped: false,
            deferred_tables,
            outage: OutageState::default(),
            drop_log: LogLimit::new(DROP_LOG_INTERVAL),
            opened_at: cx.now.instant,
            schemas_retried_at: cx.now.instant,
        };
        parker.reconcile_without_skips(cx, content);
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

    /// Counts all events in memory: those held here, those queued for a sink or in flight, and the
    /// live events that wait while a resend finishes their key.
    pub(super) fn unsettled_count(&self, cx: &Context<'_>) -> usize {
        self.queues.held_count()
            + cx.resend_watch.delayed_count()
            + cx.pipeline.dispatch.outstanding_count()
    }

    /// Whether the window has as many events as the setting `window.events` allows.
    ///
    /// Events that were loaded from the store count toward at most half of that. Their own limit
    /// can be larger than a small window, so they could otherwise fill it, and pause the live
    /// events of other destinations.
    pub(super) fn is_at_event_limit(&self, cx: &Context<'_>) -> bool {
        let limit = cx.pipeline.limits.window_events;
        let uncounted = self.queues.loaded_count().saturating_sub(limit / 2);
        self.unsettled_count(cx).saturating_sub(uncounted) >= limit
    }

    /// Whether the window is half full, so that waiting events are stored without delay.
    pub(super) fn is_half_full(&self, cx: &Context<'_>) -> bool {
        let limits = &cx.pipeline.limits;
        self.unsettled_count(cx) >= limits.window_events / 2
            || cx.pipeline.window().reserved_bytes() >= limits.window_bytes / 2
    }

    pub(super) fn is_window_full(&self, cx: &Context<'_>) -> bool {
        self.is_at_event_limit(cx) || cx.pipeline.is_out_of_memory()
    }

    /// Whether parking the held events would free the window for new events. That requires a store
    /// with room, a replay that is over, and no event that halts the relay, because such an
    /// event has to stay in memory.
    pub(super) fn can_make_room(&self) -> bool {
        let queues = &self.queues;
        self.has_store()
            && queues.replay.is_complete()
            && queues.held_count() > 0
            && !queues.store.is_full()
            && !queues.has_halting_events()
    }

    /// Whether a store job is running, delivered rows await removal, or held events can still be
    /// parked. A stop waits for all of these.
    pub(super) fn has_pending_writes(&self, cx: &Context<'_>) -> bool {
        let queues = &self.queues;
        self.has_store()
            && (queues.has_store_job()
                || queues.rows_awaiting_removal().len() > 0
                || queues.has_unwritten(self.is_parking_suspended(cx), cx.now.instant))
    }

    /// Samples the progress of a catch-up, for the status.
    pub(super) fn observe_catch_up(&mut self, now: Instant) {
        self.queues.observe_catch_up(now);
    }

    /// Records that the source has sent everything up to `position`, which may end the replay.
    pub(super) fn on_position(&mut self, position: Position) {
        self.queues.replay.on_position(position);
    }

    /// Settles a live event if the store already has it, and returns whether it did.
    pub(super) fn settle_if_stored(
        &mut self,
        cx: &mut Context<'_>,
        number: u64,
        place: Place,
        id: &[u8],
    ) -> bool {
        let Some(barrier) = self.queues.replay.on_event(place, id) else { return false };
        cx.acks.add_barrier(number, barrier);
        cx.acks.settle(number);
        // The stored row may be tracked as a copy. The event now leaves memory, so that row becomes
        // its only record, and must be kept.
        self.queues.keep_stored_row(number);
        true
    }

    /// The group in which a new event must wait because its key or its destination is blocked, or
    /// `None` if it may be sent.
    pub(super) fn blocking_group(&self, event: &RoutedEvent, place: Place) -> Option<GroupId> {
        if self.queues.is_empty() {
            return None;
        }
        let of_destination =
            || self.queues.groups.group_blocking_destination(event.sink, &event.destination);
        self.group_of_key(event, place).or_else(of_destination)
    }

    /// The group of the earlier events that must precede this one.
    fn group_of_key(&self, event: &RoutedEvent, place: Place) -> Option<GroupId> {
        let id = QueueId::new(Some(event.sink), event.ordering_key, place);
        // Even if its own queue is empty, the event must wait behind earlier events of its key that
        // have no route. It must also wait behind those under its table-wide key.
        self.queues.group_of(id).or_else(|| {
            // The event's own queue has just been checked.
            let ignored_queue = id;
            self.queues.predecessor_group(
                ignored_queue,
                id,
                Some(convert::table_wide_key(event)),
                place,
            )
        })
    }

    /// Holds a live or held event in `group`. A `group` of `None` means that nothing blocks the
    /// event, so it is sent.
    fn hold_or_send(&mut self, cx: &mut Context<'_>, event: Unsettled, group: Option<GroupId>) {
        let (Some(group), Some(number)) = (group, event.origin.number()) else {
            cx.send(event);
            return;
        };

        let id = event.queue();
        let RoutedEvent { event: row, destination, .. } = &event.event;
        let no_reason = "";
        cx.pipeline.journal.sample_event(
            row,
            &destination.name(),
            SampledOutcome::Waits,
            no_reason,
        );
        // If a retry was sending the event, that retry must stop waiting for its outcome.
        self.queues.on_recalled(event.origin, event.place);
        let own_rejection = None;
        let held = convert::to_held_event(cx, event, number, own_rejection, ParkedState::Parked);
        self.queues.hold_behind(id, held, group);
    }

    /// Takes live events that have waited for a resend to finish their key, and sends those that
    /// are not blocked.
    pub(super) fn release_live(&mut self, cx: &mut Context<'_>, events: Vec<Unsettled>) {
        for event in events {
            let group = self.blocking_group(&event.event, event.place);
            self.hold_or_send(cx, event, group);
        }
    }

    /// Records that an event was delivered or discarded.
    fn settle(&mut self, cx: &mut Context<'_>, origin: Origin, place: Place) {
        match origin {
            Origin::Live { number } | Origin::Held { number, .. } => {
                self.settle_source_event(cx, number);
            }
            // The source is not waiting for a stored event. A test can crash the process here,
            // before the row is removed.
            Origin::Stored { .. } => sabotage::abort_if_active(Fault::DieAfterParkedDelivery),
            // Resent events and lookahead probes have no sequence number, so no confirmation waits
            // for them.
            Origin::Resent { .. } | Origin::LookaheadProbe => {}
        }
        // The event was part of a retry, whose success may allow further ones.
        if origin.retry().is_some() {
            self.may_retry = true;
        }
        self.queues.on_settled(origin, place);
    }

    /// Settles an event from the source that was delivered or discarded, rather than stored.
    fn settle_source_event(&mut self, cx: &mut Context<'_>, number: u64) {
        cx.acks.settle(number);
        self.queues.schedule_copy_removal(number);
    }

    /// Takes the sinks' outcomes: settles the delivered events, and holds the rejected ones and
    /// those behind them.
    pub(super) fn on_outcomes(&mut self, cx: &mut Context<'_>, outcomes: &mut Outcomes) {
        // `outcomes.acks` describes the same events as `outcomes.settled`, with the details that a
        // running resend needs.
        for (origin, key, sink, destination) in outcomes.acks.drain(..) {
            resend_outcomes::on_ack(cx, origin, key, sink, &destination);
        }
        for (origin, place) in outcomes.settled.drain(..) {
            self.settle(cx, origin, place);
        }
        // A delivery resets its destination's count of consecutive rejections.
        for destination in outcomes.accepting_destinations.drain(..) {
            self.queues.groups.clear_rejections(&destination);
        }
        for (sink, name) in outcomes.recovered_destinations.drain(..) {
            self.retry_destination(cx, sink, &name);
        }

        // An event that is in a lane, or has just returned to one, may now follow a rejected event
        // of its key.
        let must_recall =
            std::mem::take(&mut outcomes.has_requeued_events) || !outcomes.rejected.is_empty();
        for (event, failure, attempts) in outcomes.rejected.drain(..) {
            self.on_rejected(cx, event, failure, FailureOrigin::OwnAttempts(attempts));
        }
        if must_recall {
            self.recall_blocked(cx);
            self.evict_from_open_breakers(cx);
        }
    }

    /// Ends the backoff of the groups that wait for the destination `name`, or for any destination
    /// of the sink if `name` is empty.
    fn retry_destination(&mut self, cx: &Context<'_>, sink: SinkIndex, name: &str) {
        self.may_retry = true;
        self.queues.groups.retry_now(cx.now.instant, |cause| {
            cause.sink == Some(sink) && (name.is_empty() || cause.destination == name)
        });
    }

    pub(super) fn on_store_answer(
        &mut self,
        cx: &mut Context<'_>,
        answer: StoreAnswer,
        effects: &mut Effects,
    ) {
        // In this method, the calls on `queues.catch_up` only track the store's health for the
        // status. They do not affect delivery.
        self.queues.catch_up.on_store_answer();
        match answer {
            StoreAnswer::Parked(Ok(outcome)) => self.on_parked(cx, &outcome),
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
            StoreAnswer::RequestApplied(result) => {
                effects.reply = self.complete_request(cx, result);
            }
            // The core itself handles the answers about lost ownership, stored receipts and
            // durability.
            StoreAnswer::Fenced(_)
            | StoreAnswer::ReceiptsWritten
            | StoreAnswer::Durable(_)
            | StoreAnswer::LatestRecords(_) => return,
        }
        self.may_retry = true;
        self.advance_request(cx);
    }

    /// Settles the events that the store has written, and starts the next write. They may be
    /// confirmed only once the write's barrier is durable.
    fn on_parked(&mut self, cx: &mut Context<'_>, outcome: &ParkOutcome) {
        let (settled, bytes) = self.queues.on_written(&outcome.missing, cx.now.instant);
        cx.pipeline.pressure.on_parked(ParkedTotals { events: settled.len() as u64, bytes });
        if let Some(first) = settled.iter().min()
            && let Some(barrier) = outcome.barrier
        {
            // The confirmed position cannot pass the first event until its barrier is durable, so
            // the later events need no barrier.
            cx.acks.add_barrier(*first, barrier);
        }
        for number in settled {
            cx.acks.settle(number);
        }
        self.write_held(cx, self.flush_mode(cx));
    }

    /// Does the periodic work: recalls blocked events, stores those that have waited long enough,
    /// and schedules retries.
    pub(super) fn sweep(&mut self, cx: &mut Context<'_>) {
        self.apply_schema_updates(cx);
        self.update_breakers(cx);
        if cx.shutdown.is_connected() {
            self.recall_blocked(cx);
            self.evict_from_open_breakers(cx);
        }
        self.track_outage(cx);
        self.evict_from_unreachable_sinks(cx);
        self.drain_paused_sinks(cx);

        self.write_held(cx, self.flush_mode(cx));
        if cx.shutdown.is_connected() {
            self.remove_delivered();
        }
        self.refresh_if_stale(cx);
        self.advance_request(cx);

        self.queues.groups.remove_unused();
        if self.queues.rows_awaiting_removal().len() > 0
            || self.queues.has_due_retry(cx.now.instant)
        {
            self.may_retry = true;
        }
    }

    fn flush_mode(&self, cx: &Context<'_>) -> Flush {
        // If an exhausted source's events are being evicted from an unreachable sink, the usual
        // delay before parking would only stall the source.
        let is_source_waiting = self.outage.is_source_exhausted
            && cx.pipeline.dispatch.sinks().any(SinkDispatcher::is_evicting);
        if cx.shutdown.is_stopping() {
            Flush::ForStop
        } else if self.has_request() {
            Flush::ForRequest
        } else if self.is_half_full(cx) || is_source_waiting {
            Flush::All
        } else {
            Flush::Overdue
        }
    }

    /// Creates a store job that parks the held events which `flush` selects.
    fn write_held(&mut self, cx: &mut Context<'_>, flush: Flush) {
        if !self.may_write() {
            return;
        }
        let is_suspended = self.is_parking_suspended(cx);
        let events = self.queues.begin_write(flush, is_suspended, cx.now.instant);
        if !events.is_empty() {
            let events = events
                .into_iter()
                .map(|(queue, event, state)| convert::to_parked_event(cx, queue, event, state));
            self.jobs.push(StoreJob::Park(events.collect()));
        }
    }

    /// Creates a store job that deletes the rows of delivered events, and records the new dead
    /// letters.
    fn remove_delivered(&mut self) {
        if self.may_write()
            && let Some(places) = self.queues.begin_removal()
        {
            // If a dead letter must still be sent, the store moves it into a queue of its own. The
            // parker learns of that queue only by reading the store again.
            if self.new_dead_letters.iter().any(|(_, rejection)| rejection.letter.is_some()) {
                self.must_reconcile = true;
            }
            self.jobs.push(StoreJob::Remove(places, std::mem::take(&mut self.new_dead_letters)));
        }
    }

    /// Whether a job may change the store now. The store answers a request with its content, which
    /// is then compared with the queues, so nothing may be written between the request and its
    /// answer.
    fn may_write(&self) -> bool {
        self.has_store() && !self.request.as_ref().is_some_and(ActiveRequest::is_submitted)
    }
}
