//! Names the open transaction that keeps later rows from being deleted.

use std::fmt;

use serde::Deserialize;

use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;

// None of these columns needs `pg_monitor`.
const BY_XID: &str = "\
SELECT pid, nullif(application_name, '') AS name FROM pg_stat_activity WHERE backend_xid = $1::text::xid8::xid
UNION ALL
SELECT NULL, gid FROM pg_prepared_xacts WHERE transaction = $1::text::xid8::xid";

#[derive(Debug, Deserialize)]
pub(super) struct OldestTransaction {
    /// `None` if it is prepared.
    pid: Option<i32>,
    /// The application's name, or the GID.
    name: Option<String>,
}

impl OldestTransaction {
    /// `None` if it has ended.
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
        self.name.iter().try_for_each(|name| write!(f, " (`{name}`)"))
    }
}
