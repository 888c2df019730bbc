//! The transactions that may have inserted into a table and are still open.

use serde::Deserialize;

use crate::postgres::client::SqlSession;
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;

// An insert takes this lock before it draws from a sequence, and keeps it until its commit is visible.
const LOCKS: &str = "\
SELECT relation::bigint, virtualtransaction AS transaction, pid FROM pg_locks
WHERE locktype = 'relation' AND mode = 'RowExclusiveLock' AND granted
  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Writer {
    relation: u32,
    transaction: String,
    /// `None` for a prepared transaction.
    pid: Option<i32>,
}

/// The writers of one table at one moment, as far as they are still open.
#[derive(Debug)]
pub(super) struct Writers(Vec<Writer>);

pub(super) async fn current(session: &SqlSession) -> Result<Vec<Writer>, Failure> {
    session.read("listing open transactions", LOCKS, &[]).await
}

impl Writers {
    pub(super) fn of(table: &Table, current: &[Writer]) -> Self {
        Self(current.iter().filter(|it| table.members.contains(&it.relation)).cloned().collect())
    }

    /// Forgets those that have ended. A transaction that has left its session may have been prepared.
    pub(super) fn update(&mut self, table: &Table, current: &[Writer]) {
        let may_be_prepared = self.0.iter().any(|it| it.pid.is_some() && !current.contains(it));
        let mut open = Self::of(table, current).0;
        open.retain(|it| self.0.contains(it) || may_be_prepared && it.pid.is_none());
        self.0 = open;
    }

    /// Names one of them; `None` if all have ended.
    pub(super) fn blocker(&self, table: &Table) -> Option<Failure> {
        let (who, fix) = match self.0.first()?.pid {
            Some(pid) => (
                format!("the open transaction of pid {pid}"),
                format!("wait for it, or `SELECT pg_terminate_backend({pid})`"),
            ),
            None => (
                "a prepared transaction".to_owned(),
                "commit it or roll it back; `TABLE pg_prepared_xacts` lists it".to_owned(),
            ),
        };
        Some(
            Failure::transient(format!("the backfill of `{}` is waiting for {who}", table.name))
                .fix(fix),
        )
    }
}
