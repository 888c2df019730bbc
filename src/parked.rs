//! Events that could not be delivered, kept in `pgoutbox.parked` until they can be.
//!
//! What is kept is the row, not the message: a route that was corrected helps it. Only the relay that holds the
//! slot writes here, except for `pgoutbox parked`, which asks it to.

mod place;
mod text;
mod stored;
mod holder;
mod own_row;
mod write;
mod read;
mod operator;

pub use holder::{OTHER_HOLDER, ParkingHolder};
pub use operator::{ParkedColumn, ParkedFilter, ParkedLine, ParkedRow, find, revive, show, skip};
pub use own_row::{needed_rows, parked_ids};
pub use read::{ParkedPage, ParkedTotals, ParkedUnit, kept, kept_since, load, totals, units};
pub use write::{ParkedWrite, bury, park, refuse, remove};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::lsn::Lsn;
use crate::outbox::{OutboxEvent, Transaction};
use crate::timestamp::Timestamp;

/// Where an event stands in the WAL: always the same, however often it is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    pub commit_lsn: Lsn,
    /// Counts the events of its transaction, from 0.
    pub ordinal: u32,
}

/// Why an event was not delivered, and since when that has been so.
#[derive(Clone, Debug)]
pub struct Refusal {
    pub failure: Failure,
    /// How often it was tried.
    pub attempts: u32,
    pub first_at: Timestamp,
    pub last_at: Timestamp,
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
    const fn name(self) -> &'static str {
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
