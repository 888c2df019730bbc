//! Estimates when the [scheduler](super::schedule) will next retry a blocked key, for the HTTP
//! endpoint. It changes nothing.
//!
//! The estimate is the end of the backoff that applies to the key. The retry can be later, because
//! retries are rate-limited, and because one key probes a failing destination for its whole group.

use std::time::Duration;

use pgoutbox_outbox::Place;
use pgoutbox_primitives::clock::Now;
use tokio::time::Instant;

use super::{BlockedKey, KeyState, Queues};
use crate::control::RetryTimes;

/// The unit in which a key stores the end of its backoff.
const BACKOFF_TICK: Duration = Duration::from_millis(100);

impl Queues {
    /// Returns the time of the next retry for each event at the sorted `places` that is the first
    /// of its key. Deferred keys are left out.
    pub fn retry_times(&self, places: &[Place], now: Now) -> RetryTimes {
        let mut times = RetryTimes::new();
        for (id, key) in &self.keys {
            if let Some(first) = self.first_place(*id)
                && places.binary_search(&first).is_ok()
                && !self.deferred.contains(id)
            {
                let retry_at = now + self.time_until_retry(key, now.instant);
                times.insert(first, retry_at.wall);
            }
        }
        times
    }

    fn time_until_retry(&self, key: &BlockedKey, now: Instant) -> Duration {
        let Some(group) = self.groups.all.get(&key.group) else { return Duration::ZERO };
        if key.state != KeyState::Waiting || group.has_recovered() {
            Duration::ZERO
        } else if group.retries_each_key() {
            BACKOFF_TICK * key.backoff.due.saturating_sub(self.ticks(now))
        } else {
            group.retry_at.saturating_duration_since(now)
        }
    }
}
