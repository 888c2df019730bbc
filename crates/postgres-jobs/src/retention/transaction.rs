//! Identifies the open transaction that keeps retention from deleting newer rows, so that the
//! report can name it.
//!
//! A row is deleted only after it has been compared with the receipts, and that comparison covers
//! only the rows that are older than every open transaction.

use std::fmt;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

/// Finds the backend or prepared transaction with the transaction ID `$1`. None of these columns
/// needs `pg_monitor`.
const BY_XID: &str = "\
SELECT pid, nullif(application_name, '') AS name FROM pg_stat_activity WHERE backend_xid = $1::text::xid8::xid
UNION ALL
SELECT NULL, gid FROM pg_prepared_xacts WHERE transaction = $1::text::xid8::xid";

#[derive(Debug, Deserialize)]
pub(super) struct OldestTransaction {
    /// The backend's process ID, or `None` for a prepared transaction.
    pid: Option<i32>,
    /// The backend's `application_name`, or the global identifier of a prepared transaction.
    name: Option<String>,
}

impl OldestTransaction {
    /// Looks up the transaction `xid`. Returns `None` if it has ended.
    pub(super) async fn find(session: &SqlSession, xid: u64) -> Result<Option<Self>, Failure> {
        Ok(session.read("finding an open transaction", BY_XID, &[&xid.to_string()]).await?.pop())
    }

    pub(super) fn fix(&self) -> String {
        let abort = match self.pid {
            Some(pid) => format!("SELECT pg_terminate_backend({pid})"),
            None => {
                format!("ROLLBACK PREPARED {}", literal(self.name.as_deref().unwrap_or_default()))
            }
        };
        format!("wait for that transaction to end, or abort it: `{abort}`")
    }
}

impl fmt::Display for OldestTransaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pid {
            Some(pid) => write!(f, "the open transaction of pid {pid}")?,
            None => f.write_str("a prepared transaction")?,
        }
        if let Some(name) = &self.name {
            write!(f, " (`{name}`)")?;
        }
        Ok(())
    }
}
