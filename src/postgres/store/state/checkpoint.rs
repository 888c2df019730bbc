//! The small document that every write replaces.

use serde::{Deserialize, Serialize};

use crate::postgres::table::{PgSnapshot, Progress};
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;

/// No field may be named `tables` or `held`: format 1 binaries read these keys when they clean.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Checkpoint {
    pub version: u32,
    /// The relay's epoch at the last write. Any other value in the relay's row means that a format 1 binary has run since.
    pub epoch: Option<i64>,
    pub source: Source,
    /// Everything before it is settled. Polling counts pages here, which keeps it below the end of the WAL.
    pub position: Lsn,
    /// Holds for every table that is not pinned.
    pub progress: Progress,
    /// A time before which everything committed is in `progress`, as PostgreSQL prints it.
    pub at: Option<String>,
    pub round: Option<RoundCursor>,
    pub backfill: Option<BackfillCursor>,
    /// While the source is the tables: a slot of the relay's name is its own.
    pub owns_slot: bool,
    /// That slot must be dropped rather than used.
    pub discards_slot: bool,
    /// `recover` permits replacing the slot if the server cannot decode it before this position.
    pub replace_before: Lsn,
    /// A backfill may have read the rows of commits before this position.
    pub overlap_until: Lsn,
    /// When the slot was found to have been replaced.
    pub replaced_at: Option<Timestamp>,
    /// The relay replaced it, under `on_slot_lost: recover`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_invalidated: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    #[default]
    Slot,
    Tables,
}

/// A polling round in progress. It reads the tables in OID order.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct RoundCursor {
    pub to: PgSnapshot,
    pub oid: u32,
    /// The last value of the order column; `None` if the table is complete.
    pub after: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct BackfillCursor {
    pub oid: u32,
    pub phase: Phase,
    /// The last value of the phase's sort key.
    pub after: Option<i128>,
    /// The table's files. A rewrite moves rows, and so invalidates a physical cursor.
    pub files: String,
    /// The rows sent so far, only for reporting progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<u64>,
}

/// The parts of a backfill, in sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Rows without an order value that are older than the target's horizon, by physical location.
    Stable,
    /// The other rows without an order value, by version. An update moves a row here, even from behind the cursor.
    Recent,
    /// Rows by their order column.
    Ordered,
}
