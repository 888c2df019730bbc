//! Decides whether a streamed transaction must wait for a synchronous standby.
//!
//! The slot sends a transaction as soon as its commit is flushed, when a failover can still undo
//! it. With synchronous replication, queries see the transaction only once the standbys have it, so
//! a snapshot that sees it proves that its events may be sent. One snapshot serves all transactions
//! that have ended before it.

use pgoutbox_postgres_table::PgSnapshot;
use pgoutbox_primitives::sabotage::{self, Fault};

/// The streamed transactions whose events may be sent.
#[derive(Clone, Debug, Default)]
pub enum SendableCommits {
    /// `synchronous_standby_names` is empty, so no commit waits for a standby.
    #[default]
    All,
    /// The server has synchronous standbys, so only the commits that this snapshot sees are safe.
    VisibleIn(PgSnapshot),
}

impl SendableCommits {
    /// Whether the events of the transaction with this 32-bit ID may be sent.
    pub fn contains(&self, xid: u32) -> bool {
        match self {
            Self::All => true,
            Self::VisibleIn(_) if sabotage::active(Fault::SendInvisibleCommits) => true,
            // The placeholder before the first snapshot is too old to widen an ID correctly.
            Self::VisibleIn(snapshot) if snapshot.is_empty() => false,
            Self::VisibleIn(snapshot) => snapshot.sees(snapshot.widen_xid(xid)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ended_transactions_are_sendable_across_a_wraparound() {
        let wraparound = 1_u64 << 32;
        let snapshot = format!("0:{}:{}", wraparound + 5, wraparound - 1).parse().unwrap();
        let sendable = SendableCommits::VisibleIn(snapshot);
        let xids = [u32::MAX - 1, u32::MAX, 4, 5];
        assert_eq!(xids.map(|xid| sendable.contains(xid)), [true, false, true, false]);
    }

    #[test]
    fn nothing_is_sendable_before_the_first_snapshot() {
        let sendable = SendableCommits::VisibleIn(PgSnapshot::default());
        assert_eq!([3, u32::MAX].map(|xid| sendable.contains(xid)), [false, false]);
    }
}
