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
use crate::relay::core::interface::Effects;
use crate::relay::core::queues::{HeldEvent, Ripe};
use crate::relay::parked::{EventName, qualified_name};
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
        if let Storage::Ephemeral(failure) | Storage::Unavailable(failure) = &self.storage {
            effects.reply = Some(Err(failure.clone()));
        } else if request == ParkedRequest::Resend {
            effects.wake_resender = true;
            effects.reply = Some(Ok(ParkedAnswer::default()));
        } else {
            self.request = Some(PendingRequest::new(request, cx.now.instant));
            self.advance_request(cx);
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
                ParkedRequest::Refresh | ParkedRequest::Resend => {
                    self.complete_refresh(cx, content)
                }
                ParkedRequest::Retry(_) => self.complete_retry(cx, &affected, content),
                ParkedRequest::Skip { filter, reason, by } => {
                    let events =
                        affected.len() as u64 + self.rebuild_queues(cx, content, &filter.held);
                    info!(events, reason, by, "an operator skipped parked events");
                    cx.pipeline.journal.note(
                        Tone::Warning,
                        format!("{by} skipped {}: {reason}", counted(events, "event")),
                    );
                    cx.pipeline.metrics.events_skipped.inc_by(events);
                    ParkedAnswer { events, keys: 0 }
                }
            }
        }))
    }

    fn complete_refresh(&mut self, cx: &mut Context<'_>, content: StoreContent) -> ParkedAnswer {
        let answer =
            ParkedAnswer { events: content.totals.events, keys: content.units.len() as u64 };
        self.queues.recount(content.totals);
        if self.queues.is_unsure() {
            self.rebuild_queues(cx, content, &[]);
        }
        answer
    }

    fn complete_retry(
        &mut self,
        cx: &mut Context<'_>,
        firsts: &HashSet<Place>,
        content: StoreContent,
    ) -> ParkedAnswer {
        let units = content.units.iter().filter(|unit| firsts.contains(&unit.first));
        let keys = firsts.len() as u64;
        let answer =
            ParkedAnswer { events: units.map(|unit| unit.events).sum::<u64>().max(keys), keys };
        info!(?answer, "retrying parked events at an operator's request");
        cx.pipeline.journal.note(
            Tone::Plain,
            format!("an operator retried {}", counted(answer.events, "parked event")),
        );
        // A sink would otherwise answer from its cache of rejections.
        cx.pipeline.dispatch.sinks_mut().for_each(|it| it.sink.hurry());
        self.rebuild_queues(cx, content, &[]);
        self.queues.retry(firsts);
        answer
    }

    /// Replaces the queues with the store's content plus the events in memory. Of the latter, it settles and counts those
    /// named in `skipped`: the store could not take them, for example because an oversized event's row is gone.
    fn rebuild_queues(
        &mut self,
        cx: &mut Context<'_>,
        content: StoreContent,
        skipped: &[EventName],
    ) -> u64 {
        let mut skipped_in_memory = 0;
        for (queue, cause, event) in self.queues.replace(convert::queues(cx, content)) {
            if self.settle_if_stored(cx, event.number, event.place, event.id.as_bytes()) {
                continue;
            }
            if skipped.contains(&event_name(&event)) {
                cx.marks.settle(event.number);
                skipped_in_memory += 1;
            } else {
                self.queues.hold(queue, event, cause, cx.now.instant);
            }
        }
        self.queues.hurry_all(cx.now.instant);
        // Stored events that were queued for a sink are loaded again.
        self.recall_blocked(cx);
        skipped_in_memory
    }
}

fn event_name(HeldEvent { id, event, .. }: &HeldEvent) -> EventName {
    EventName { id: id.clone(), table: qualified_name(&event.shape.schema, &event.shape.table) }
}
