//! Distinguishes the relay's own transactions from those of other clients.
//!
//! Storing progress takes a transaction, which changes the server's snapshot. If the relay mistook
//! that for application activity, it would keep reading tables and storing progress on an idle
//! database.

use std::collections::VecDeque;

use pgoutbox_postgres_table::PgSnapshot;

const MAX_REMEMBERED_XIDS: usize = 32;

/// The IDs of the latest transactions that this relay session has committed, newest first.
#[derive(Clone, Debug, Default)]
pub struct OwnTransactions(VecDeque<u64>);

impl OwnTransactions {
    pub fn remember(&mut self, xid: u64) {
        self.0.push_front(xid);
        self.0.truncate(MAX_REMEMBERED_XIDS);
    }

    /// Whether any other transaction has ended between the snapshots. If none has, no table has
    /// changed.
    pub fn has_other_activity_between(&self, earlier: &PgSnapshot, now: &PgSnapshot) -> bool {
        earlier.newly_visible_in(now).any(|xid| !self.0.contains(&xid))
    }
}
