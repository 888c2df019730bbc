//! Parked events as commands show them.

use serde::{Deserialize, Serialize};

use crate::outbox::Place;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::relay::parked::{Fate, may_skip};

/// One event without its values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedLine {
    pub id: String,
    pub fate: Fate,
    pub sink: Option<String>,
    pub destination: String,
    /// The parts of the ordering key, joined with `/`.
    pub key: Option<String>,
    pub event_type: Option<String>,
    pub schema: String,
    pub table: String,
    pub commit_lsn: Lsn,
    pub ordinal: u32,
    pub committed_at: Timestamp,
    pub code: Option<String>,
    pub reason: Option<String>,
    pub fix: Option<String>,
    pub attempts: u32,
    pub first_tried_at: Option<Timestamp>,
    pub last_tried_at: Option<Timestamp>,
    pub parked_at: Timestamp,
    pub skipped_at: Option<Timestamp>,
    pub skipped_by: Option<String>,
    pub skip_reason: Option<String>,
    pub bytes: u64,
    /// Its failure has the class [`Class::Poison`].
    #[serde(skip_serializing)]
    pub is_poison: bool,
}

impl ParkedLine {
    /// Whether the event itself is the problem, rather than its destination or an earlier event.
    pub fn may_be_skipped(&self) -> bool {
        let class = if self.is_poison { Class::Poison } else { Class::Fixable };
        may_skip(&self.code.iter().fold(Failure::new(class, ""), Failure::code))
    }

    /// The cursor for the events after this one.
    pub fn place(&self) -> Place {
        Place { commit_lsn: self.commit_lsn, ordinal: self.ordinal }
    }
}

/// One event with its values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedRow {
    #[serde(flatten)]
    pub line: ParkedLine,
    pub columns: Vec<ParkedColumn>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedColumn {
    pub name: String,
    /// `None` for a NULL, and for a value that was too large to be kept.
    pub value: Option<String>,
    /// The length of such a value.
    pub omitted_bytes: Option<u64>,
}
