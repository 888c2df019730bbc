//! Serves operator requests about parked events, one at a time.
//!
//! Events in memory are stored first, so that the request finds them. The store then applies the request, and the
//! keys that it has changed are reconciled with its content.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use super::{Parker, convert};
use crate::outbox::Place;
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;
use crate::relay::backend::Storage;
use crate::relay::control::{ParkedAnswer, ParkedRequest};
use crate::relay::core::context::Context;
use crate::relay::core::dispatch::Outgoing;
use crate::relay::core::interface::Effects;
use crate::relay::core::queues::{Flush, HeldEvent};
use crate::relay::core::unsettled::{Origin, Unsettled};
use crate::relay::parked::{EventName, ParkedFilter, ParkedUnit, qualified_name};
use crate::relay::receipt::{Disposition, FinalOutcome};
use crate::relay::report::journal::Tone;
use crate::relay::store::{StoreContent, StoreJob};

/// How long a request waits for pending writes and retries. After that it applies to what is stored.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct PendingRequest {
    request: ParkedRequest,
    /// `None` once the request is with the store.
    flush_deadline: Option<Instant>,
}

impl PendingRequest {
    fn new(request: ParkedRequest, now: Instant) -> Self {
        Self { request, flush_deadline: Some(now + FLUSH_TIMEOUT) }
    }

    pub(super) fn is_submitted(&self) -> bool {
        self.flush_deadline.is_none()
    }
}

impl Parker {
    pub(in crate::relay::core) fn has_request(&self) -> bool {
        self.request.is_some()
    }

    pub(super) fn has_skip_request(&self) -> bool {
        self.request.as_ref().is_some_and(|it| matches!(it.request, ParkedRequest::Skip { .. }))
    }

    pub(in crate::relay::core) fn on_request(
        &mut self,
        cx: &mut Context<'_>,
        request: ParkedRequest,
        effects: &mut Effects,
    ) {
        if let ParkedRequest::Locate(filter) = &request {
            effects.reply = Some(Ok(self.locate(cx, filter)));
        } else if let Storage::Ephemeral(failure) | Storage::Unavailable(failure) = &self.storage {
            effects.reply = Some(Err(failure.clone()));
        } else if request == ParkedRequest::Resend {
            effects.wake_resender = true;
            effects.reply = Some(Ok(ParkedAnswer::default()));
        } else {
            self.request = Some(PendingRequest::new(request, cx.now.instant));
            self.has_skipped |= self.has_skip_request();
            self.advance_request(cx);
        }
    }

    /// Counts the selected events in memory.
    fn locate(&self, cx: &Context<'_>, filter: &ParkedFilter) -> ParkedAnswer {
        let with_sinks = cx.pipeline.dispatch.sinks().flat_map(Outgoing::events);
        let with_sinks =
            with_sinks.filter(|it| filter.names(&String::from_utf8_lossy(&it.id), &it.event.shape));
        let includes = |schema: &str, table: &str| filter.includes_table(schema, table);
        let unrecorded: usize =
            filter.ids.iter().map(|id| cx.receipts.count_unrecorded(id, includes)).sum();
        let waiting = self.queues.held().filter(|it| filter.names(&it.id, &it.event.shape));
        ParkedAnswer {
            events: (with_sinks.count() + unrecorded) as u64,
            waiting: waiting.count() as u64,
            ..ParkedAnswer::default()
        }
    }

    fn is_stale(&self) -> bool {
        self.must_reconcile || self.queues.needs_reconciliation()
    }

    pub(super) fn refresh_if_stale(&mut self, cx: &Context<'_>) {
        if self.is_stale() && !self.has_request() {
            self.request = Some(PendingRequest::new(ParkedRequest::Refresh, cx.now.instant));
        }
    }

