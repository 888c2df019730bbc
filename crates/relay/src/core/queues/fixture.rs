//! Builds [`Queues`] with one blocked key, and events to put into them, for the unit tests of
//! parking and its status.

use std::sync::Arc;

use pgoutbox_outbox::{OutboxEvent, Place, RoleSource, Shape, Transaction, Tuple};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::window::WindowReservation;
use pgoutbox_routing::SinkIndex;
use tokio::time::Instant;

use super::{Cause, GroupId, HeldEvent, LoadCapacity, QueueId, Queues, StoredQueue};
use crate::parked::{ParkedState, ParkedTotals};

/// Queues in which a single key has parked events.
pub struct ParkedKey {
    pub queues: Queues,
    pub queue: QueueId,
    pub group: GroupId,
}

impl ParkedKey {
    /// Builds a key with three parked events, whose destination still fails with `failure`.
    pub fn failing(failure: Failure, now: Instant) -> Self {
        let sink = Some(SinkIndex(0));
        let cause = Cause {
            sink,
            destination: "orders".to_owned(),
            failure,
            event_id: "1".to_owned(),
            since: Timestamp::from_micros(0),
            // `failure` is the destination's. The age counts only from an event's own first
            // failure, and this event was parked without being attempted.
            age: None,
        };
        let first = Place { commit_lsn: Lsn::new(1), ordinal: 0 };
        let ordering_key = Some(1);
        let queue = QueueId::new(sink, ordering_key, first);

        // The limits are zero, which is enough because the tests park no further events.
        let store_limits = ParkedTotals::default();
        let mut queues = Queues::new(store_limits, LoadCapacity::default(), now);
        // Block the key as the start of a session does, when it finds parked events in the store.
        let stored = StoredQueue { id: queue, first, event_count: 3, cause, whole_table: None };
        // `reconcile` also drops the held events that an operator has skipped, of which there are
        // none.
        let is_skipped = |_: &HeldEvent| false;
        queues.reconcile(vec![stored], is_skipped, now);
        let group = queues.group_of(queue).expect("a key with parked events has a group");
        Self { queues, queue, group }
    }

    /// Builds a key whose destination was unreachable, and accepts events again.
    pub fn after_outage(now: Instant) -> Self {
        let mut key = Self::failing(Failure::transient("connection refused"), now);
        // One successful delivery makes the group count as recovered.
        key.queues.groups.get_mut(key.group).on_success();
        key
    }
}

/// Returns a row whose shape has no columns, for tests in which at most the size of `tuple`
/// matters.
pub fn placeholder_row(tuple: Tuple) -> OutboxEvent {
    let shape = Shape {
        schema: "public".to_owned(),
        table: "outbox".to_owned(),
        columns: Vec::new(),
        // None of the five roles has a column.
        roles: [const { RoleSource::Missing }; 5],
        created_at: None,
        receipt_time: None,
        declarations: Vec::new(),
        bindings: Default::default(),
    };
    OutboxEvent { shape: Arc::new(shape), tuple }
}

/// Returns an event that waits in memory and has not failed itself. `number` is both its sequence
/// number and its ID.
pub fn held_event(number: u64, now: Instant) -> HeldEvent {
    HeldEvent {
        number,
        place: Place { commit_lsn: Lsn::new(number), ordinal: 0 },
        event: placeholder_row(Tuple::from_values([])),
        transaction: Transaction::default(),
        id: number.to_string(),
        destination: "orders".to_owned(),
        rejection: None,
        state: ParkedState::Parked,
        has_omitted_value: false,
        waiting_since: now,
        reservation: WindowReservation::default(),
    }
}
