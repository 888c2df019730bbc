//! Tracks which sinks an operator has paused. Their keys are not retried, and their held events are
//! parked without the usual delay.
//!
//! A key that was blocked before the pause keeps its cause.

use pgoutbox_routing::SinkIndex;

use super::retries::RetryKind;
use super::{Cause, Queues};
use crate::pause::PAUSED_CODE;

impl Cause {
    /// Whether this cause is a current or past pause of the sink, and not a failure.
    pub fn is_pause(&self) -> bool {
        self.failure.error_code() == Some(PAUSED_CODE)
    }
}

impl Queues {
    /// Replaces the list of paused sinks. A group whose pause is over counts as recovered, so that
    /// its keys wait for no backoff.
    pub fn set_paused_sinks(&mut self, paused_sinks: Vec<SinkIndex>) {
        for group in self.groups.all.values_mut() {
            let is_resumed = group.cause.sink.is_some_and(|sink| !paused_sinks.contains(&sink));
            if group.cause.is_pause() && is_resumed {
                group.on_success();
            }
        }
        self.paused_sinks = paused_sinks;
    }

    /// Whether this sink is paused. The result is false for `None`, which stands for the events
    /// without a route.
    pub(super) fn is_paused(&self, sink: Option<SinkIndex>) -> bool {
        sink.is_some_and(|sink| self.paused_sinks.contains(&sink))
    }

    /// Counts the held and stored events that wait for this sink.
    pub fn count_waiting_for(&self, sink: SinkIndex) -> u64 {
        let mut events = 0;
        for (id, key) in &self.keys {
            if id.sink == Some(sink) {
                events += u64::from(key.stored_count);
                events += self.held.get(id).map_or(0, |held| held.events.len() as u64);
            }
        }
        events
    }

    /// Whether all events that `refused: halt` keeps in memory belong to paused sinks.
    pub fn halts_only_paused_sinks(&self) -> bool {
        let mut held = self.held.iter().filter(|(_, held)| held.is_halted());
        let retries = self.retries.all.values();
        let mut retried =
            retries.filter(|retry| matches!(retry.kind, RetryKind::Held { is_halted: true }));
        held.all(|(id, _)| self.is_paused(id.sink))
            && retried.all(|retry| self.is_paused(retry.queue.sink))
    }
}
