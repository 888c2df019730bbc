//! What the connections made from one connection string have learned about its servers.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::settings::Host;
use crate::primitives::sabotage;

/// How long a rejected password is retried, so that its file or command can catch up with a rotation.
const ROTATION: Duration = Duration::from_secs(60);

pub(super) type Address = (Host, u16);

/// Shared by all copies of the settings, and ignored when they are compared.
#[derive(Clone, Debug, Default)]
pub struct LoginHistory {
    last_server: watch::Sender<Option<Address>>,
    rejected_since: Arc<Mutex<Option<Instant>>>,
}

impl PartialEq for LoginHistory {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for LoginHistory {}

impl LoginHistory {
    /// The server of the last successful login.
    pub(super) fn last_server(&self) -> Option<Address> {
        self.last_server.borrow().clone()
    }

    pub(super) fn logged_in(&self, server: Address) {
        *self.rejected_since.lock() = None;
        self.last_server.send_if_modified(|last| last.replace(server.clone()) != Some(server));
    }

    /// Returns once a login has succeeded on another server than `server`.
    pub(super) async fn moved_from(&self, server: &Address) {
        let is_other = |last: &Option<Address>| last.as_ref().is_some_and(|last| last != server);
        drop(self.last_server.subscribe().wait_for(is_other).await);
    }

    /// Records a rejected password, and returns whether that may be a rotation in progress.
    pub(super) fn may_be_rotating(&self) -> bool {
        let since = *self.rejected_since.lock().get_or_insert_with(Instant::now);
        self.last_server().is_some() && since.elapsed() < ROTATION.min(sabotage::max_wait())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_password_that_has_worked_is_retried_and_only_for_a_while() {
        let history = LoginHistory::default();
        assert!(!history.may_be_rotating());
        history.logged_in((Host::Tcp("db".into()), 1));
        assert!(history.may_be_rotating());
        tokio::time::advance(ROTATION).await;
        assert!(!history.may_be_rotating());
    }
}
