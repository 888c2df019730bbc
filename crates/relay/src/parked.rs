//! Defines the types in which the core, the backends' stores and the `parked` commands exchange
//! parked events.
//!
//! The parked events of one ordering key and sink form a *queue*, which is retried in order.
//!
//! An event is a table's row or a *logical message*, which `pg_logical_emit_message` writes. A
//! message has an empty schema name, and its prefix serves as the table name.
//!
//! The submodule `rerouting` recomputes the sink, destination and key of parked events under the
//! current configuration.

mod rerouting;

use std::collections::BTreeSet;

use bytes::Bytes;
use pgoutbox_outbox::{OutboxEvent, Place, Shape, Transaction};
use pgoutbox_primitives::advice::PARKED_RETRY;
use pgoutbox_primitives::failure::{Failure, FailureScope};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{DeadLetterCause, UNMATCHED_CODE};
use serde::{Deserialize, Serialize};

pub use self::rerouting::{Assignment, Rerouter};

/// The history of an event's failed deliveries.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// The latest failure.
    pub failure: Failure,
    /// The number of failed attempts, whatever their cause.
    pub attempts: u32,
    /// How many of the attempts count towards `parking.max_attempts`, because the event itself was
    /// at fault. None count without that setting, or for a dead letter.
    pub own_rejections: u32,
    pub first_failed_at: Timestamp,
    pub last_failed_at: Timestamp,
    /// This is set if the event's route has made it a dead letter, which must still be sent to the
    /// route's dead-letter destination. The other fields then describe the failures of that
    /// destination, and `letter` has the original failure.
    pub letter: Option<Box<PendingDeadLetter>>,
}

/// A dead letter that has yet to reach its dead-letter destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingDeadLetter {
    /// Why the original event was set aside.
    #[serde(flatten)]
    pub cause: DeadLetterCause,
    /// The name of the dead-letter destination, as it was configured when the event was rejected.
    pub destination: String,
}

impl Refusal {
    /// Returns why the event became a dead letter, or `None` unless it is waiting for its
    /// dead-letter destination.
    pub fn dead_letter_cause(&self) -> Option<&DeadLetterCause> {
        self.letter.as_ref().map(|it| &it.cause)
    }
}

/// The state of an event in the parking table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ParkedState {
    /// The event is retried until it is delivered, and the later events of its ordering key wait
    /// behind it.
    Parked,
    /// The event is halted, and stays in memory. The stored row is only a copy for the operator's
    /// commands.
    Halted,
    /// The event is a dead letter, and its key has continued. It is sent only at an operator's
    /// request.
    Dead,
    /// An operator has chosen not to send the event. If the operator has also *erased* it, the
    /// store has only what identifies the event, and the skip cannot be undone.
    Skipped,
}

impl ParkedState {
    pub const ALL: [Self; 4] = [Self::Parked, Self::Halted, Self::Dead, Self::Skipped];

    /// Whether the event's key has continued without it. Only a retry that names such an event
    /// sends it.
    pub const fn is_set_aside(self) -> bool {
        matches!(self, Self::Dead | Self::Skipped)
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Parked => "parked",
            Self::Halted => "halted",
            Self::Dead => "dead",
            Self::Skipped => "skipped",
        }
    }
}

/// One event in the parking table.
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
    /// The parts of the ordering key as text, each `None` if it is NULL. The field is `None` for
    /// an event without a key.
    ///
    /// An empty list means that the key is unknown, as in a logical message that cannot be parsed.
    /// Such an event could belong to any key, so it is treated as belonging to every key of
    /// its table.
    pub key: Option<Vec<Option<Bytes>>>,
    /// This is `None` for an event that has not failed, and only waits behind an earlier one of
    /// its key.
    pub refusal: Option<Refusal>,
    pub state: ParkedState,
    /// Whether the store has found, while loading the event, that it cannot supply an oversized
    /// value under any size limit.
    pub is_value_missing: bool,
}

impl ParkedEvent {
    /// Returns why the event became a dead letter, or `None` unless it is waiting for its
    /// dead-letter destination.
    pub fn dead_letter_cause(&self) -> Option<&DeadLetterCause> {
        self.refusal.as_ref()?.dead_letter_cause()
    }
}

/// A summary of one queue. An event without an ordering key is a queue of its own.
#[derive(Clone, Debug)]
pub struct ParkedQueueSummary {
    /// The sink's name, or `None` for events without a route.
    pub sink: Option<String>,
    pub schema: String,
    pub table: String,
    /// The ordering key, in the form of [`ParkedEvent::key`].
    pub key: Option<Vec<Option<Bytes>>>,
    /// The place of the queue's first event. `refusal`, `destination` and `id` also describe that
    /// event.
    pub first: Place,
    pub refusal: Option<Refusal>,
    pub destination: String,
    pub id: String,
    /// The number of events in the queue.
    pub events: u64,
}

/// The oldest events of a queue, loaded for a retry.
#[derive(Clone, Debug)]
pub struct ParkedPage {
    /// The place of the queue's first event when the page was requested, which identifies the
    /// queue.
    pub first: Place,
    /// The events in order. The list is empty if they have been removed from the store meanwhile.
    pub events: Vec<ParkedEvent>,
    /// The place of the first event after this page, or `None` if the queue has no more.
    pub next: Option<Place>,
}

/// The number and size of the parked and dead events, which count towards the limits of the parking
/// table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct ParkedTotals {
    pub events: u64,
    pub bytes: u64,
}

