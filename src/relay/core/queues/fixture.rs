//! Builds queues for unit tests.

use tokio::time::Instant;

use super::{Cause, GroupId, LoadCapacity, QueueId, Queues, StoredQueue};
use crate::outbox::Place;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::relay::parked::ParkedTotals;
use crate::routing::SinkIndex;

/// Queues in which a single key has parked events.
pub struct ParkedKey {
    pub queues: Queues,
    pub queue: QueueId,
    pub group: GroupId,
}

impl ParkedKey {
    /// The key's destination still fails in this way.
    pub fn failing(failure: Failure, now: Instant) -> Self {
        let sink = Some(SinkIndex(0));
        let cause = Cause {
            sink,
            destination: "orders".to_owned(),
            failure,
            event: "1".to_owned(),
            since: Timestamp::from_micros(0),
            age: None,
        };
        let first = Place { commit_lsn: Lsn::new(1), ordinal: 0 };
        let queue = QueueId::new(sink, Some(1), first);

        let mut queues = Queues::new(ParkedTotals::default(), LoadCapacity::default(), now);
        queues.reconcile(vec![StoredQueue { id: queue, first, events: 3, cause }], |_| false, now);
        let group = queues.group_of(queue).expect("a key with parked events has a group");
        Self { queues, queue, group }
    }

    /// The key's destination was unreachable, and accepts events again.
    pub fn after_outage(now: Instant) -> Self {
        let mut key = Self::failing(Failure::transient("connection refused"), now);
        key.queues.groups.get_mut(key.group).on_success();
        key
    }
}
