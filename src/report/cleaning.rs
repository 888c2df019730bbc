//! Describes what one pass of the cleaner has deleted, and which expired rows it had to keep. Each backend fills in this
//! report, and `pgoutbox clean` prints it.

use serde::Serialize;

/// The result of a retention pass over one PostgreSQL table, or one topic of a Cassandra outbox.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CleaningReport {
    pub table: String,
    /// The number of deleted rows, not counting the rows of dropped partitions.
    pub rows: u64,
    /// The names of the dropped partitions, quoted for SQL.
    pub partitions: Vec<String>,
    /// The number of rows that are past their retention period, but may be unprocessed or cannot be deleted.
    pub overdue: u64,
    /// The expired rows that were kept, grouped by the reason.
    pub held_back: Vec<HeldBack>,
    /// The names, quoted for SQL, of the expired partitions that could not be dropped because another SQL session uses them.
    pub in_use: Vec<String>,
}

/// A group of rows that are past their retention period, but must be kept for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HeldBack {
    /// What prevents the deletion, as a noun phrase for the operator. For example, it names a relay that is behind.
    pub by: String,
    pub rows: u64,
    /// The instruction with which an operator can release the rows.
    pub fix: String,
    #[serde(skip)]
    pub reason: HoldReason,
}

/// Why expired rows must be kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldReason {
    /// A relay has not processed the rows yet.
    Unprocessed,
    /// Parked events still need the values in these rows.
    Parked,
    /// A resend has started on their table, and may need the rows to complete its keys.
    Resend,
    /// The rows' status column has, or had, a value that is neither the configured `unsent` nor the `sent` value.
    OtherStatus,
    /// The rows count as processed, but have no receipt.
    MissingReceipt,
    /// The rows cannot be compared with their receipts while an older transaction is open.
    OpenTransaction,
    /// The database has rejected the deletion of the rows.
    Rejected,
}
