//! Describes the progress of a resend. The relay stores it, so that the resend can continue after a
//! restart, and `pgoutbox resend` shows it.
//!
//! A resend takes the tables in the order of their names, and a table's ordering keys in the order
//! of their hashes. It sends each key's rows from oldest to newest.

use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

/// The maximum number of undeliverable events that one relay lists in [`ResendProgress::refused`].
pub const MAX_LISTED_REASONS: usize = 10;

/// The latest resend, summed over all shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResendStatus {
    /// When the resend was requested, which identifies it.
    pub requested_at: Timestamp,
    /// The total number of events to resend, as counted when the resend was requested.
    pub events: u64,
    pub is_canceled: bool,
    pub progress: ResendProgress,
}

/// How far a resend has come. The PostgreSQL backend stores it serialized, so the field names must
/// not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResendProgress {
    /// The number of events that were resent.
    pub sent: u64,
    /// The number of events that the current routes do not deliver, or that their broker has
    /// permanently rejected.
    pub not_sent: u64,
    /// Descriptions of the first few events that `not_sent` counts, each with the reason.
    pub refused: Vec<String>,
    /// The number of keys that were left out because they have parked events.
    pub left_out: u64,
    /// The number of keys whose events could not all be resent. For example, the key was left
    /// incomplete, its deliveries kept failing, or one of its events violates the route's
    /// schema.
    #[serde(skip_serializing_if = "is_zero")]
    pub stopped: u64,
    /// The point after which the resend continues, if it has recorded one.
    pub cursor: Option<ResendCursor>,
    /// The furthest key that the resend may have begun to send, as its table's name and its hash.
    /// A canceled resend still finishes all keys up to this one. Otherwise consumers could be
    /// left with an old event as the last one of a key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<(String, i64)>,
    /// The reason why the resend is currently waiting, or `None` if it is not.
    pub waits: Option<String>,
    pub ended_at: Option<Timestamp>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl ResendProgress {
    /// Counts an event that could not be resent, and lists its `description` if there is room.
    pub fn add_not_sent(&mut self, description: String) {
        self.not_sent += 1;
        if self.refused.len() < MAX_LISTED_REASONS {
            self.refused.push(description);
        }
    }

    /// Sums the progress of two shards. The result has an end time only if both have ended, and
    /// then it is the later one. It has no `cursor` or `started`, because those apply to a
    /// single shard.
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

/// The point up to which a resend has sent all rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResendCursor {
    pub table: String,
    /// The hash of the ordering key.
    pub key: i64,
    /// The position of the last sent row among the rows of this key, or `i64::MAX` if all of them
    /// are sent. Despite the name, this is not an event's place in the source's stream.
    pub place: i64,
}
