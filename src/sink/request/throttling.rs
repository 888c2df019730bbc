//! Honors each event's own `Retry-After`, also across parking. The relay pauses a destination only for a key's first failure.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Reply;
use crate::primitives::failure::Failure;

const MAX_EVENTS: usize = 4096;

/// By deduplication ID, with the end of each event's pause.
#[derive(Default)]
pub(super) struct ThrottledEvents(Mutex<HashMap<String, (Failure, Instant)>>);

impl ThrottledEvents {
    /// The reply for an event that must not be sent yet.
    pub(super) fn pending(&self, id: &str) -> Option<Reply> {
        let events = self.0.lock();
        let (failure, until) = events.get(id)?;
        (Instant::now() < *until)
            .then(|| Reply::Failed(failure.clone().with_retry_after(*until - Instant::now())))
    }

    pub(super) fn record(&self, id: &str, reply: Reply) -> Reply {
        let Reply::Failed(failure) = &reply else { return reply };
        let Some(pause) = failure.retry_after() else { return reply };
        let mut events = self.0.lock();
        if events.len() >= MAX_EVENTS {
            events.clear();
        }
        events.insert(id.to_owned(), (failure.clone(), Instant::now() + pause));
        reply
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_applies_only_to_its_event() {
        let events = ThrottledEvents::default();
        let pause = Duration::from_secs(20);
        events.record("a", Reply::Failed(Failure::transient("busy").with_retry_after(pause)));
        assert!(events.pending("a").is_some() && events.pending("b").is_none());
        tokio::time::advance(pause).await;
        assert!(events.pending("a").is_none());
    }
}
