//! Defines the positions that a source reports with its batches, and that the relay confirms once
//! the events before them are settled.

use std::fmt;

use pgoutbox_primitives::lsn::Lsn;
use serde::{Deserialize, Serialize};

use super::Place;

/// A point in a source's stream. The relay only compares positions, and hands them back to the
/// source.
///
/// Positions are ordered by `offset` and then by `sequence`.
/// `Display` and JSON give only `offset`, in the notation of an LSN.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize,
)]
#[serde(from = "Lsn", into = "Lsn")]
pub struct Position {
    /// When streaming, this is the end LSN of a commit, or the end of the WAL that a keepalive
    /// reports.
    ///
    /// Polled and backfilled rows have no known commit. They get an LSN that precedes the next
    /// commit that the slot would stream, so that they sort before the streamed events that
    /// follow them.
    ///
    /// For Cassandra, which has no LSNs, this is a counter of the pages of rows that were read.
    offset: u64,
    /// Orders the polled or backfilled rows that share one `offset`, by counting the rows that
    /// were read. When streaming, it is 0, because each commit has its own `offset`.
    sequence: u64,
}

impl Position {
    pub const fn new(offset: u64, sequence: u64) -> Self {
        Self { offset, sequence }
    }

    /// Returns the position of the commit that the event at `place` belongs to. Once a source
    /// reports a later position, it has already handed that event to the relay.
    pub fn of_commit(place: Place) -> Self {
        place.commit_lsn.into()
    }

    /// Returns how far this is ahead of `earlier`, or 0 if it is not. The unit is the source's,
    /// which for the WAL is bytes.
    pub const fn distance_from(self, earlier: Self) -> u64 {
        self.offset.saturating_sub(earlier.offset)
    }

    pub fn lsn(self) -> Lsn {
        Lsn::new(self.offset)
    }

    /// Returns the place to assign to the next polled row. Such a row has no known commit, so
    /// `offset` stands in for the commit LSN, and `sequence` for the index within the
    /// transaction.
    pub fn next_row_place(self) -> Place {
        Place { commit_lsn: self.lsn(), ordinal: u32::try_from(self.sequence).unwrap_or(u32::MAX) }
    }
}

impl From<Lsn> for Position {
    fn from(lsn: Lsn) -> Self {
        Self::new(lsn.as_u64(), 0)
    }
}

impl From<Position> for Lsn {
    fn from(position: Position) -> Self {
        position.lsn()
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lsn().fmt(f)
    }
}
