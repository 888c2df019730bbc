//! Parked events, as the relay and its store exchange them.

mod rerouting;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::rerouting::{Assignment, Rerouter};
use crate::outbox::{OutboxEvent, Place, Shape, Transaction};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::routing::{DeadLetterCause, UNMATCHED};

/// Why an event was not delivered, and since when that has been so.
#[derive(Clone, Debug)]
pub struct Refusal {
    pub failure: Failure,
    /// How often it was tried.
    pub attempts: u32,
    pub first_at: Timestamp,
    pub last_at: Timestamp,
    /// Set if the event waits as a dead letter. The other fields are then about the letter's destination.
    pub letter: Option<Box<PendingLetter>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingLetter {
    #[serde(flatten)]
    pub cause: DeadLetterCause,
    /// As of the rejection.
    pub destination: String,
}

impl Refusal {
    pub fn letter(&self) -> Option<&DeadLetterCause> {
        self.letter.as_ref().map(|it| &it.cause)
    }
}

/// What becomes of an event in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fate {
    /// It is sent once it can be, and the later events of its ordering key wait behind it.
    Parked,
    /// A copy: `refused: halt` keeps the event itself, and so the position, until an operator decides.
    Halted,
    /// Its key has gone on without it; it is sent only if somebody asks for that.
    Dead,
    /// An operator gave it up.
    Skipped,
}

impl Fate {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Parked => "parked",
            Self::Halted => "halted",
            Self::Dead => "dead",
            Self::Skipped => "skipped",
        }
    }
}

/// One event as it is kept.
#[derive(Clone, Debug)]
pub struct ParkedEvent {
    pub place: Place,
    pub transaction: Transaction,
    pub event: OutboxEvent,
    /// The event's id as text.
    pub id: String,
    /// The sink's name; `None` for an event without a route.
    pub sink: Option<String>,
    /// The topic, or the exchange with the routing key; empty if unknown.
    pub destination: String,
    /// The parts of its ordering key as text; `None` for an event without one. No parts at all stand for every event
    /// of its table (a logical message that cannot be read: its key may be any).
    pub key: Option<Vec<Option<Bytes>>>,
    /// `None` for an event that only waits behind an earlier one of its key.
    pub refusal: Option<Refusal>,
    pub fate: Fate,
}

impl ParkedEvent {
    pub fn letter(&self) -> Option<&DeadLetterCause> {
        self.refusal.as_ref()?.letter()
    }
}

/// The parked events of one ordering key in one sink; an event without a key is one by itself.
#[derive(Clone, Debug)]
pub struct ParkedUnit {
    /// `None` for events without a route.
    pub sink: Option<String>,
    pub schema: String,
    pub table: String,
    pub key: Option<Vec<Option<Bytes>>>,
    /// The place, refusal, destination and id of its first event.
    pub first: Place,
    pub refusal: Option<Refusal>,
    pub destination: String,
    pub id: String,
    pub events: u64,
}

/// The next events of a unit.
#[derive(Clone, Debug)]
pub struct ParkedPage {
    /// Where the unit began when it was asked for.
    pub first: Place,
    /// In order; none if somebody has removed them.
    pub events: Vec<ParkedEvent>,
    /// Where the unit goes on after them.
    pub next: Option<Place>,
}

/// What counts towards the limits of the table: what is parked, and what is dead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct ParkedTotals {
    pub events: u64,
    pub bytes: u64,
}

/// Which events are meant. Whatever is given must hold; without anything it is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ParkedFilter {
    pub ids: Vec<String>,
    /// The aggregate id, or all parts of the ordering key joined with `/`.
    pub key: Option<String>,
    /// A sink, topic, exchange or routing key.
    pub to: Option<String>,
    /// The code of the event's own refusal, in any case; those that only wait behind it have none.
    pub cause: Option<String>,
    /// A table, with or without its schema, or a logical message prefix. Older relays reject the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    pub all: bool,
    /// The events in memory that `ids` and `table` select. The core adds them, so that the store can detect an ambiguous ID.
    #[serde(skip)]
    pub held: Vec<EventName>,
}

impl ParkedFilter {
    /// Whether `ids` and `table` select this event.
    pub fn names(&self, id: &str, shape: &Shape) -> bool {
        self.ids.iter().any(|it| it == id) && self.includes_table(&shape.schema, &shape.table)
    }

    pub fn includes_table(&self, schema: &str, table: &str) -> bool {
        self.table.as_ref().is_none_or(|it| it == table || *it == qualified_name(schema, table))
    }
}

/// Identifies an event for an operator: IDs are unique only within a table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct EventName {
    pub id: String,
    /// See [`qualified_name`].
    pub table: String,
}

/// `schema.table`, or the prefix of a logical message, which has no schema.
pub fn qualified_name(schema: &str, table: &str) -> String {
    if schema.is_empty() { table.to_owned() } else { format!("{schema}.{table}") }
}

/// Skipping is suggested only if the event itself is the problem.
pub fn may_skip(failure: &Failure) -> bool {
    failure.is_of_event() || failure.peer_code() == Some(UNMATCHED)
}
