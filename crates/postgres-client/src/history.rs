//! Remembers the logins that were made with one connection string. Later connections use this to
//! try the last primary first, to notice a failover, and to tell a password rotation from a wrong
//! password.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_primitives::sabotage;
use tokio::sync::watch;
use tokio::time::Instant;

use super::settings::Host;

/// How long a rejected password is retried, so that its file or command can catch up with a
/// rotation.
const PASSWORD_ROTATION_GRACE: Duration = Duration::from_secs(60);

/// A server's host and port.
pub(super) type Address = (Host, u16);

/// The outcome of recent logins. All clones of a `Settings` share it. Any two histories compare as
/// equal, so that comparing settings ignores them.
#[derive(Clone, Debug, Default)]
pub struct LoginHistory {
    last_server: watch::Sender<Option<Address>>,
    /// When the password was first rejected, or `None` if that has not happened since the last
    /// successful login.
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

    pub(super) fn record_login(&self, server: Address) {
        *self.rejected_since.lock() = None;
        self.last_server.send_if_modified(|last| {
            let has_changed = last.as_ref() != Some(&server);
            *last = Some(server);
            has_changed
        });
    }

    /// Returns once a login has succeeded on another server than `server`.
    pub(super) async fn wait_for_login_elsewhere(&self, server: &Address) {
        let is_other = |last: &Option<Address>| last.as_ref().is_some_and(|last| last != server);
        drop(self.last_server.subscribe().wait_for(is_other).await);
    }

    /// Records a rejected password, and returns whether that may be a rotation in progress. That
    /// requires an earlier successful login, and lasts for [`PASSWORD_ROTATION_GRACE`].
    pub(super) fn record_rejection_and_check_rotation(&self) -> bool {
        let since = *self.rejected_since.lock().get_or_insert_with(Instant::now);
        let has_logged_in = self.last_server().is_some();
        // `max_wait` is unlimited unless a test shortens it.
        has_logged_in && since.elapsed() < PASSWORD_ROTATION_GRACE.min(sabotage::max_wait())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_password_that_has_worked_is_retried_and_only_for_a_while() {
        let history = LoginHistory::default();
        assert!(!history.record_rejection_and_check_rotation());
        let port = 1;
        history.record_login((Host::Tcp("db".into()), port));
        assert!(history.record_rejection_and_check_rotation());
        tokio::time::advance(PASSWORD_ROTATION_GRACE).await;
        assert!(!history.record_rejection_and_check_rotation());
    }
}
