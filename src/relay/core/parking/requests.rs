//! Serves operator requests about parked events, one at a time.
//!
//! Events in memory are stored first, so that the request finds them. The store then applies the request, and the queues
//! are rebuilt from its content.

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
use crate::relay::core::queues::{HeldEvent, Ripe};
use crate::relay::core::unsettled::Unsettled;
use crate::relay::parked::{EventName, ParkedFilter, qualified_name};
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

    /// Rereads the store if a load did not find what the queues expected.
    pub(super) fn reload_if_inconsistent(&mut self, cx: &Context<'_>) {
        if self.queues.is_unsure() && !self.has_request() {
            self.request = Some(PendingRequest::new(ParkedRequest::Refresh, cx.now.instant));
        }
    }

    /// Flushes what is in memory, and submits the pending request once that is done.
    pub(super) fn advance_request(&mut self, cx: &mut Context<'_>) {
        let Some(PendingRequest { request, flush_deadline: Some(deadline) }) = &self.request else {
            return;
        };
        let rebuilds_queues = *request != ParkedRequest::Refresh || self.queues.is_unsure();
        let is_overdue = cx.now.instant >= *deadline;
        if self.has_skip_request() {
            cx.pipeline.dispatch.sinks_mut().for_each(Outgoing::withdraw_retries);
        }
        self.recall_blocked(cx);
        self.store_waiting(cx, Ripe::Copies);
        self.remove_delivered();
        // A retry in flight is in neither a queue nor, reliably, the store.
        let is_busy = self.queues.is_busy() || rebuilds_queues && self.queues.is_trying();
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
        if result.is_err() && request != ParkedRequest::Refresh {
            self.queues.invalidate();
        }
        Some(result.map(|(affected, content)| {
            let affected: HashSet<Place> = affected.into_iter().collect();
            match request {
                ParkedRequest::Refresh | ParkedRequest::Resend | ParkedRequest::Locate(_) => {
                    self.complete_refresh(cx, content)
                }
                ParkedRequest::Retry(_) => self.complete_retry(cx, &affected, content),
                ParkedRequest::Skip { filter, reason, by } => {
                    let skipped = Disposition::new(
                        FinalOutcome::Skipped,
                        Some(by.clone()),
                        Some(reason.clone()),
                    );
                    for held in
                        self.queues.held().filter(|it| filter.held.contains(&event_name(it)))
                    {
                        cx.receipts.discarded(&held.event, cx.now, || skipped.clone());
                    }
                    let answer = self.complete_skip(cx, affected, &filter.held, content);
                    let ParkedAnswer { events, in_doubt, .. } = answer;
                    info!(events, in_doubt, reason, by, "an operator skipped parked events");
                    let mut note = format!("{by} skipped {}: {reason}", counted(events, "event"));
                    if in_doubt > 0 {
                        note += &format!(" ({in_doubt} may already have reached the broker)");
                    }
                    cx.pipeline.journal.note(Tone::Warning, note);
                    cx.pipeline.metrics.events_skipped.inc_by(events);
                    answer
                }
            }
        }))
    }

    fn complete_refresh(&mut self, cx: &mut Context<'_>, content: StoreContent) -> ParkedAnswer {
        let (events, keys) = (content.totals.events, content.units.len() as u64);
        self.queues.recount(content.totals);
        if self.queues.is_unsure() {
            self.rebuild_queues(cx, content, &[]);
            self.recall_blocked(cx);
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
        cx.pipeline.dispatch.sinks_mut().for_each(|it| it.sink.hurry());
        self.rebuild_queues(cx, content, &[]);
        self.recall_blocked(cx);
        self.queues.retry(firsts);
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
        let unstored = self.rebuild_queues(cx, content, held);
        self.cancel_deliveries(cx, &stored);
        self.recall_blocked(cx);
        let events = (stored.len() + unstored.len()) as u64;
        let delivered: HashSet<&Place> = self.queues.delivered_places().iter().collect();
        let is_in_doubt = |place: &Place| {
            delivered.contains(place)
                || self.inherited.contains(*place)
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
                    && it.again.is_none()
                    && (it.number.is_none() || self.queues.kept(it.place, &it.event.id).is_some())
            };
            for event in cx.pipeline.dispatch.sink_mut(index).cancel(is_skipped, cx.now.instant) {
                if let Some(tried) = event.tried {
                    self.queues.called_back(tried, event.place, event.number.is_some());
                }
                if let Some(number) = event.number {
                    self.settle_if_stored(cx, number, event.place, &event.event.id);
                }
            }
        }
    }

    /// Replaces the queues with the store's content plus the events in memory. Of the latter, it settles and returns those
    /// named in `skipped`: the store could not take them, for example because an oversized event's row is gone.
    ///
    /// Stored events that are queued for a sink will be loaded again, so the caller must recall them.
    fn rebuild_queues(
        &mut self,
        cx: &mut Context<'_>,
        content: StoreContent,
        skipped: &[EventName],
    ) -> Vec<Place> {
        let mut skipped_in_memory = Vec::new();
        for (queue, cause, event) in self.queues.replace(convert::queues(cx, content)) {
            if self.settle_if_stored(cx, event.number, event.place, event.id.as_bytes()) {
                continue;
            }
            if skipped.contains(&event_name(&event)) {
                cx.marks.settle(event.number);
                convert::relocate_doubt(cx, &event);
                skipped_in_memory.push(event.place);
            } else {
                self.queues.hold(queue, event, cause, cx.now.instant);
            }
        }
        self.queues.hurry_all(cx.now.instant);
        skipped_in_memory
    }
}

fn event_name(HeldEvent { id, event, .. }: &HeldEvent) -> EventName {
    EventName { id: id.clone(), table: qualified_name(&event.shape.schema, &event.shape.table) }
}
