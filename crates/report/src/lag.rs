//! Describes how far a relay is behind its source. Each backend's monitor samples the source
//! periodically, and provides this report for the status.

use pgoutbox_primitives::advice::{AUDIT, Advice};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct LagReport {
    /// The time of the last successful sample, or `None` before the first one.
    pub looked_at: Option<Timestamp>,
    /// The error message if the latest sample failed. The other fields then keep their values from
    /// `looked_at`.
    pub failure: Option<String>,
    /// The relay's lag, if it is known. With PostgreSQL, it is the age of the oldest unconfirmed
    /// WAL or unprocessed row. With Cassandra, which is read in time order, it is how far the
    /// relay is behind the present. That excludes the configured `delay`.
    pub lag_seconds: Option<f64>,
    /// The rows that the relay has missed. It is set only with Cassandra, once the first search
    /// for such rows has run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unread: Option<UnreadStatus>,
}

/// The result of the Cassandra backend's audit, which searches for rows that the relay will never
/// read.
///
/// The relay reads only the buckets in which its configuration expects rows. It misses a row that
/// an application writes to any other bucket.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct UnreadStatus {
    /// The number of buckets with such rows.
    pub buckets: u64,
    /// A description of one of those buckets, or `None` if there are none.
    pub example: Option<String>,
    /// When the last complete audit began.
    pub checked_at: Option<Timestamp>,
}

impl UnreadStatus {
    /// Describes the unread rows and their fix for an operator. Returns `None` if there are no such
    /// rows.
    pub fn problem(&self) -> Option<Advice> {
        let buckets = counted(self.buckets, "bucket");
        let example = self.example.as_ref()?;
        let fix = format!(
            "correct the writers or the configuration; `{AUDIT}` lists the rows, and `{AUDIT} --resend` delivers them"
        );
        let cause = format!("the relay does not read the rows in {buckets}, such as {example}");
        Some(Advice { cause, fix })
    }
}
