//! Describes how `run --url` and `tail` read the database. A configuration file cannot set these
//! values.

/// How a trial or `tail` reads its events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrialSource {
    /// The trial follows `source.postgres.mode` and `source.postgres.slot`, like a configured
    /// relay.
    Ordinary,
    /// The trial reads a temporary copy of this slot, so the slot itself does not advance.
    CopyOfSlot(String),
    /// The trial is a *preview*: it only queries the tables, and keeps its position in memory.
    Preview(PreviewStart),
}

/// Which existing rows a preview shows before the new ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PreviewStart {
    /// It shows no existing row.
    NewRows,
    /// It shows the rows that are not yet marked in the status column, if the table has such a
    /// column.
    UnsentRows,
    /// It starts at the stored position of the relay with this name, and so shows the rows that the
    /// named relay has yet to deliver.
    PositionOfRelay(String),
}
