//! The result of a retention pass.

use serde::Serialize;

/// For one table or topic.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CleaningReport {
    pub table: String,
    /// Rows that were deleted, without those of partitions.
    pub rows: u64,
    /// Those that were dropped, as SQL.
    pub partitions: Vec<String>,
    /// Old rows that are not known to be published, or cannot be deleted.
    pub overdue: u64,
    pub held_back: Vec<HeldBack>,
    /// Partitions that could be dropped if nobody used them, as SQL.
    pub in_use: Vec<String>,
}

/// Rows that are old enough and have to stay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HeldBack {
    /// "relay `orders`, which has not published them".
    pub by: String,
    pub rows: u64,
    /// What to type.
    pub fix: String,
    #[serde(skip)]
    pub reason: HoldReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldReason {
    /// A relay has not published the rows.
    Unpublished,
    /// Parked events need their values.
    Parked,
    /// A resend has begun keys of their table.
    Resend,
    OtherStatus,
    /// They count as published, but have no receipt.
    Unaccounted,
    /// They cannot be compared with their receipts while an older transaction is open.
    Transaction,
    /// The database refuses to delete them.
    Rejected,
}
