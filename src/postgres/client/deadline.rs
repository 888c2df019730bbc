//! How long the client waits for an answer. `statement_timeout` cannot end a query on a server that is frozen.

use std::time::Duration;

use parking_lot::Mutex;

use super::limits::Limits;

/// The sessions' `statement_timeout`.
const USUAL: Duration = Duration::from_secs(30);
/// For the server to report its own timeout.
const GRACE: Duration = Duration::from_secs(5);
/// Stands for a `statement_timeout` of 0.
pub(super) const UNLIMITED: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Follows the `statement_timeout` that the statements of one session inherit.
#[derive(Debug)]
pub(super) struct Deadline(Mutex<InheritedTimeouts>);

/// The longest timeout that was set at each level.
#[derive(Debug)]
struct InheritedTimeouts {
    session: Duration,
    open_transaction: Duration,
}

impl Default for Deadline {
    fn default() -> Self {
        Self(Mutex::new(InheritedTimeouts { session: USUAL, open_transaction: Duration::ZERO }))
    }
}

impl Deadline {
    /// The time to wait for each answer to a statement with these limits.
    pub(super) fn of(&self, limits: Limits) -> Duration {
        let inherited = self.0.lock();
        longest_timeout(inherited.session.max(inherited.open_transaction), limits) + GRACE
    }

    pub(super) fn on_set_for_session(&self, limits: Limits) {
        let mut inherited = self.0.lock();
        inherited.session = longest_timeout(inherited.session, limits);
    }

    pub(super) fn on_set_for_transaction(&self, limits: Limits) {
        let mut inherited = self.0.lock();
        inherited.open_transaction = longest_timeout(inherited.open_transaction, limits);
    }

    pub(super) fn on_transaction_end(&self) {
        self.0.lock().open_transaction = Duration::ZERO;
    }
}

fn longest_timeout(inherited: Duration, limits: Limits) -> Duration {
    let or_unlimited = |timeout: Duration| if timeout.is_zero() { UNLIMITED } else { timeout };
    limits.statement_timeouts().map(or_unlimited).fold(inherited, Duration::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_follows_the_statement_timeout() {
        let deadline = Deadline::default();
        let seconds = |limits| (deadline.of(limits) - GRACE).as_secs();
        let timeout = |seconds| Limits::INHERITED.with_statement(Duration::from_secs(seconds));
        assert_eq!(seconds(timeout(600)), 600);
        assert_eq!(seconds(timeout(5).followed_by(timeout(600))), 600);
        assert_eq!(seconds(timeout(5)), 30);
        deadline.on_set_for_session(timeout(90));
        assert_eq!(seconds(Limits::INHERITED), 90);
        deadline.on_set_for_transaction(timeout(3600));
        assert_eq!(seconds(Limits::INHERITED), 3600);
        deadline.on_transaction_end();
        assert_eq!(seconds(Limits::INHERITED), 90);
        assert_eq!(seconds(timeout(0)), UNLIMITED.as_secs());
    }
}
