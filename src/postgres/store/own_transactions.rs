//! Tells a session's own writes from those of others.

use std::collections::VecDeque;

use crate::postgres::table::PgSnapshot;

const REMEMBERED: usize = 32;

/// The session's latest transaction IDs.
#[derive(Clone, Debug, Default)]
pub struct OwnTransactions(VecDeque<u64>);

impl OwnTransactions {
    pub fn remember(&mut self, xid: u64) {
        self.0.push_front(xid);
        self.0.truncate(REMEMBERED);
    }

    /// Whether any other transaction has ended between the snapshots. If none has, no table has changed.
    pub fn sees_activity(&self, earlier: &PgSnapshot, now: &PgSnapshot) -> bool {
        earlier.ended_until(now).any(|xid| !self.0.contains(&xid))
    }
}
