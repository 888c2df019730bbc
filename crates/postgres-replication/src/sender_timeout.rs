//! Decides the `wal_sender_timeout` of the relay's replication connections.
//!
//! A value that a user has set always applies, whether it comes from the relay's configuration, the
//! connection's options, the role, the database or the server. Only PostgreSQL's built-in default
//! is replaced. Zero means that the timeout is disabled.

use std::time::Duration;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;

/// Applies if nobody has set the timeout. It is shorter than PostgreSQL's default, because a relay
/// whose host has vanished keeps its slot for this long, and no standby can deliver meanwhile.
pub const DEFAULT: Duration = Duration::from_secs(30);

/// Returns the timeout that a new replication connection would get, if it logged in like `session`.
/// `configured` is the value in the relay's configuration.
pub async fn effective(
    session: &SqlSession,
    configured: Option<Duration>,
) -> Result<Duration, Failure> {
    if let Some(timeout) = configured {
        return Ok(timeout);
    }
    let sql = format!("SELECT {}::bigint", milliseconds_sql());
    let row = session.query_one("reading `wal_sender_timeout`", &sql, &[]).await?;
    Ok(Duration::from_millis(row.get::<_, i64>(0).unsigned_abs()))
}

/// Returns a statement that sets the timeout for the rest of a replication connection.
///
/// It also sets a value that the connection has inherited, so that a reload of the server's
/// configuration cannot change it. The relay derives its deadlines from the value once, and with a
/// shorter one, the server could give the slot to a standby while the relay still sends.
pub(super) fn apply_sql() -> String {
    format!("SELECT pg_catalog.set_config('wal_sender_timeout', {}, false)", milliseconds_sql())
}

/// Returns an SQL expression for the timeout in milliseconds, as text.
fn milliseconds_sql() -> String {
    format!(
        "(SELECT CASE source WHEN 'default' THEN '{}' ELSE setting END
          FROM pg_catalog.pg_settings WHERE name = 'wal_sender_timeout')",
        DEFAULT.as_millis()
    )
}
