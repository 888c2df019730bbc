//! Decides whether the background task may delete rows by this relay's configuration.
//!
//! Instances can have different configurations, as in a rollout, and a deletion cannot be undone.
//! So only the one that ran the latest session deletes, which the stored lease proves. That session
//! may have ended, so a halted relay continues until another process takes over.

use std::sync::Arc;

use pgoutbox_primitives::failure::Failure;
use tokio::sync::Mutex;

use super::preflight::GroupConnection;
use super::store::lease::Lease;

/// The lease of the latest session that this process has run with its current configuration. Clones
/// share their state.
#[derive(Clone, Debug, Default)]
pub struct LatestLease {
    /// This is `None` before the first session.
    lease: Arc<parking_lot::Mutex<Option<Arc<Mutex<Lease>>>>>,
}

impl LatestLease {
    /// Records that a session has started under `lease`.
    pub fn record(&self, lease: Arc<Mutex<Lease>>) {
        *self.lease.lock() = Some(lease);
    }

    pub(super) fn has_had_session(&self) -> bool {
        self.lease.lock().is_some()
    }

    /// Returns whether there was a session, and nobody has taken the lease since it began.
    pub(super) async fn is_current(&self, connected: &GroupConnection) -> Result<bool, Failure> {
        let lease = self.lease.lock().clone();
        let Some(lease) = lease else { return Ok(false) };
        let row = connected.read_lease(&connected.own_state()).await?;
        let is_current = lease.lock().await.was_last_to_write(&row);
        Ok(is_current)
    }
}
