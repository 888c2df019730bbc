//! Describes parked events for commands such as `pgoutbox parked list` and `parked show`. Each
//! backend reads these records from its store, and the commands print them as text or JSON.

use pgoutbox_outbox::Place;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::parked::{ParkedState, SelectedEvent, may_skip};
use serde::{Deserialize, Serialize};

/// What to do about an undeliverable event of a relay that has no `slot`, and so cannot skip it.
pub const NO_SLOT_FIX: &str = "correct the cause of the failure, or restart the relay: without a slot, that \
     discards every event that it has not delivered";

/// The summary of one stored event, without its column values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedEventSummary {
    pub id: String,
    /// Whether the event awaits a retry, is halted, is a dead letter, or was skipped.
    #[serde(rename = "fate")]
    pub state: ParkedState,
    /// The sink's name, or `None` if the event has no route.
    pub sink: Option<String>,
    pub destination: String,
    /// The values that form the ordering key, joined with `/`. It is `None` for an event without a
    /// key, and under the table-wide key.
    pub key: Option<String>,
    /// Whether the event holds back its whole table.
    pub has_table_wide_key: bool,
    pub event_type: Option<String>,
    /// The database schema of `table`.
    pub schema: String,
    pub table: String,
    pub commit_lsn: Lsn,
    /// The event's index within its transaction.
    pub ordinal: u32,
    pub committed_at: Timestamp,
    /// The error code of the event's failure, if one is recorded.
    pub code: Option<String>,
    /// The message of that failure.
    pub reason: Option<String>,
    pub fix: Option<String>,
    /// How often the relay has tried to deliver the event.
    pub attempts: u32,
    pub first_tried_at: Option<Timestamp>,
    pub last_tried_at: Option<Timestamp>,
    pub parked_at: Timestamp,
    pub skipped_at: Option<Timestamp>,
    /// The name of the operator who skipped the event.
    pub skipped_by: Option<String>,
    pub skip_reason: Option<String>,
    /// Whether the skipped event's values were erased.
    #[serde(rename = "erased")]
    pub is_erased: bool,
    /// The size of the event's row, including the values that were too large to store.
    pub bytes: u64,
    /// Whether the failure has the class [`FailureClass::Poison`].
    #[serde(skip_serializing)]
    pub is_poison: bool,
}

impl ParkedEventSummary {
    /// Returns whether to suggest skipping the event. That helps only if the event itself is the
    /// problem, rather than its destination or an earlier event.
    pub fn may_be_skipped(&self) -> bool {
        // `may_skip` judges a `Failure` by its class and code, so one is rebuilt here with an empty
        // message. The summary records only whether the class was `Poison`, and `Fixable`
        // substitutes for any other class.
        let class = if self.is_poison { FailureClass::Poison } else { FailureClass::Fixable };
        let mut failure = Failure::new(class, "");
        if let Some(code) = &self.code {
            failure = failure.code(code);
        }
        may_skip(&failure)
    }

    /// Whether the event waits alone, because it has no ordering key.
    pub const fn is_keyless(&self) -> bool {
        self.key.is_none() && !self.has_table_wide_key
    }

    pub fn as_selected(&self) -> SelectedEvent<'_> {
        SelectedEvent { id: &self.id, state: self.state, is_erased: self.is_erased }
    }

    /// Returns the event's place, which also serves as the cursor for listing the events after it.
    pub fn place(&self) -> Place {
        Place { commit_lsn: self.commit_lsn, ordinal: self.ordinal }
    }
}

/// One stored event with its column values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedRow {
    #[serde(flatten)]
    pub summary: ParkedEventSummary,
    pub columns: Vec<ParkedColumn>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedColumn {
    pub name: String,
    /// The value as text. It is `None` for a NULL, and for a value that was too large to show.
    pub value: Option<String>,
    /// The original length of the value, if it was too large to show.
    pub omitted_bytes: Option<u64>,
}

/// Selects the events of a listing. An event must meet every condition that is set.
#[derive(Debug)]
pub struct EventSelection {
    /// Selects the events of the [`ListedQueue`] that has this `hash`.
    pub queue: Option<i64>,
    /// An aggregate ID, or the parts of an ordering key joined with `/`.
    pub key: Option<String>,
    /// The place of the previous page's last event.
    pub after: Option<Place>,
}

/// One event in a listing of the HTTP endpoint.
#[derive(Debug, Deserialize)]
pub struct ListedEvent {
    #[serde(flatten)]
    pub summary: ParkedEventSummary,
    /// This is `None` if the event has no aggregate ID, or if the backend stores only the ordering
    /// key.
    pub aggregate_id: Option<String>,
}

/// A *queue*: the waiting events of one sink, table and ordering key.
#[derive(Debug, Deserialize)]
pub struct ListedQueue {
    /// Identifies the queue, and orders the pages of a listing.
    pub hash: i64,
    pub events: u64,
    /// The oldest event, which the others wait for.
    pub first: ListedEvent,
}
