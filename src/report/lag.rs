//! What every backend's monitor reports.

use serde::{Deserialize, Serialize};

use crate::primitives::advice::{AUDIT, Advice};
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::counted;

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct LagReport {
    /// When a sample last succeeded; `None` before the first one.
    pub looked_at: Option<Timestamp>,
    /// Why the last sample failed; everything else is then as of `looked_at`.
    pub failure: Option<String>,
    /// The age of the oldest unconfirmed WAL or unsent row, or how far a Cassandra group is behind without its delay.
    pub lag_seconds: Option<f64>,
    /// Only with Cassandra, after its first audit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unread: Option<UnreadStatus>,
}

/// Buckets with rows that the relay will not read.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct UnreadStatus {
    pub buckets: u64,
    pub example: Option<String>,
    /// When the last complete audit began.
    pub checked_at: Option<Timestamp>,
}

impl UnreadStatus {
    /// The problem in words, and its fix.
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
