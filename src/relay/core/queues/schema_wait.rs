//! The keys whose first event waits for a schema refresh.

use std::time::Duration;

use tokio::time::Instant;

use super::{Cause, HeldEvent, HeldEvents, QueueId, Queues, RetryId};

/// The error code of such an event.
pub const SCHEMA_REFRESH: &str = "schema_refresh";

/// After this long, as behind the refreshes of hundreds of subjects, the events are stored like others.
const MAX_IN_MEMORY: Duration = Duration::from_secs(30);

impl Cause {
    pub(super) fn is_schema_wait(&self) -> bool {
        self.failure.peer_code() == Some(SCHEMA_REFRESH)
    }
}

impl Queues {
    /// Whether such a key has all its events in memory.
    pub fn has_schema_wait(&self) -> bool {
        !self.schema_waits().is_empty()
    }

    /// Returns the events of the keys that have none in the store, in commit order. The other keys become due.
    pub fn end_schema_waits(&mut self) -> Vec<(RetryId, HeldEvent)> {
        let ids = self.schema_waits();
        let mut released = Vec::new();
        self.unlist(&ids);
        for id in ids {
            let Some(group) = self.group_of(id) else { continue };
            released.extend(self.release_held(id, group));
        }
        self.retry_groups(Cause::is_schema_wait);
        released.sort_by_key(|(_, event)| event.number);
        released
    }

    pub(super) fn stays_for_schemas(&self, id: QueueId, held: &HeldEvents, now: Instant) -> bool {
        let key = self.keys.get(&id).filter(|it| it.stored == 0);
        key.and_then(|it| self.groups.cause(it.group)).is_some_and(Cause::is_schema_wait)
            && held.events.front().is_some_and(|it| now < it.since + MAX_IN_MEMORY)
    }

    fn schema_waits(&self) -> Vec<QueueId> {
        let groups = self.groups.all.values().filter(|it| it.cause.is_schema_wait());
        let is_in_memory = |id: &QueueId| {
            self.keys.get(id).is_some_and(|it| it.stored == 0)
                && self.held.get(id).is_some_and(|it| it.writing == 0)
        };
        groups.flat_map(|it| it.waiting.iter().copied()).filter(is_in_memory).collect()
    }
}