    /// Flushes what is in memory, and submits the pending request once that is done.
    pub(super) fn advance_request(&mut self, cx: &mut Context<'_>) {
        let Some(PendingRequest { request, flush_deadline: Some(deadline) }) = &self.request else {
            return;
        };
        let selects_events = *request != ParkedRequest::Refresh;
        let is_overdue = cx.now.instant >= *deadline;
        if self.has_skip_request() {
            cx.pipeline.dispatch.sinks_mut().for_each(Outgoing::withdraw_retries);
        }
        self.recall_blocked(cx);
        self.write_held(cx, Flush::ForRequest);
        self.remove_delivered();
        // A retry in flight is in neither a queue nor, reliably, the store.
        let is_busy = self.queues.has_store_job() || selects_events && self.queues.is_retrying();
        if let Some(pending) = self.request.as_mut().filter(|_| is_overdue || !is_busy) {
            pending.flush_deadline = None;
            if let ParkedRequest::Skip { filter, .. } = &mut pending.request {
                let selected =
                    self.queues.held().filter(|it| filter.names(&it.id, &it.event.shape));
                filter.held = selected.map(event_name).collect();
            }
            self.jobs.push(StoreJob::Ask(pending.request.clone()));
        }
    }

    /// Takes the store's answer, and returns the reply for the operator.
    pub(super) fn complete_request(
        &mut self,
        cx: &mut Context<'_>,
        result: Result<(Vec<Place>, StoreContent), Failure>,
    ) -> Option<Result<ParkedAnswer, Failure>> {
        let request = self.request.take()?.request;
        // The request may have committed before it failed.
        self.queues.has_uncertain_change |= result.is_err() && request != ParkedRequest::Refresh;
        Some(result.map(|(affected, content)| {
            let affected: HashSet<Place> = affected.into_iter().collect();
            match request {
                ParkedRequest::Retry(_) => self.complete_retry(cx, &affected, content),
                ParkedRequest::Skip { filter, reason, by } => {
                    let skipped = Disposition::new(
                        FinalOutcome::Skipped,
                        Some(by.clone()),
                        Some(reason.clone()),
                    );
                    let held =
                        self.queues.held().filter(|it| filter.held.contains(&event_name(it)));
                    held.for_each(|it| {
                        cx.receipts.discarded(&it.event, cx.now, || skipped.clone());
                    });
                    let answer = self.complete_skip(cx, affected, &filter.held, content);
                    log_skip(cx, answer, &reason, &by);
                    answer
                }
                _ => self.complete_refresh(cx, content),
            }
        }))
    }

    fn complete_refresh(&mut self, cx: &mut Context<'_>, content: StoreContent) -> ParkedAnswer {
        let events = content.totals.events;
        let keys = content.units.len() as u64;
        self.queues.store.set_usage(content.dead_events(), content.totals.bytes);
        if self.is_stale() {
            self.reconcile(cx, content, &HashSet::new(), &[]);
        }
        ParkedAnswer { events, keys, ..ParkedAnswer::default() }
    }

    fn complete_retry(
        &mut self,
        cx: &mut Context<'_>,
        firsts: &HashSet<Place>,
        content: StoreContent,
    ) -> ParkedAnswer {
        let units = content.units.iter().filter(|unit| firsts.contains(&unit.first));
        let keys = firsts.len() as u64;
        let events = units.map(|unit| unit.events).sum::<u64>().max(keys);
        let answer = ParkedAnswer { events, keys, ..ParkedAnswer::default() };
        info!(?answer, "retrying parked events at an operator's request");
        cx.pipeline.journal.note(
            Tone::Plain,
            format!("an operator retried {}", counted(answer.events, "parked event")),
        );
        // A sink would otherwise answer from its cache of rejections.
        cx.pipeline.dispatch.sinks_mut().for_each(Outgoing::end_backoffs);
        self.reconcile(cx, content, &HashSet::new(), &[]);
        self.queues.retry_now(firsts, cx.now.instant);
        answer
    }

