//! Records which events a test's writers committed, in which order, and which they rolled back.
//! The checker compares the broker's messages with this record.

use std::collections::{HashMap, HashSet};

use uuid::Uuid;

/// One committed row of the outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub id: Uuid,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub event_type: String,
    /// The payload as PostgreSQL prints it.
    pub payload: String,
    /// The event's sequence number within its aggregate. Committed events are numbered in commit
    /// order, without gaps.
    pub n: i64,
}

/// The committed and rolled-back events of one or more writers, by event ID.
#[derive(Clone, Debug, Default)]
pub struct History {
    committed: HashMap<Uuid, Event>,
    rolled_back: HashSet<Uuid>,
}

impl History {
    pub fn commit(&mut self, events: impl IntoIterator<Item = Event>) {
        self.committed.extend(events.into_iter().map(|event| (event.id, event)));
    }

    /// Records events as rolled back, with their transaction or to a savepoint.
    pub fn roll_back(&mut self, events: impl IntoIterator<Item = Event>) {
        self.rolled_back.extend(events.into_iter().map(|event| event.id));
    }

    pub fn merge(&mut self, other: Self) {
        self.committed.extend(other.committed);
        self.rolled_back.extend(other.rolled_back);
    }

    /// Returns a copy whose committed events are limited to one aggregate type, for tests that
    /// route each type differently.
    pub fn of_type(&self, aggregate_type: &str) -> Self {
        let is_of_type = |event: &&Event| event.aggregate_type == aggregate_type;
        let mut part = Self { rolled_back: self.rolled_back.clone(), ..Self::default() };
        part.commit(self.committed().filter(is_of_type).cloned());
        part
    }

    /// Returns the committed events in arbitrary order.
    pub fn committed(&self) -> impl Iterator<Item = &Event> {
        self.committed.values()
    }

    /// Returns the number of committed events.
    pub fn len(&self) -> usize {
        self.committed.len()
    }

    /// Returns the event with this ID if it was committed.
    pub fn get(&self, id: &Uuid) -> Option<&Event> {
        self.committed.get(id)
    }

    pub fn was_rolled_back(&self, id: &Uuid) -> bool {
        self.rolled_back.contains(id)
    }

    pub fn rolled_back_count(&self) -> usize {
        self.rolled_back.len()
    }
}
