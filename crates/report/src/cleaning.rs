//! Describes what one pass of the cleaner has deleted, and which expired rows it had to keep. Each
//! backend fills in this report, and `pgoutbox clean` prints it.

use serde::Serialize;

/// The result of a retention pass over one PostgreSQL table. A Cassandra outbox gets one report for
/// each topic.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CleaningReport {
    /// The table's name, or `topic NAME` for Cassandra.
    pub table: String,
    /// The number of deleted rows, not counting the rows of dropped partitions.
    pub rows: u64,
    /// The names of the dropped partitions, quoted for SQL.
    pub partitions: Vec<String>,
    /// The number of expired rows that remain because they are not known to be processed, or
    /// because their deletion failed. A row is *expired* once it is past its retention period.
    pub overdue: u64,
    /// The expired rows that were kept, with one entry for each reason.
    #[serde(rename = "held_back")]
    pub undeleted: Vec<UndeletedRows>,
    /// The names, quoted for SQL, of the expired partitions that could not be dropped because
    /// another SQL session uses them.
    pub in_use: Vec<String>,
}

/// Expired rows that must be kept for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct UndeletedRows {
    /// What prevents the deletion, as a noun phrase for the operator. For example, it names a
    /// relay that is behind.
    pub by: String,
    pub rows: u64,
    /// The instruction with which an operator can release the rows.
    pub fix: String,
    #[serde(skip)]
    pub reason: KeepReason,
}

/// Why expired rows must be kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepReason {
    /// A relay has not processed the rows yet.
    Unprocessed,
    /// The rows' events are parked, and have values that were too large to copy into
    /// `pgoutbox.parked`. The relay needs the outbox rows to read those values when it delivers
    /// the events.
    Parked,
    /// A resend has started on their table. It may need the rows, because it must send each key up
    /// to its newest event.
    Resend,
    /// The application has at some time given these rows a status other than the configured
    /// `unsent` and `sent`, such as `draft`, so they are not known to have been delivered.
    OtherStatus,
    /// The table belongs to an application framework, such as Spring Modulith or MassTransit, which
    /// has yet to act on these rows itself.
    UnfinishedWork,
    /// The rows count as processed, but have no receipt.
    MissingReceipt,
    /// A transaction that is older than the rows is still open. The audit that must precede their
    /// deletion waits for its end.
    OpenTransaction,
    /// The database has rejected the deletion of the rows.
    Rejected,
}
