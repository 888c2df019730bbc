//! Tells a sink's request limits and circuit breakers how each request has ended, before its
//! outcomes are applied to the deliveries.
//!
//! A request counts once, however many events it has. Otherwise, one failed batch would take its
//! destination's limit to the minimum, and reach the threshold of its breaker.

use std::collections::VecDeque;

use pgoutbox_primitives::failure::{Failure, FailureKind, FailureScope};
use pgoutbox_sink::{DeliveryId, Outcome, SinkUpdate};
use tokio::time::Instant;

use super::SinkDispatcher;
use crate::core::dispatch::slots::{LoadSignal, is_sink_throttled};

/// What the outcomes of one request have shown so far.
struct RequestSummary<'a> {
    event_count: usize,
    /// Whether the destination seems overloaded, which decides how the request limits adapt.
    signal: LoadSignal<'a>,
    /// Whether the circuit breakers have counted a failure for this request.
    has_counted_failure: bool,
}

impl RequestSummary<'_> {
    fn new(event_count: usize) -> Self {
        Self { event_count, signal: LoadSignal::Inconclusive, has_counted_failure: false }
    }
}

impl SinkDispatcher {
    /// Records the end of a request with one event, which makes room for another request. Returns
    /// true if the request failed because the destination is unavailable, and the previous attempt
    /// for the event's ordering key failed too.
    pub(super) fn record_attempt(
        &mut self,
        id: DeliveryId,
        outcome: &Outcome,
        now: Instant,
    ) -> bool {
        let mut request = RequestSummary::new(1);
        let key_failed_before = self.record_outcome(id, outcome, &mut request, now);
        if let Some(slots) = &mut self.slots {
            slots.finish(id, request.signal, now);
        }
        key_failed_before
    }

    /// Like [`Self::record_attempt`], for a request with several events. Returns, for each outcome
    /// in `updates`, whether it repeats a failure of its key.
    pub(super) fn record_batch(&mut self, updates: &[SinkUpdate], now: Instant) -> VecDeque<bool> {
        let mut request = RequestSummary::new(updates.len());
        let mut ids = Vec::with_capacity(updates.len());
        let mut keys_failed_before = VecDeque::with_capacity(updates.len());
        for update in updates {
            let SinkUpdate::Outcome(id, outcome) = update else { break };
            ids.push(*id);
            keys_failed_before.push_back(self.record_outcome(*id, outcome, &mut request, now));
        }
        if let Some(slots) = &mut self.slots {
            slots.finish_batch(&ids, request.signal, now);
        }
        keys_failed_before
    }

    /// Whether `failure` says that a sink which sends batches has exceeded its quota of requests.
    /// No event or key is to blame for that.
    pub(super) fn is_over_quota(&self, failure: &Failure) -> bool {
        self.slots.as_ref().is_some_and(|slots| slots.is_over_quota(failure))
    }

    /// Passes one outcome to the circuit breakers, and adds it to `request`. Returns whether it
    /// repeats a failure of its key.
    fn record_outcome<'a>(
        &mut self,
        id: DeliveryId,
        outcome: &'a Outcome,
        request: &mut RequestSummary<'a>,
        now: Instant,
    ) -> bool {
        let (Outcome::Returned(failure) | Outcome::Rejected(failure)) = outcome else {
            request.signal = LoadSignal::Answered;
            return false;
        };
        let mut key_failed_before = false;
        let signal = match self.order.get(id).map(|delivery| &delivery.event.event) {
            // The sink has exceeded a quota that all its destinations share, so the destination of
            // this event is not to blame.
            Some(_) if is_sink_throttled(failure) => {
                if !request.has_counted_failure {
                    request.has_counted_failure = true;
                    self.breakers.on_sink_failure(failure, now);
                }
                LoadSignal::Overloaded(failure)
            }
            // Any other failure of the whole sink, such as a lost connection, says nothing about
            // the key or the load.
            Some(event) if failure.scope() == FailureScope::Sink => {
                self.breakers.on_unavailable(&event.destination.name(), failure, now);
                LoadSignal::Inconclusive
            }
            // The breakers count each failing key once, and at most one key per request. If a batch
            // with the keys A and B fails, A counts now. B's count is deferred until B fails in a
            // request of its own.
            Some(event) if failure.is_unavailability() => {
                if !self.is_over_quota(failure) {
                    key_failed_before = self.breakers.record_failed_key(event);
                }
                let is_counted = if key_failed_before {
                    request.event_count == 1 && self.breakers.take_deferred_count(event)
                } else {
                    !request.has_counted_failure
                };
                if is_counted {
                    request.has_counted_failure = true;
                } else if !key_failed_before {
                    self.breakers.defer_count(event);
                }
                self.breakers.on_failure(event, failure, is_counted, now);

                // `Throttled` and `TimedOut` indicate overload. `Unavailable` does so only once the
                // breaker of the destination or the sink has opened. Partitions' breakers are
                // ignored, because only sinks with request slots use the signal, and they have no
                // such breakers.
                let lane = None;
                let is_overload = failure.kind() != FailureKind::Unavailable
                    || self.breakers.why_open(event, lane).is_some();
                match (is_overload, key_failed_before) {
                    (true, false) => LoadSignal::Overloaded(failure),
                    (true, true) => LoadSignal::RepeatedFailure(failure),
                    (false, _) => LoadSignal::Inconclusive,
                }
            }
            // A rejection shows that the destination answers, unless the event is invalid. The sink
            // may have rejected such an event itself, without sending it.
            Some(event) if !failure.is_caused_by_event() => {
                self.breakers.on_response(event);
                LoadSignal::Answered
            }
            _ => LoadSignal::Inconclusive,
        };
        request.signal = request.signal.combine(signal);
        key_failed_before
    }
}
