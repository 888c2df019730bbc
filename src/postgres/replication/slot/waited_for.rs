//! What the creation of a slot waits for: every transaction that is open at that moment, in any database.

use std::fmt;
use std::time::Duration;

use serde::Deserialize;
use tracing::warn;

use crate::postgres::client::{CANCELED, SqlSession};
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;

// Slot creation waits for one transaction after the other, each by its lock. Every role may see whose
// lock it is, but not `backend_xid` in `pg_stat_activity`.
const WAITED_FOR: &str = "\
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
pub(super) struct WaitedFor {
    xid: String,
    /// Its process; none if it is prepared, or ended between two looks of the same query.
    pid: Option<i32>,
    /// Its name, if it is prepared.
    gid: Option<String>,
    database: Option<String>,
    application_name: Option<String>,
    age_seconds: Option<i64>,
}

/// Names in the log what the server's process `pid` waits for. `None` if that cannot be asked.
pub(super) async fn look_for_waited(
    watcher: &SqlSession,
    name: &str,
    pid: i32,
) -> Option<Vec<WaitedFor>> {
    let found: Result<Vec<WaitedFor>, _> =
        watcher.read("listing open transactions", WAITED_FOR, &[&pid]).await;
    let found = found.inspect_err(|failure| warn!(slot = name, "{failure}")).ok()?;
    for transaction in &found {
        warn!(slot = name, "slot creation is waiting for {transaction}");
    }
    Some(found)
}

/// The failure once the server has given up.
pub(super) fn gave_up(name: &str, timeout: Duration, waited_for: Option<&WaitedFor>) -> Failure {
    let seconds = timeout.as_secs();
    let what = format!("creating slot `{name}`: timed out after {seconds} s, no slot was created");
    let Some(transaction) = waited_for else {
        return Failure::transient(what).code(CANCELED);
    };
    let fix = match (&transaction.gid, transaction.pid) {
        (Some(gid), _) => {
            format!("`ROLLBACK PREPARED {}` or `COMMIT PREPARED` in its database", literal(gid))
        }
        (None, Some(pid)) => format!("`SELECT pg_terminate_backend({pid})`"),
        (None, None) => "try again".to_owned(),
    };
    Failure::fixable(format!("{what}: blocked by {transaction}"))
        .code(CANCELED)
        .fix(format!("end that transaction ({fix}), or increase `--timeout`"))
}

impl fmt::Display for WaitedFor {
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
