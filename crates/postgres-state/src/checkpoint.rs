//! Defines the checkpoint: the small part of a relay's state that every write replaces, stored as
//! JSON in `pgoutbox.relay`.

use pgoutbox_postgres_table::{OrderTime, PgSnapshot, Progress, TimeType};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::{InterruptedBackfill, StreamPosition};

/// Where the relay reads, and how far it has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Checkpoint {
    /// The version of the storage format.
    pub version: u32,
    /// The relay's epoch when this was written. If `pgoutbox.relay` has another value, a
    /// format 1 release has run since, and this checkpoint is outdated.
    pub epoch: Option<i64>,
    pub source: Source,
    /// All events before this position are settled. Polled rows have no LSN, so polling makes up
    /// positions by adding 1 for each page of rows. The WAL grows faster than that, so a
    /// made-up position never gets ahead of the server's real LSNs.
    pub position: Lsn,
    /// How far the latest stream has come. Unlike `position`, which polling and commands also set,
    /// this is a position at which a stream may start. Earlier releases remove it when they write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streamed: Option<StreamPosition>,
    /// The rows that are processed in every table that is not pinned.
    pub progress: Progress,
    /// `progress` covers every row committed before this time, which is in PostgreSQL's text
    /// format.
    pub at: Option<String>,
    /// The cursor of the unfinished round, if there is one.
    pub round: Option<RoundCursor>,
    /// The cursor of the unfinished backfill, if there is one.
    pub backfill: Option<BackfillCursor>,
    /// The unfinished backfill that began before the current slot, if there is one. Earlier
    /// releases remove it when they write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interrupted_backfill: Option<InterruptedBackfill>,
    /// Whether the slot with the relay's name belongs to this relay. This matters only while
    /// `source` is [`Source::Tables`].
    pub owns_slot: bool,
    /// Whether the relay has given up that slot when it switched to reading the tables. The slot
    /// must then be dropped, and not read again.
    pub discards_slot: bool,
    /// Whether a command has created the slot for a switch to WAL mode while a process still
    /// polls. That process must keep the slot, which alone has the rows that were deleted
    /// since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_wal_mode: bool,
    /// If the server cannot decode a WAL record that precedes this position, the relay may replace
    /// its slot. `pgoutbox recover` sets it to the end of the WAL.
    pub replace_before: Lsn,
    /// The slot may stream rows that a backfill has already read, up to this position.
    pub overlap_until: Lsn,
    /// When the relay last recorded a [`PossibleLoss`](super::PossibleLoss), such as a replaced
    /// slot. It is `None` if there was none, or an operator has acknowledged it.
    pub replaced_at: Option<Timestamp>,
    /// Why the slot was last replaced. It is `true` if PostgreSQL invalidated the slot and the
    /// relay replaced it (`on_slot_lost: recover`), and `false` if another client recreated or
    /// advanced the slot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_invalidated: bool,
}

/// Where the relay currently reads events. This differs from the configured mode during a recovery
/// or a change of mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    #[default]
    Slot,
    Tables,
}

/// How far an unfinished round has come. A round reads the tables in OID order.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct RoundCursor {
    /// The round reads the new rows that this snapshot sees.
    pub to: PgSnapshot,
    /// The table that the round has reached.
    pub oid: u32,
    /// The last settled sort key of that table, or `None` if the table is complete.
    pub after: Option<i64>,
}

/// How far the backfill of the table `oid` has come.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct BackfillCursor {
    pub oid: u32,
    pub phase: BackfillPhase,
    /// The last settled value of the phase's sort key, or `None` at the start of the phase.
    pub after: Option<i128>,
    /// Identifies the table's data files. A rewrite changes them and moves rows, which invalidates
    /// a cursor by `ctid`.
    pub files: String,
    /// The number of rows sent so far, which is used only to report progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<u64>,
    /// How far the rows without a sort key have been read, if the table has a creation time. The
    /// other fields stay at the start of `Stable` meanwhile, so an earlier release starts over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by_time: Option<TimeCursor>,
}

/// The last settled key of an [`OrderTime`], with the `attnum` and the type of its column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct TimeCursor {
    column: i16,
    time_type: TimeType,
    after: i64,
}

impl TimeCursor {
    pub fn new(time: OrderTime<'_>, after: i64) -> Self {
        Self { column: time.attnum(), time_type: time.time_type(), after }
    }

    /// Returns the last settled key, or `None` if a migration has since replaced or converted the
    /// column, so that the key does not apply to `time`.
    pub fn key_for(self, time: OrderTime<'_>) -> Option<i64> {
        (self == Self::new(time, self.after)).then_some(self.after)
    }
}

/// The parts of a backfill, in sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BackfillPhase {
    /// Reads the rows without a sort key whose `xmin` precedes the backfill's snapshot, sorted by
    /// `ctid`. If the table has a creation time, it reads all rows without a sort key in that order
    /// instead, and `Recent` is left out.
    Stable,
    /// Reads the other rows without a sort key, sorted by `xmin`. An update during `Stable` can
    /// move a row to a `ctid` that the cursor has already passed, but it also gives the row a
    /// new `xmin`, so this phase finds it.
    Recent,
    /// Reads the rows that have a sort key, sorted by it.
    Ordered,
}