/// Selects the events that an operator's command applies to. An event must meet every condition
/// that is set. A filter without conditions selects nothing, unless `all` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ParkedFilter {
    pub ids: Vec<String>,
    /// The aggregate id, or all parts of the ordering key joined with `/`.
    pub key: Option<String>,
    /// A sink, topic, exchange or routing key.
    pub to: Option<String>,
    /// The error code of the event's own failure, compared case-insensitively. Events that only
    /// wait have no code.
    pub cause: Option<String>,
    /// A table, with or without its schema, or a logical message prefix.
    pub table: Option<String>,
    pub all: bool,
    /// Whether a retry may undo the skip of the events that `ids` names. This field is not a
    /// condition. Version 0.9.0 rejects it as unknown, so it is serialized only if it is set.
    #[serde(rename = "skipped", skip_serializing_if = "std::ops::Not::not")]
    pub revives_skipped: bool,
    /// The events in the relay's memory that `ids` and `table` select. This field is not a
    /// condition. The store refuses a command whose ID is ambiguous because it matches events
    /// of several tables. It cannot see the events in memory, so the core lists them here.
    #[serde(skip)]
    pub held: Vec<EventName>,
}

impl ParkedFilter {
    /// Returns the states of the events to which a retry with this filter applies. A dead event
    /// must be named by its ID, and a skipped one also needs `revives_skipped`.
    pub fn retried_states(&self) -> &'static [ParkedState] {
        use ParkedState::{Dead, Halted, Parked};
        if self.ids.is_empty() {
            &[Parked, Halted]
        } else if self.revives_skipped {
            &ParkedState::ALL
        } else {
            &[Parked, Halted, Dead]
        }
    }

    /// Fails if a retry with this filter names an ID that has only skipped events, and may not or
    /// cannot undo the skip. `selected` has the stored events that the filter selects.
    ///
    /// The operator has then probably not seen the skip, for example on a page that is out of date.
    pub fn refuse_retry_of_skipped<'a>(
        &self,
        selected: impl IntoIterator<Item = SelectedEvent<'a>>,
    ) -> Result<(), Failure> {
        if self.ids.is_empty() {
            return Ok(());
        }
        let mut erased_ids = BTreeSet::new();
        let mut skipped_ids = BTreeSet::new();
        let mut retried_ids = BTreeSet::new();
        for SelectedEvent { id, state, is_erased } in selected {
            if is_erased {
                erased_ids.insert(id);
            } else if state == ParkedState::Skipped && !self.revives_skipped {
                skipped_ids.insert(id);
            } else {
                retried_ids.insert(id);
            }
        }
        let is_only_erased = |id: &&str| !retried_ids.contains(id) && !skipped_ids.contains(id);
        if let Some(id) = erased_ids.into_iter().find(is_only_erased) {
            return Err(Failure::definite(format!(
                "event `{id}` has been erased, and can never be delivered"
            ))
            .fix("if consumers need it, let the application write a new event"));
        }
        let Some(&id) = skipped_ids.difference(&retried_ids).next() else { return Ok(()) };

        let mut arguments = Vec::new();
        for (option, value) in [("--table", &self.table), ("--key", &self.key)] {
            if let Some(value) = value {
                arguments.extend([option, value.as_str()]);
            }
        }
        arguments.extend(["--id", id, "--skipped"]);
        Err(Failure::definite(format!("event `{id}` has already been skipped")).fix(format!(
            "to deliver it anyway, out of order: `{}`",
            PARKED_RETRY.with_args(arguments)
        )))
    }

    /// Whether `ids` and `table` select this event.
    pub fn selects_by_id(&self, id: &str, shape: &Shape) -> bool {
        self.ids.iter().any(|it| it == id) && self.includes_table(&shape.schema, &shape.table)
    }

    /// Whether the `table` condition is unset or names this table.
    pub fn includes_table(&self, schema: &str, table: &str) -> bool {
        self.table.as_ref().is_none_or(|it| it == table || *it == qualified_name(schema, table))
    }
}

/// A stored event that a filter selects, with what decides whether a retry applies to it.
#[derive(Clone, Copy, Debug)]
pub struct SelectedEvent<'a> {
    pub id: &'a str,
    pub state: ParkedState,
    pub is_erased: bool,
}

/// Identifies an event for an operator: IDs are unique only within a table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct EventName {
    pub id: String,
    /// The table's name, in the form of [`qualified_name`].
    pub table: String,
}

/// Returns `schema.table`, or only `table` if `schema` is empty, as it is for a logical message.
pub fn qualified_name(schema: &str, table: &str) -> String {
    if schema.is_empty() { table.to_owned() } else { format!("{schema}.{table}") }
}

/// Whether the advice that is printed with this failure may suggest skipping the event. It may only
/// if the event itself is at fault, or no route matches it.
pub fn may_skip(failure: &Failure) -> bool {
    failure.is_caused_by_event() || failure.error_code() == Some(UNMATCHED_CODE)
}

/// Returns the error code by which events with this failure are grouped for retries and in the
/// status. A failure without a code gets a generic one.
pub fn grouping_code(failure: &Failure) -> String {
    failure.error_code().unwrap_or("refused").to_owned()
}

/// Whether `failure` would keep an event waiting even if its sink were reachable.
pub fn outlasts_outage(failure: &Failure) -> bool {
    !failure.is_unavailability() && failure.scope() != FailureScope::Sink
}
