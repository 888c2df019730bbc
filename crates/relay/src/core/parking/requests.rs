//! Serves operator requests about parked events, one at a time.
//!
//! A request can *retry* the selected events, which sends them without waiting for their backoff,
//! or *skip* them permanently. A skip that *erases* them differs only in what the store keeps. A
//! refresh selects nothing. Each request has three phases:
//!
//! 1. The held events are *flushed* to the store, so that the request finds them.
//! 2. The request is *submitted*. The store applies it, and answers with a summary of its content.
//! 3. The queues in memory are reconciled with that content, and the operator gets a reply.
//!
//! The parker also requests a refresh itself when its queues may be out of date.

use std::collections::HashSet;
use std::time::Duration;

use pgoutbox_outbox::Place;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::info;
use tokio::time::Instant;

use super::{Parker, convert};
use crate::backend::Storage;
use crate::control::{ParkedAnswer, ParkedRequest};
use crate::core::context::Context;
use crate::core::dispatch::SinkDispatcher;
use crate::core::interface::Effects;
use crate::core::queues::{Flush, HeldEvent};
use crate::core::unsettled::{Origin, Unsettled};
use crate::parked::{EventName, ParkedFilter, ParkedQueueSummary, qualified_name};
use crate::receipt::{Disposition, FinalOutcome};
use crate::store::{StoreContent, StoreJob};

/// How long a request waits for pending writes and retries. After that it applies to what is
/// stored.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct ActiveRequest {
    request: ParkedRequest,
    /// When to stop waiting for the flush. It is `None` once the request has been submitted.
    flush_deadline: Option<Instant>,
}

impl ActiveRequest {
    fn new(request: ParkedRequest, now: Instant) -> Self {
        Self { request, flush_deadline: Some(now + FLUSH_TIMEOUT) }
    }

    pub(super) fn is_submitted(&self) -> bool {
        self.flush_deadline.is_none()
    }
}

impl Parker {
    pub(in crate::core) fn has_request(&self) -> bool {
        self.request.is_some()
    }

    /// Whether a retry or a skip is in progress.
    pub(in crate::core) fn has_changing_request(&self) -> bool {
        self.request.as_ref().is_some_and(|it| it.request != ParkedRequest::Refresh)
    }

    pub(super) fn has_skip_request(&self) -> bool {
        self.request.as_ref().is_some_and(|it| matches!(it.request, ParkedRequest::Skip { .. }))
    }

    /// Starts a request, or replies at once if there is no store or the request needs no store job.
    /// Two requests need none: `Locate` counts the events in memory that have given IDs, and
    /// `Resend` announces a resend.
    pub(in crate::core) fn on_request(
        &mut self,
        cx: &mut Context<'_>,
        request: ParkedRequest,
        effects: &mut Effects,
    ) {
        if let ParkedRequest::Locate(filter) = &request {
            effects.reply = Some(Ok(self.locate(cx, filter)));
        } else if let Storage::Ephemeral(failure) = &self.storage {
            effects.reply = Some(Err(failure.clone()));
        } else if request == ParkedRequest::Resend {
            // The operator has already stored the resend. The request only tells the resender to
            // look for it now.
            effects.wake_resender = true;
            effects.reply = Some(Ok(ParkedAnswer::default()));
        } else {
            self.request = Some(ActiveRequest::new(request, cx.now.instant));
            if self.has_skip_request() {
                self.has_skipped = true;
            }
            self.advance_request(cx);
        }
    }

    /// Counts the events in memory that have one of the filter's IDs. In the answer, `waiting`
    /// counts the held events. `events` counts those that are with a sink, or are settled but
    /// have no stored receipt yet.
    fn locate(&self, cx: &Context<'_>, filter: &ParkedFilter) -> ParkedAnswer {
        let with_sinks = cx.pipeline.dispatch.sinks().flat_map(SinkDispatcher::events);
        let with_sinks = with_sinks.filter(|routed| {
            filter.selects_by_id(&String::from_utf8_lossy(&routed.id), &routed.event.shape)
        });
        let includes = |schema: &str, table: &str| filter.includes_table(schema, table);
        let awaiting_receipt: usize =
            filter.ids.iter().map(|id| cx.receipts.count_unrecorded(id, includes)).sum();
        let waiting = self
            .queues
            .held_events()
            .filter(|held| filter.selects_by_id(&held.id, &held.event.shape));
        ParkedAnswer {
            events: (with_sinks.count() + awaiting_receipt) as u64,
            waiting: waiting.count() as u64,
            ..ParkedAnswer::default()
        }
    }

    /// Whether the queues may no longer match the store.
    fn is_stale(&self) -> bool {
        self.must_reconcile || self.queues.needs_reconciliation()
    }

    pub(super) fn refresh_if_stale(&mut self, cx: &Context<'_>) {
        if self.is_stale() && !self.has_request() {
            self.request = Some(ActiveRequest::new(ParkedRequest::Refresh, cx.now.instant));
        }
    }