    /// `stored` are the rows that the store has skipped, and `held` the selected events in memory.
    fn complete_skip(
        &mut self,
        cx: &mut Context<'_>,
        stored: HashSet<Place>,
        held: &[EventName],
        content: StoreContent,
    ) -> ParkedAnswer {
        let unstored = self.reconcile(cx, content, &stored, held);
        let events = (stored.len() + unstored.len()) as u64;
        let delivered = self.queues.delivered().filter(|place| stored.contains(place));
        delivered.for_each(|place| self.stored_doubts.add_place(place));
        let is_in_doubt = |place: &Place| {
            self.stored_doubts.contains(*place)
                || cx.pipeline.dispatch.sinks().any(|sink| sink.doubts.contains(*place))
        };
        let in_doubt = stored.into_iter().chain(unstored).filter(is_in_doubt).count() as u64;
        ParkedAnswer { events, in_doubt, ..ParkedAnswer::default() }
    }

    /// Takes skipped events from the sinks, which would otherwise send them.
    fn cancel_deliveries(&mut self, cx: &mut Context<'_>, skipped: &HashSet<Place>) {
        for index in cx.pipeline.dispatch.indexes() {
            // A place can be another event's too. A stored one is loaded again, but a live one must match by its ID.
            let is_skipped = |it: &Unsettled| {
                skipped.contains(&it.place)
                    && match it.origin {
                        Origin::Stored { .. } | Origin::Probe => true,
                        Origin::Resent { .. } => false,
                        _ => self.queues.replay.barrier_of(it.place, &it.event.id).is_some(),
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

    /// Applies the store's content, in which the rows `skipped` were just skipped. Settles the held events `skipped_held` too,
    /// and returns those that the store could not take, for example because an oversized event's row is gone.
    pub(super) fn reconcile(
        &mut self,
        cx: &mut Context<'_>,
        content: StoreContent,
        skipped: &HashSet<Place>,
        skipped_held: &[EventName],
    ) -> Vec<Place> {
        self.must_reconcile = false;
        self.queues.store.set_usage(content.dead_events(), content.totals.bytes);
        self.queues.replay.set_stored(content.kept, content.barrier.unwrap_or_default());
        self.cancel_deliveries(cx, skipped);
        let queue = |unit: ParkedUnit| {
            let table = (unit.schema.clone(), unit.table.clone());
            let queue = convert::stored_queue(cx, unit);
            self.queues.deferred.extend(self.deferred_tables.contains(&table).then_some(queue.id));
            queue
        };
        let stored = content.units.into_iter().map(queue).collect();
        let is_skipped = |it: &HeldEvent| skipped_held.contains(&event_name(it));
        let mut unstored = Vec::new();
        for event in self.queues.reconcile(stored, is_skipped, cx.now.instant) {
            if !self.settle_if_stored(cx, event.number, event.place, event.id.as_bytes()) {
                cx.marks.settle(event.number);
                self.queues.keep_stored_row(event.number);
                convert::relocate_doubt(cx, &event);
                unstored.push(event.place);
            }
        }
        self.recall_blocked(cx);
        unstored
    }
}

fn log_skip(
    cx: &Context<'_>,
    ParkedAnswer { events, in_doubt, .. }: ParkedAnswer,
    reason: &str,
    by: &str,
) {
    info!(events, in_doubt, reason, by, "an operator skipped parked events");
    let mut note = format!("{by} skipped {}: {reason}", counted(events, "event"));
    if in_doubt > 0 {
        note += &format!(" ({in_doubt} may already have reached the broker)");
    }
    cx.pipeline.journal.note(Tone::Warning, note);
    cx.pipeline.metrics.events_skipped.inc_by(events);
}

fn event_name(HeldEvent { id, event, .. }: &HeldEvent) -> EventName {
    EventName { id: id.clone(), table: qualified_name(&event.shape.schema, &event.shape.table) }
}
