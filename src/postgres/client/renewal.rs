//! The maximum age of an ordinary connection.

use std::time::Duration;

/// A smart shutdown is noticed after this long at the latest.
const RENEW: Duration = Duration::from_secs(60);

/// How long an ordinary connection is kept at most: a server in smart shutdown waits for it in
/// silence. Whoever wants a dead peer to be noticed sooner, by a shorter `wal_sender_timeout` for our
/// session, wants the same for a shutdown.
pub fn renew_after(wal_sender_timeout: Option<Duration>) -> Duration {
    wal_sender_timeout.unwrap_or(RENEW).min(RENEW)
}