    /// Flushes the held events, and then submits the pending request.
    pub(super) fn advance_request(&mut self, cx: &mut Context<'_>) {
        let Some(ActiveRequest { request, flush_deadline: Some(deadline) }) = &self.request else {
            return;
        };
        let selects_events = *request != ParkedRequest::Refresh;
        let is_overdue = cx.now.instant >= *deadline;

        // A retry that is in flight to an unreachable broker would not end in time, so take it back
        // from the sink's client.
        if self.has_skip_request() {
            cx.pipeline.dispatch.sinks_mut().for_each(SinkDispatcher::withdraw_retries);
        }
        self.recall_blocked(cx);
        self.write_held(cx, Flush::ForRequest);
        self.remove_delivered();

        // A request that selects events also waits for the running delivery attempts. Their events
        // have left the queues and may not be in the store, so the request would miss them.
        let is_busy = self.queues.has_store_job() || (selects_events && self.queues.is_retrying());
        if (is_overdue || !is_busy)
            && let Some(pending) = &mut self.request
        {
            pending.flush_deadline = None;
            // A skip also applies to selected events that are still in memory. `filter.held` lists
            // them for the store and for `complete_request`.
            if let ParkedRequest::Skip { filter, .. } = &mut pending.request {
                let selected = self
                    .queues
                    .held_events()
                    .filter(|held| filter.selects_by_id(&held.id, &held.event.shape));
                filter.held = selected.map(event_name).collect();
            }
            self.jobs.push(StoreJob::ApplyRequest(pending.request.clone()));
        }
    }

    /// Takes the store's answer, which has the places that the request affected and the store's
    /// content afterwards. Returns the reply for the operator, or `None` if no request was
    /// pending.
    pub(super) fn complete_request(
        &mut self,
        cx: &mut Context<'_>,
        result: Result<(Vec<Place>, StoreContent), Failure>,
    ) -> Option<Result<ParkedAnswer, Failure>> {
        let request = self.request.take()?.request;
        // A failed retry or skip may have committed nevertheless. The flag makes the queues count
        // as stale, so that a refresh follows.
        if result.is_err() && request != ParkedRequest::Refresh {
            self.queues.has_uncertain_change = true;
        }

        Some(result.map(|(affected, content)| {
            let affected: HashSet<Place> = affected.into_iter().collect();
            match request {
                ParkedRequest::Retry(_) => self.complete_retry(cx, &affected, content),
                ParkedRequest::Skip { filter, reason, by, erase } => {
                    let skipped = Disposition::new(
                        FinalOutcome::Skipped,
                        Some(by.clone()),
                        Some(reason.clone()),
                    );
                    for held in self.queues.held_events() {
                        if filter.held.contains(&event_name(held)) {
                            cx.receipts.add_discarded(&held.event, cx.now, || skipped.clone());
                        }
                    }
                    let answer = self.complete_skip(cx, affected, &filter.held, content);
                    log_skip(cx, answer, &reason, &by, erase);
                    answer
                }
                _ => self.complete_refresh(cx, content),
            }
        }))
    }

    fn complete_refresh(&mut self, cx: &mut Context<'_>, content: StoreContent) -> ParkedAnswer {
        let events = content.totals.events;
        let keys = content.queues.len() as u64;
        // Correct the estimate of how full the store is. The queues count the parked events
        // themselves, so they need only the number of dead letters and the total size.
        self.queues.store.set_usage(content.dead_events(), content.totals.bytes);
        if self.is_stale() {
            self.reconcile_without_skips(cx, content);
        }
        ParkedAnswer { events, keys, ..ParkedAnswer::default() }
    }

    /// Retries the keys that the store has selected. `first_places` has the place of each key's
    /// first stored event.
    fn complete_retry(
        &mut self,
        cx: &mut Context<'_>,
        first_places: &HashSet<Place>,
        content: StoreContent,
    ) -> ParkedAnswer {
        let selected_queues =
            content.queues.iter().filter(|queue| first_places.contains(&queue.first));
        let keys = first_places.len() as u64;
        // A selected key may be missing from the summary of the queues, but it has at least one
        // event.
        let events = selected_queues.map(|queue| queue.events).sum::<u64>().max(keys);
        let answer = ParkedAnswer { events, keys, ..ParkedAnswer::default() };
        info!(events, keys, "retrying parked events at an operator's request");

        // A sink would otherwise reject the events from its cache of earlier rejections, without
        // asking the broker.
        cx.pipeline.dispatch.sinks_mut().for_each(SinkDispatcher::end_backoffs);
        self.reconcile_without_skips(cx, content);
        self.queues.retry_now(first_places, cx.now.instant);
        answer
    }

    /// Applies a skip to the queues, and counts its events. `stored` has the rows that the store
    /// has skipped, and `held` has the selected events in memory.
    fn complete_skip(
        &mut self,
        cx: &mut Context<'_>,
        stored: HashSet<Place>,
        held: &[EventName],
        content: StoreContent,
    ) -> ParkedAnswer {
        let unstored = self.reconcile(cx, content, &stored, held);
        let events = (stored.len() + unstored.len()) as u64;

        // Rows await removal once they are delivered. If one of them was skipped, the skip came too
        // late.
        for place in self.queues.rows_awaiting_removal() {
            if stored.contains(&place) {
                self.stored_in_doubt.add_place(place);
            }
        }
        // The parker tracks the doubts about stored events, and each sink those about the events
        // that it has transmitted.
        let is_in_doubt = |place: &Place| {
            self.stored_in_doubt.contains(*place)
                || cx.pipeline.dispatch.sinks().any(|sink| sink.in_doubt.contains(*place))
        };
        let in_doubt = stored.into_iter().chain(unstored).filter(is_in_doubt).count() as u64;
        ParkedAnswer { events, in_doubt, ..ParkedAnswer::default() }
    }

