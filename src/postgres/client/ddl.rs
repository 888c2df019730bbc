//! DDL that needs a lock on one of the application's tables. Writers queue behind a statement that waits for such a lock.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::error::LOCKED;
use super::limits::Limits;
use super::session::SqlSession;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::primitives::unit::show_duration;

const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY: Pauses = Pauses { first: Duration::from_millis(200), longest: Duration::from_secs(2) };

const OLDEST_TRANSACTIONS: &str = "\
SELECT pid, xact_start, query FROM pg_stat_activity WHERE datname = current_database() ORDER BY xact_start LIMIT 5";

impl SqlSession {
    /// Runs `sql` as one transaction that waits 500 ms for a lock, and retries it for up to `timeout`.
    pub async fn ddl(&self, doing: &str, sql: &str, timeout: Duration) -> Result<(), Failure> {
        self.ddl_with_limits(doing, Limits::INHERITED, sql, timeout).await
    }

    /// Like [`ddl`](Self::ddl), whose lock timeout replaces that of `limits`.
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
                Err(failure) if failure.peer_code() == Some(LOCKED) => {}
                done => return done,
            }
            if began.elapsed() >= timeout {
                return Err(still_locked(doing, timeout));
            }
            sleep(RETRY.after(retries)).await;
            retries += 1;
        }
    }
}

fn still_locked(doing: &str, timeout: Duration) -> Failure {
    let timeout = show_duration(timeout);
    Failure::transient(format!("{doing}: other transactions kept a table locked for {timeout}"))
        .code(LOCKED)
        .fix(format!("repeat the command once they have ended; `{OLDEST_TRANSACTIONS}` lists them"))
}
