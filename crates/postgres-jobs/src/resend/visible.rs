//! Keeps a resend from reading a table before queries see the events that the slot has already
//! streamed.
//!
//! A slot sends a transaction as soon as its commit is flushed, but queries see it only after a
//! synchronous standby has confirmed it. A resend that missed such an event would send only the
//! key's older events, so consumers would get an old one last.

use std::time::Duration;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_table::Progress;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::sabotage;
use tokio::time::{Instant, sleep};

/// The backoff between two snapshots. With a healthy standby, the first delay is usually enough.
const BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(5), longest: Duration::from_millis(500) };
/// After this time the wait fails, so that the job stores the reason and notices a cancellation
/// before it retries.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);

/// The running transactions that have written to table `$1`, or to one of its partitions or
/// children. Each holds its locks until queries see its commit. Unlike `pg_stat_activity`,
/// `pg_locks` needs no privilege.
///
/// `written` is a writer's lock on one of these tables. `own` is the lock that it holds on its own
/// transaction ID, which reveals that ID.
const RUNNING_WRITERS: &str = "
WITH RECURSIVE tree (relid) AS (
  SELECT $1::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = relid
), locks AS MATERIALIZED (
  SELECT * FROM pg_locks WHERE current_setting('synchronous_standby_names') <> '' AND granted
)
SELECT DISTINCT own.transactionid::text::bigint
FROM locks AS own JOIN locks AS written USING (virtualtransaction)
WHERE own.locktype = 'transactionid' AND own.mode = 'ExclusiveLock'
  AND written.mode = 'RowExclusiveLock' AND written.relation IN (SELECT relid FROM tree)
  AND written.database = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// The transactions that may have written to the table with this OID, and may be waiting for a
/// synchronous standby.
///
/// The core gives a resend the IDs of the transactions that were streamed most recently in this
/// session. That is not enough, because an older commit can still be waiting. Without privileges, a
/// query cannot distinguish a waiting commit from an open transaction, so this returns both kinds.
/// It returns nothing if the server has no synchronous standbys.
pub(super) async fn possibly_waiting_writers(
    session: &SqlSession,
    table: u32,
) -> Result<Vec<u32>, Failure> {
    let rows = session.query("listing the table's writers", RUNNING_WRITERS, &[&table]).await?;
    Ok(rows.iter().filter_map(|row| u32::try_from(row.get::<_, i64>(0)).ok()).collect())
}

/// Succeeds only once all of these transactions have ended, so that queries see their rows.
pub(super) async fn until_visible(session: &SqlSession, xids: &[u32]) -> Result<(), Failure> {
    if xids.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + VISIBILITY_TIMEOUT.min(sabotage::max_wait());
    let mut attempts = 0;
    loop {
        let snapshot = Progress::now(session).await?.snapshot;
        let Some(&xid) = xids.iter().find(|xid| !snapshot.sees(snapshot.widen_xid(**xid))) else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(still_invisible(xid));
        }
        sleep(BACKOFF.delay(attempts)).await;
        attempts += 1;
    }
}

fn still_invisible(xid: u32) -> Failure {
    let message = format!(
        "queries do not see the events of transaction {xid} yet: it is still open, or its commit waits for a synchronous standby"
    );
    Failure::transient(message).fix(
        "check that the standbys in `synchronous_standby_names` are connected, or find the transaction in \
         `pg_stat_activity` (`backend_xid`) or `pg_prepared_xacts` and let it end",
    )
}
