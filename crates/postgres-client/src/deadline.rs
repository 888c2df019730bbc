//! Computes how long an `SqlSession` waits for the server's response.
//!
//! `statement_timeout` cannot end a query on a frozen server, so the client needs a deadline of its
//! own. That deadline is always longer than any `statement_timeout` that may be in effect.

use std::time::Duration;

use parking_lot::Mutex;

use super::limits::Limits;

/// The `statement_timeout` with which every SQL session starts.
const DEFAULT_STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The extra time that the server gets to report its own timeout.
const GRACE: Duration = Duration::from_secs(5);
/// The wait for a statement that has no timeout (`statement_timeout = 0`).
pub(super) const UNLIMITED_WAIT: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Tracks the `statement_timeout` that the statements of one SQL session inherit.
#[derive(Debug)]
pub(super) struct Deadline(Mutex<InheritedTimeouts>);

/// The longest timeout that was set at each level.
#[derive(Debug)]
struct InheritedTimeouts {
    session: Duration,
    /// This is zero if no transaction is open, or if it has set no timeout.
    open_transaction: Duration,
}

impl Default for Deadline {
    fn default() -> Self {
        Self(Mutex::new(InheritedTimeouts {
            session: DEFAULT_STATEMENT_TIMEOUT,
            open_transaction: Duration::ZERO,
        }))
    }
}

impl Deadline {
    /// Returns how long to wait for each response to a statement with these limits.
    pub(super) fn response_timeout(&self, limits: Limits) -> Duration {
        let inherited = self.0.lock();
        longest_timeout(inherited.session.max(inherited.open_transaction), limits) + GRACE
    }

    /// Records that `limits` were applied with `SET`, and so last until the connection closes.
    pub(super) fn on_set_for_session(&self, limits: Limits) {
        let mut inherited = self.0.lock();
        inherited.session = longest_timeout(inherited.session, limits);
    }

    /// Records that `limits` were applied with `SET LOCAL`, and so last until the transaction ends.
    pub(super) fn on_set_for_transaction(&self, limits: Limits) {
        let mut inherited = self.0.lock();
        inherited.open_transaction = longest_timeout(inherited.open_transaction, limits);
    }

    pub(super) fn on_transaction_end(&self) {
        self.0.lock().open_transaction = Duration::ZERO;
    }
}

/// Returns the longest of `inherited` and the statement timeouts in `limits`. There can be two of
/// those; see [`Limits::followed_by`].
fn longest_timeout(inherited: Duration, limits: Limits) -> Duration {
    let or_unlimited = |timeout: Duration| if timeout.is_zero() { UNLIMITED_WAIT } else { timeout };
    limits.statement_timeouts().map(or_unlimited).fold(inherited, Duration::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_follows_the_statement_timeout() {
        let deadline = Deadline::default();
        let wait_seconds = |limits| (deadline.response_timeout(limits) - GRACE).as_secs();
        let timeout = |seconds| Limits::INHERITED.with_statement(Duration::from_secs(seconds));

        // A statement's own timeouts can lengthen the default of 30 s, but not shorten it.
        assert_eq!(wait_seconds(timeout(600)), 600);
        assert_eq!(wait_seconds(timeout(5).followed_by(timeout(600))), 600);
        assert_eq!(wait_seconds(timeout(5)), 30);

        // A timeout of the session is inherited from then on, and that of a transaction until it
        // ends.
        deadline.on_set_for_session(timeout(90));
        assert_eq!(wait_seconds(Limits::INHERITED), 90);
        deadline.on_set_for_transaction(timeout(3600));
        assert_eq!(wait_seconds(Limits::INHERITED), 3600);
        deadline.on_transaction_end();
        assert_eq!(wait_seconds(Limits::INHERITED), 90);
        assert_eq!(wait_seconds(timeout(0)), UNLIMITED_WAIT.as_secs());
    }
}
