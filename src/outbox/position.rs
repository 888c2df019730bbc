//! A point in a source's stream.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Place;
use crate::primitives::lsn::Lsn;

/// A point up to which everything can be confirmed. The relay only compares positions and hands them back.
///
/// It has two ordered 64-bit halves, enough for a time-based UUID. For the WAL the first is a commit's `end_lsn` or a
/// keepalive's `wal_end`. For table reads it is a point before the next commit to stream, and the second counts the rows
/// read. Logs and the status show only the first half.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize,
)]
#[serde(from = "Lsn", into = "Lsn")]
pub struct Position {
    offset: u64,
    sequence: u64,
}

impl Position {
    pub const fn new(offset: u64, sequence: u64) -> Self {
        Self { offset, sequence }
    }

    /// The position of the commit that the event at `place` belongs to. A stream that is past it has delivered the event.
    pub fn of_commit(place: Place) -> Self {
        place.commit_lsn.into()
    }

    /// How far this is ahead of `earlier`, in the source's unit: bytes for the WAL.
    pub const fn distance_from(self, earlier: Self) -> u64 {
        self.offset.saturating_sub(earlier.offset)
    }

    pub fn lsn(self) -> Lsn {
        Lsn::new(self.offset)
    }

    /// The place of the next polled row.
    pub fn next_row(self) -> Place {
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
