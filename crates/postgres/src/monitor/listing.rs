//! Lists `pg_wal` for the slot monitor, on servers that allow it.
//!
//! A managed service such as Aurora may reject `pg_ls_waldir` even if the role has the privilege to
//! call it. The listing only refines the estimates of the WAL's size and age, so its failure never
//! fails a sample.

use std::time::Duration;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::lsn::Lsn;
use tokio::time::Instant;

use super::look::{WalFiles, wal_files};

/// How long to wait after a failed listing, so that the server does not log an error for every
/// sample.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Lists `pg_wal`, and pauses after a failure.
#[derive(Debug, Default)]
pub(super) struct WalLister {
    /// When the latest failure happened, and its message.
    last_failure: Option<(Instant, String)>,
}

impl WalLister {
    /// Measures `pg_wal` and the age of the segment that contains `position`, or returns why that
    /// is not possible.
    pub(super) async fn list(
        &mut self,
        session: &SqlSession,
        position: Lsn,
    ) -> Result<WalFiles, String> {
        if let Some((failed_at, message)) = &self.last_failure
            && failed_at.elapsed() < RETRY_INTERVAL
        {
            return Err(message.clone());
        }

        let listing = wal_files(session, position).await.map_err(|failure| failure.to_string());
        if let Err(message) = &listing {
            self.last_failure = Some((Instant::now(), message.clone()));
        }
        listing
    }
}
