//! Finds the transactions that block the creation of a slot, so that the log and the timeout error
//! can name them.
//!
//! The creation waits for every transaction that is open when it starts, in any database.

use std::fmt;
use std::time::Duration;

use pgoutbox_postgres_client::{CANCELED, SqlSession};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use serde::Deserialize;

use crate::quote::literal;

/// Returns the transaction whose lock the backend `$1` is waiting for. Slot creation waits for one
/// such lock at a time. The query uses `pg_locks`, because every role may read it, unlike
/// `backend_xid` in `pg_stat_activity`.
const BLOCKERS_SQL: &str = "\
SELECT waits.transactionid AS xid,
       holder.pid,
       prepared.gid,
       coalesce(activity.datname, prepared.database) AS database,
       nullif(activity.application_name, '') AS application_name,
       extract(epoch FROM clock_timestamp() - coalesce(activity.xact_start, prepared.prepared))::bigint
           AS age_seconds
FROM pg_locks AS waits
LEFT JOIN pg_locks AS holder
       ON holder.locktype = 'transactionid'
      AND holder.transactionid = waits.transactionid
      AND holder.granted
LEFT JOIN pg_stat_activity AS activity ON activity.pid = holder.pid
LEFT JOIN pg_prepared_xacts AS prepared ON prepared.transaction = waits.transactionid
WHERE waits.pid = $1
  AND waits.locktype = 'transactionid'
  AND NOT waits.granted";

/// One transaction that the creation waits for.
#[derive(Debug, Deserialize)]
pub(super) struct SlotCreationBlocker {
    xid: String,
    /// The transaction's backend. `None` if the transaction is prepared, or ended while the query
    /// ran.
    pid: Option<i32>,
    /// The identifier of a prepared transaction.
    gid: Option<String>,
    database: Option<String>,
    application_name: Option<String>,
    age_seconds: Option<i64>,
}

/// Logs and returns the transactions that block the backend `pid`, which is creating the slot.
/// `session` must be another connection. Returns `None` if the query fails.
pub(super) async fn find_and_log_blockers(
    session: &SqlSession,
    slot_name: &str,
    pid: i32,
) -> Option<Vec<SlotCreationBlocker>> {
    let found: Result<Vec<SlotCreationBlocker>, _> =
        session.read("listing open transactions", BLOCKERS_SQL, &[&pid]).await;
    let found = found.inspect_err(|failure| warn!(slot = slot_name, "{failure}")).ok()?;
    for transaction in &found {
        warn!(slot = slot_name, "slot creation is waiting for {transaction}");
    }
    Some(found)
}

/// Returns the failure for a creation that timed out. `blocker` is the transaction that it last
/// waited for, if known.
pub(super) fn creation_timeout_failure(
    slot_name: &str,
    timeout: Duration,
    blocker: Option<&SlotCreationBlocker>,
) -> Failure {
    let seconds = timeout.as_secs();
    let message =
        format!("creating slot `{slot_name}`: timed out after {seconds} s, no slot was created");
    let Some(transaction) = blocker else {
        return Failure::transient(message).code(CANCELED);
    };
    let fix = match (&transaction.gid, transaction.pid) {
        (Some(gid), _) => {
            format!("`ROLLBACK PREPARED {}` or `COMMIT PREPARED` in its database", literal(gid))
        }
        (None, Some(pid)) => format!("`SELECT pg_terminate_backend({pid})`"),
        (None, None) => "try again".to_owned(),
    };
    Failure::fixable(format!("{message}: blocked by {transaction}"))
        .code(CANCELED)
        .fix(format!("end that transaction ({fix}), or increase `--timeout`"))
}

impl fmt::Display for SlotCreationBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "transaction xid {}", self.xid)?;
        match (&self.gid, self.pid) {
            (Some(gid), _) => write!(f, ", prepared as gid `{gid}`")?,
            (None, Some(pid)) => write!(f, ", pid {pid}")?,
            (None, None) => {}
        }
        if let Some(application) = &self.application_name {
            write!(f, " (`{application}`)")?;
        }
        if let Some(database) = &self.database {
            write!(f, ", database `{database}`")?;
        }
        match self.age_seconds {
            Some(seconds) => write!(f, ", open for {seconds} s"),
            None => Ok(()),
        }
    }
}
