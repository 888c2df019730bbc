//! Detects that the server has restarted or failed over since the relay read its progress.
//!
//! A promoted standby that lagged, or a server after a crash, reuses transaction IDs. An earlier
//! snapshot would count the rows of those transactions as processed, so it must be neither used nor
//! stored there. The statements that read rows or write the state therefore include the condition
//! of a [`ServerRun`].

use pgoutbox_postgres_client::{SqlSession, is_persistent};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::sabotage::{self, Fault};

/// The code of the failure that reports a restart or failover, after which only the stored state
/// can be trusted.
pub const RESTARTED: &str = "restarted";

const POSTMASTER_START_TIME: &str = "extract(epoch FROM pg_postmaster_start_time())";
/// When the statistics were last reset. Recovery from a backend's crash changes this time, but not
/// the postmaster's start time.
const STATISTICS_RESET_TIME: &str = "extract(epoch FROM pg_stat_get_bgwriter_stat_reset_time())";

const ERROR_CONTEXT: &str = "identifying the server";

/// One run of one server, from its start to its stop or crash. It holds an SQL condition that is
/// true only in that run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerRun(String);

impl ServerRun {
    /// Identifies the current run of the server. Call this outside a transaction, which a failure
    /// of the first query would abort.
    ///
    /// Also call it before reading the stored state. Behind a pooler, the server can change between
    /// two statements, so the opposite order could pair the old server's state with the new
    /// server's run.
    #[boxed]
    pub async fn read(session: &SqlSession) -> Result<Self, Failure> {
        match Self::identify_by(
            session,
            &format!("concat({POSTMASTER_START_TIME}, '/', {STATISTICS_RESET_TIME})"),
        )
        .await
        {
            // Managed services may permanently deny the statistics function.
            Err(failure) if is_persistent(&failure) => {
                Self::identify_by(session, &format!("{POSTMASTER_START_TIME}::text")).await
            }
            result => result,
        }
    }

    /// Evaluates the SQL `expression`, which returns a different string in each run, and returns
    /// the run that its current value identifies.
    async fn identify_by(session: &SqlSession, expression: &str) -> Result<Self, Failure> {
        let row = session.query_one(ERROR_CONTEXT, &format!("SELECT {expression}"), &[]).await?;
        Ok(Self::new(expression, row.get(0)))
    }

    /// Returns the run in which the SQL `expression` has this value.
    pub fn new(expression: &str, value: &str) -> Self {
        // This sabotage lets restarts go unnoticed.
        match sabotage::active(Fault::IgnoreIncarnation) {
            true => Self("true".to_owned()),
            false => Self(format!("{expression} = {}", literal(value))),
        }
    }

    /// Returns an SQL condition that holds only in this run.
    pub fn condition(&self) -> &str {
        &self.0
    }

    /// Fails with [`RESTARTED`] unless `is_same_run`, which is what a query returned for
    /// [`Self::condition`].
    pub fn require_same(is_same_run: bool) -> Result<(), Failure> {
        let message = "the server may have lost transactions: it restarted or failed over; resuming from `pgoutbox.relay`";
        if is_same_run { Ok(()) } else { Err(Failure::transient(message).code(RESTARTED)) }
    }

    /// Fails unless `session` is connected to this run of the server.
    pub async fn verify(&self, session: &SqlSession) -> Result<(), Failure> {
        let row = session.query_one(ERROR_CONTEXT, &format!("SELECT {}", self.0), &[]).await?;
        Self::require_same(row.get(0))
    }
}
