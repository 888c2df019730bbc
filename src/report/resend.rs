//! The progress of a resend.

use serde::{Deserialize, Serialize};

use crate::primitives::timestamp::Timestamp;

/// How many of the events that were not sent are named.
pub const MAX_REASONS: usize = 10;

/// The latest resend, summed over all shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResendStatus {
    /// As counted when it was requested.
    pub events: u64,
    pub is_canceled: bool,
    pub progress: ResendProgress,
}

/// PostgreSQL stores it in this form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResendProgress {
    pub sent: u64,
    /// By today's routes they go nowhere, or their broker refuses them for good.
    pub not_sent: u64,
    /// The first of them, each with the reason.
    pub refused: Vec<String>,
    /// Keys that were left out since they have parked events.
    pub left_out: u64,
    /// Keys that are incomplete, kept failing, or have an event that violates its schema.
    #[serde(skip_serializing_if = "is_zero")]
    pub stopped: u64,
    pub cursor: Option<ResendCursor>,
    /// The table and the last key of which an event may have been sent. A cancellation completes the keys up to there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<(String, i64)>,
    /// Why it does not go on at present.
    pub waits: Option<String>,
    pub ended_at: Option<Timestamp>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl ResendProgress {
    pub fn add_not_sent(&mut self, line: String) {
        self.not_sent += 1;
        self.refused.extend((self.refused.len() < MAX_REASONS).then_some(line));
    }

    /// The totals of two shards, which end with the later one.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            sent: self.sent + other.sent,
            not_sent: self.not_sent + other.not_sent,
            refused: [self.refused, other.refused].concat(),
            started: None,
            stopped: self.stopped + other.stopped,
            left_out: self.left_out + other.left_out,
            cursor: None,
            waits: self.waits.or(other.waits),
            ended_at: self.ended_at.zip(other.ended_at).map(|(one, other)| one.max(other)),
        }
    }
}

/// Everything up to here is sent: tables by name, their keys by hash, and the rows of a key in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResendCursor {
    pub table: String,
    pub key: i64,
    /// The largest if there is nothing more of the key.
    pub place: i64,
}
