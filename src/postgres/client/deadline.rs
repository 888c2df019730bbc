//! How long the client waits for an answer. `statement_timeout` cannot end a query on a server that is frozen.

use std::time::Duration;

use parking_lot::Mutex;

use crate::primitives::unit::parse_duration;

/// The sessions' `statement_timeout`.
const USUAL: Duration = Duration::from_secs(30);
/// For the server to report its own timeout.
const GRACE: Duration = Duration::from_secs(5);
/// Stands for a `statement_timeout` of 0.
pub(super) const UNLIMITED: Duration = Duration::from_secs(7 * 24 * 60 * 60);

const SETTING: &str = "statement_timeout = ";

/// Follows the `statement_timeout` that a session's SQL sets, so that the two limits cannot disagree.
#[derive(Debug)]
pub(super) struct Deadline(Mutex<Duration>);

impl Default for Deadline {
    fn default() -> Self {
        Self(Mutex::new(USUAL))
    }
}

impl Deadline {
    /// The time to wait for each answer to `sql`.
    pub(super) fn of(&self, sql: &str) -> Duration {
        let mut session = self.0.lock();
        let mut longest = *session;
        for (at, _) in sql.match_indices(SETTING) {
            let (before, after) = sql.split_at(at);
            let Some(timeout) = after.strip_prefix(SETTING).and_then(value) else { continue };
            longest = longest.max(timeout);
            // A local setting outlasts this call only in a transaction that stays open.
            if before.ends_with("SET ") || before.contains("BEGIN") {
                *session = longest;
            }
        }
        longest + GRACE
    }
}

/// `'10min'`, `'5s'`, or milliseconds.
fn value(text: &str) -> Option<Duration> {
    let text = text.split([';', ' ', '\n']).next()?.trim_matches('\'');
    match text.parse() {
        Ok(0) => Some(UNLIMITED),
        Ok(millis) => Some(Duration::from_millis(millis).min(UNLIMITED)),
        Err(_) => parse_duration(text).map(|it| it.min(UNLIMITED)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_follows_the_statement_timeout() {
        let deadline = Deadline::default();
        let seconds = |sql| (deadline.of(sql) - GRACE).as_secs();
        assert_eq!(seconds("SET LOCAL statement_timeout = '10min'; SELECT"), 600);
        assert_eq!(seconds("SET LOCAL statement_timeout = '5s'; SELECT"), 30);
        assert_eq!(seconds("SET statement_timeout = 90000; SET lock_timeout = 0"), 90);
        assert_eq!(seconds("SELECT"), 90);
        assert_eq!(seconds("BEGIN; SET LOCAL statement_timeout = '1h'"), 3600);
        assert_eq!(seconds("SELECT"), 3600);
        assert_eq!(seconds("SET statement_timeout = 0"), UNLIMITED.as_secs());
    }
}
