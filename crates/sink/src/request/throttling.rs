//! Remembers each event's `Retry-After`, so that the request driver does not send the event again
//! too early.
//!
//! The relay also honors `Retry-After`, by pausing the whole destination. But it does so only when
//! an ordering key first fails, and not when the retries of that key fail again. This module
//! enforces the delay for those retries too.

use std::collections::HashMap;

use parking_lot::Mutex;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::Reply;

/// How many events are remembered. At this limit all are forgotten, which at worst lets them be
/// retried early.
const MAX_EVENTS: usize = 4096;

/// Maps an event's deduplication ID to its last failure, and to the time at which it may be sent
/// again.
#[derive(Default)]
pub(super) struct ThrottledEvents(Mutex<HashMap<String, (Failure, Instant)>>);

impl ThrottledEvents {
    /// Repeats the event's last failure, with the remaining delay. Returns `None` if the event may
    /// be sent now.
    pub(super) fn reply_if_throttled(&self, id: &str) -> Option<Reply> {
        let events = self.0.lock();
        let (failure, until) = events.get(id)?;
        if Instant::now() >= *until {
            return None;
        }
        let remaining = *until - Instant::now();
        Some(Reply::Failed(failure.clone().with_retry_after(remaining)))
    }

    /// Throttles the event if `reply` has a `Retry-After`. Returns `reply` unchanged.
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
    async fn retry_after_delays_only_its_own_event() {
        let events = ThrottledEvents::default();
        let pause = Duration::from_secs(20);
        events.record("a", Reply::Failed(Failure::transient("busy").with_retry_after(pause)));
        assert!(
            events.reply_if_throttled("a").is_some() && events.reply_if_throttled("b").is_none()
        );
        tokio::time::advance(pause).await;
        assert!(events.reply_if_throttled("a").is_none());
    }
}
