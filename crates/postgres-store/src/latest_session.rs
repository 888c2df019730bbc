//! Remembers this process's latest session, which decides whether a background job may delete rows
//! by this relay's configuration.
//!
//! Instances can have different configurations, as in a rollout, and a deletion cannot be undone.
//! So only the one that ran the latest session deletes, which the stored epoch proves. That session
//! may have ended, so a halted relay continues until another process takes over.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use crate::parked::EpochClaim;

/// The latest session that this process has run with its current configuration. Clones share their
/// state.
#[derive(Clone, Debug, Default)]
pub struct LatestSession {
    /// The session's claim and the time of its start. This is `None` before the first session.
    claim: Arc<Mutex<Option<(EpochClaim, Instant)>>>,
}

impl LatestSession {
    /// Records that a session has started under `claim`.
    pub(super) fn record(&self, claim: EpochClaim) {
        *self.claim.lock() = Some((claim, Instant::now()));
    }

    pub(super) fn claim(&self) -> Option<EpochClaim> {
        self.claim.lock().as_ref().map(|(claim, _)| claim.clone())
    }

    /// Returns the session's epoch, or `None` before the first session.
    pub fn epoch(&self) -> Option<i64> {
        self.claim.lock().as_ref().map(|(claim, _)| claim.epoch)
    }

    /// Returns how long ago the session started, or zero before the first session.
    pub fn age(&self) -> Duration {
        self.claim.lock().as_ref().map_or(Duration::ZERO, |(_, started)| started.elapsed())
    }

    /// Returns whether there was a session, and its epoch is still the stored one.
    pub async fn is_current(&self, session: &SqlSession) -> Result<bool, Failure> {
        let Some(claim) = self.claim() else { return Ok(false) };
        let sql = format!("SELECT {}", claim.has_epoch_sql());
        Ok(session.query_one("checking the relay's epoch", &sql, &[]).await?.get(0))
    }
}
