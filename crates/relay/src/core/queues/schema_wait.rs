//! Finds and releases the keys in a schema wait, on behalf of parking.
//!
//! A refresh of the schemas is usually quick, so the key's events stay in memory instead of being
//! parked.

use std::time::Duration;

use tokio::time::Instant;

use super::{Cause, HeldEvent, HeldEvents, QueueId, Queues, RetryId};

/// A group whose failure has this error code is in a schema wait.
pub const SCHEMA_REFRESH: &str = "schema_refresh";

/// Events that have waited this long are parked like any others. That can happen if hundreds of the
/// registry's subjects need a refresh.
const MAX_WAIT_IN_MEMORY: Duration = Duration::from_secs(30);

impl Cause {
    pub(super) fn is_schema_wait(&self) -> bool {
        self.failure.error_code() == Some(SCHEMA_REFRESH)
    }
}

impl Queues {
    /// Whether any key is in a schema wait with all its events in memory.
    pub fn has_schema_wait(&self) -> bool {
        !self.in_memory_schema_waits().is_empty()
    }

    /// Ends every schema wait. Keys with all their events in memory are unblocked, and those events
    /// are returned in commit order for a retry. Keys that also have parked events are
    /// scheduled for a retry without backoff.
    pub fn end_schema_waits(&mut self) -> Vec<(RetryId, HeldEvent)> {
        let ids = self.in_memory_schema_waits();
        let mut released = Vec::new();
        // The keys must leave their lists before the loop below unblocks them.
        self.remove_from_lists(&ids);
        for id in ids {
            let Some(group) = self.group_of(id) else { continue };
            released.extend(self.release_held(id, group));
        }
        // The keys that are left in these groups have events that are parked, or being written to
        // the store. Make them due for a retry.
        self.retry_groups(Cause::is_schema_wait);
        released.sort_by_key(|(_, event)| event.number);
        released
    }

    /// Whether this key's `held` events are exempt from parking, because it is in a recent schema
    /// wait and has nothing stored.
    pub(super) fn stays_in_memory_for_schema_refresh(
        &self,
        id: QueueId,
        held: &HeldEvents,
        now: Instant,
    ) -> bool {
        let Some(key) = self.keys.get(&id) else { return false };
        key.stored_count == 0
            && self.groups.cause(key.group).is_some_and(Cause::is_schema_wait)
            && held
                .events
                .front()
                .is_some_and(|first| now < first.waiting_since + MAX_WAIT_IN_MEMORY)
    }

    /// The keys in a schema wait that have no events stored or being written.
    fn in_memory_schema_waits(&self) -> Vec<QueueId> {
        let groups = self.groups.all.values().filter(|group| group.cause.is_schema_wait());
        let is_in_memory = |id: &QueueId| {
            self.keys.get(id).is_some_and(|key| key.stored_count == 0)
                && self.held.get(id).is_some_and(|held| held.writing_count == 0)
        };
        groups.flat_map(|group| group.waiting.iter().copied()).filter(is_in_memory).collect()
    }
}
