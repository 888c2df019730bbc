//! Runs DDL that needs a lock on one of the application's tables.
//!
//! The application's writers queue behind a statement that waits for such a lock. Each attempt
//! therefore waits only briefly, and is retried with backoff.

use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::show_duration;
use tokio::time::{Instant, sleep};

use super::error::LOCK_NOT_AVAILABLE;
use super::limits::Limits;
use super::session::SqlSession;

const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(200), longest: Duration::from_secs(2) };

/// The query that the fix suggests for finding the transactions that hold the lock.
const OLDEST_TRANSACTIONS: &str = "\
SELECT pid, xact_start, query FROM pg_stat_activity WHERE datname = current_database() ORDER BY xact_start LIMIT 5";

impl SqlSession {
    /// Runs `sql` as one transaction that waits `LOCK_TIMEOUT` for a lock, and retries it for up to
    /// `timeout`.
    #[boxed]
    pub async fn ddl(&self, doing: &str, sql: &str, timeout: Duration) -> Result<(), Failure> {
        self.ddl_with_limits(doing, Limits::INHERITED, sql, timeout).await
    }

    /// Runs `sql` like [`ddl`](Self::ddl), but with the timeouts in `limits` instead of those that
    /// it would inherit from the SQL session. The lock timeout is always `LOCK_TIMEOUT`,
    /// whatever `limits` says.
    #[boxed]
    pub async fn ddl_with_limits(
        &self,
        doing: &str,
        limits: Limits,
        sql: &str,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let limits = limits.with_lock(LOCK_TIMEOUT);
        let began = Instant::now();
        let mut retries = 0;
        loop {
            match self.execute(doing, limits, sql).await {
                Err(failure) if failure.error_code() == Some(LOCK_NOT_AVAILABLE) => {}
                done => return done,
            }
            if began.elapsed() >= timeout {
                return Err(still_locked_failure(doing, timeout));
            }
            sleep(RETRY_BACKOFF.jittered_delay(retries)).await;
            retries += 1;
        }
    }
}

fn still_locked_failure(doing: &str, timeout: Duration) -> Failure {
    let timeout = show_duration(timeout);
    Failure::transient(format!("{doing}: other transactions kept a table locked for {timeout}"))
        .code(LOCK_NOT_AVAILABLE)
        .fix(format!("repeat the command once they have ended; `{OLDEST_TRANSACTIONS}` lists them"))
}
