//! Makes a persistent copy of another client's slot, which streams everything that the client has
//! not confirmed.

use std::time::Duration;

use pgoutbox_postgres_client::{Limits, Settings, SqlSession};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use super::{FAILOVER_VERSION, PID_AND_VERSION_SQL};
use crate::Connection;
use crate::quote::literal;

/// Creates the slot `name` as a copy of `original`, which may be in use. Unlike the creation of a
/// new slot, this waits for no transaction. `record_sql` runs as it does in [`super::create`].
///
/// The server does not copy the FAILOVER option, which [`enable_failover`] therefore sets.
pub async fn copy(
    session: &SqlSession,
    original: &str,
    name: &str,
    record_sql: &str,
) -> Result<(), Failure> {
    let sql = format!(
        "SELECT pg_copy_logical_replication_slot({}, {}, /* temporary */ false); {record_sql}",
        literal(original),
        literal(name)
    );
    let error_context = format!("copying slot `{original}` to `{name}`");
    session.query_text_rows(&error_context, Limits::INHERITED, &sql).await.map(drop)
}

/// Whether the server can synchronize slots to its standbys.
pub async fn supports_failover(session: &SqlSession) -> Result<bool, Failure> {
    let backend = session.query_one("reading the server version", PID_AND_VERSION_SQL, &[]).await?;
    let version: i32 = backend.get(1);
    Ok(version >= FAILOVER_VERSION)
}

/// Sets the FAILOVER option of the slot `name`. No SQL function does that, so this opens a
/// replication connection.
#[boxed]
pub async fn enable_failover(
    settings: &Settings,
    application_name: &'static str,
    wal_sender_timeout: Option<Duration>,
    name: &str,
) -> Result<(), Failure> {
    let settings = settings.clone();
    let action = format!("enable failover for slot `{name}`");
    let sql = format!("ALTER_REPLICATION_SLOT {} (FAILOVER true)", escape_identifier(name));
    let altering = tokio::task::spawn_blocking(move || {
        let mut connection = Connection::connect(&settings, application_name, wal_sender_timeout)?;
        connection.query(&action, &sql).map(drop)
    });
    altering
        .await
        .map_err(|error| Failure::fixable("enabling failover was aborted").cause(error))?
}
