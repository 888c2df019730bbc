//! Keeps a resend from reading a table before queries see the events that the slot has already streamed.
//!
//! A slot sends a transaction as soon as its commit is flushed, but queries see it only after a synchronous standby has
//! confirmed it. A resend that missed such an event would leave its key on an older one.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::postgres::client::SqlSession;
use crate::postgres::table::Progress;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage;

/// The pauses between two snapshots. With a healthy standby, the first one is enough.
const BACKOFF: Pauses =
    Pauses { first: Duration::from_millis(5), longest: Duration::from_millis(500) };
/// After this time the step fails, so that the job stores the reason and notices a cancellation before it retries.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Each transaction holds a lock on its own ID until queries see its commit. Unlike `pg_stat_activity`, `pg_locks` needs no
/// privilege. Without synchronous standbys, the first condition keeps PostgreSQL from reading it.
const RUNNING_TRANSACTIONS: &str = "
SELECT transactionid::text::bigint FROM pg_locks
WHERE current_setting('synchronous_standby_names') <> ''
  AND locktype = 'transactionid' AND mode = 'ExclusiveLock' AND granted";

/// Those of the transactions `$1` that are still running, and have written to table `$2` or to one of its partitions or children.
const RUNNING_WRITERS: &str = "
WITH RECURSIVE tree (relid) AS (
  SELECT $2::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = relid
), locks AS MATERIALIZED (
  SELECT * FROM pg_locks WHERE granted
)
SELECT DISTINCT own.transactionid::text::bigint
FROM locks AS own JOIN locks AS written USING (virtualtransaction)
WHERE own.transactionid::text::bigint = ANY ($1::bigint[])
  AND written.mode = 'RowExclusiveLock' AND written.relation IN (SELECT relid FROM tree)
  AND written.database = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// The transactions that were running when the relay's session began, on a server with synchronous standbys.
///
/// An earlier session may have delivered the events of one of them, whose commit still waits for a standby. The new session
/// never streams that transaction, and cannot tell it from one that has not committed, so a resend waits for both kinds.
pub(super) struct EarlierTransactions {
    xids: Vec<i64>,
}

impl EarlierTransactions {
    pub(super) async fn read(session: &SqlSession) -> Result<Self, Failure> {
        let rows = session.query("listing running transactions", RUNNING_TRANSACTIONS, &[]).await?;
        Ok(Self { xids: rows.iter().map(|row| row.get(0)).collect() })
    }

    /// Those that are still running and have written to the table with this OID.
    pub(super) async fn writers_of(
        &self,
        session: &SqlSession,
        table: u32,
    ) -> Result<Vec<u32>, Failure> {
        if self.xids.is_empty() {
            return Ok(Vec::new());
        }
        let doing = "listing the table's writers";
        let rows = session.query(doing, RUNNING_WRITERS, &[&self.xids, &table]).await?;
        Ok(rows.iter().filter_map(|row| u32::try_from(row.get::<_, i64>(0)).ok()).collect())
    }
}

/// Succeeds only once all of these transactions have ended, so that queries see their rows.
pub(super) async fn until_visible(session: &SqlSession, xids: &[u32]) -> Result<(), Failure> {
    if xids.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + TIMEOUT.min(sabotage::max_wait());
    let mut attempts = 0;
    loop {
        let snapshot = Progress::now(session).await?.snapshot;
        let Some(&xid) = xids.iter().find(|xid| !snapshot.sees(snapshot.whole(**xid))) else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(still_invisible(xid));
        }
        sleep(BACKOFF.whole(attempts)).await;
        attempts += 1;
    }
}

fn still_invisible(xid: u32) -> Failure {
    let message = format!(
        "queries do not see transaction {xid} yet, although its events may have been delivered; its commit is probably waiting for a synchronous standby"
    );
    Failure::transient(message).fix(format!(
        "check that the standbys in `synchronous_standby_names` are connected; \
         `SELECT * FROM pg_stat_activity WHERE backend_xid = '{xid}'` shows the transaction"
    ))
}