    /// Takes skipped events from the sinks, which would otherwise send them.
    fn cancel_deliveries(&mut self, cx: &mut Context<'_>, skipped: &HashSet<Place>) {
        for index in cx.pipeline.dispatch.indexes() {
            // Two events can share a place, because a configuration change can alter which rows of
            // a transaction are counted. Cancelling the wrong stored event or lookahead probe is
            // harmless, because it is read again. An event from the source would be lost, so
            // `barrier_if_stored` must also find its ID in the store.
            let is_skipped = |unsettled: &Unsettled| {
                skipped.contains(&unsettled.place)
                    && match unsettled.origin {
                        Origin::Stored { .. } | Origin::LookaheadProbe => true,
                        Origin::Resent { .. } => false,
                        _ => self
                            .queues
                            .replay
                            .barrier_if_stored(unsettled.place, &unsettled.event.id)
                            .is_some(),
                    }
            };
            for event in cx.pipeline.dispatch.sink_mut(index).cancel(is_skipped, cx.now.instant) {
                self.queues.on_recalled(event.origin, event.place);
                if let Some(number) = event.origin.number() {
                    self.settle_if_stored(cx, number, event.place, &event.event.id);
                }
            }
        }
    }

    pub(super) fn reconcile_without_skips(&mut self, cx: &mut Context<'_>, content: StoreContent) {
        let skipped = HashSet::new();
        let skipped_held = &[];
        self.reconcile(cx, content, &skipped, skipped_held);
    }

    /// Updates the queues to match the store's content, after the rows in `skipped` and the held
    /// events in `skipped_held` were skipped. Settles those held events, and returns the places
    /// of the ones that the store has not recorded.
    ///
    /// The store cannot record every event. For example, it keeps an oversized event only as a
    /// reference to its outbox row, and that row may be gone.
    fn reconcile(
        &mut self,
        cx: &mut Context<'_>,
        content: StoreContent,
        skipped: &HashSet<Place>,
        skipped_held: &[EventName],
    ) -> Vec<Place> {
        self.must_reconcile = false;
        // A resend must read its rows again after a skip. If the skip's answer was lost, it takes
        // effect only in a later reconciliation, so each of those counts.
        if self.has_skipped {
            cx.resend_watch.notifier.on_skip();
        }
        self.queues.store.set_usage(content.dead_events(), content.totals.bytes);
        // `content.kept` lists the stored events that the source may deliver again. If the store
        // gives no barrier, position zero takes its place, so that there is no wait.
        self.queues.replay.set_stored(content.kept, content.barrier.unwrap_or_default());
        self.cancel_deliveries(cx, skipped);

        let to_queue = |summary: ParkedQueueSummary| {
            let table = (summary.schema.clone(), summary.table.clone());
            let queue = convert::to_stored_queue(cx, summary);
            if self.deferred_tables.contains(&table) {
                self.queues.deferred.insert(queue.id);
            }
            queue
        };
        let stored = content.queues.into_iter().map(to_queue).collect();

        let is_skipped = |held: &HeldEvent| skipped_held.contains(&event_name(held));
        let mut unstored = Vec::new();
        // The queues return the held events that no longer wait, because they were skipped or the
        // store now has them.
        for event in self.queues.reconcile(stored, is_skipped, cx.now.instant) {
            if !self.settle_if_stored(cx, event.number, event.place, event.id.as_bytes()) {
                cx.acks.settle(event.number);
                // A held event's copy is normally deleted when the event is settled. That row now
                // records the skip, so it must stay.
                self.queues.keep_stored_row(event.number);
                // The reply looks up the events in doubt by place, but polling and backfills give a
                // row a new place whenever they read it.
                convert::update_in_doubt_place(cx, &event);
                unstored.push(event.place);
            }
        }
        self.recall_blocked(cx);
        unstored
    }
}

/// Records a skip in the log and the metrics. `by` names the operator.
fn log_skip(
    cx: &Context<'_>,
    ParkedAnswer { events, in_doubt, .. }: ParkedAnswer,
    reason: &str,
    by: &str,
    is_erasure: bool,
) {
    let verb = if is_erasure { "erased" } else { "skipped" };
    info!(events, in_doubt, reason, by, "an operator {verb} parked events");
    cx.pipeline.metrics.events_skipped.inc_by(events);
}

/// Identifies a held event as an operator does, by its ID and its table.
fn event_name(HeldEvent { id, event, .. }: &HeldEvent) -> EventName {
    EventName { id: id.clone(), table: qualified_name(&event.shape.schema, &event.shape.table) }
}
