//! Tests the relay's SQL and replication connections to PostgreSQL: TLS, authentication, connection
//! strings, failover, and independence from the server's settings. This file holds what the
//! submodules share.

mod server_settings;
mod failover;
mod iam;
mod libpq;
mod login;
mod sender_timeout;
mod tls;

use pgoutbox_postgres_client as postgres;
use pgoutbox_postgres_client::{Settings as ConnectionSettings, SqlSession};
use pgoutbox_postgres_replication::Connection;
use pgoutbox_primitives::failure::Failure;

use crate::support::{Database, Settings, Sql, Topics, kafka_brokers, wait_until};

/// The `application_name` of the connections that these tests open directly.
const APPLICATION_NAME: &str = "pgoutbox tests";

/// Returns the settings of a relay named `orders` that connects to `url` and prints its events, so
/// it needs no broker.
fn settings_for_url(database: &Database, url: &str) -> Settings {
    Settings::new(database, &Topics::new(&kafka_brokers(), "connection"))
        .with("source.postgres.url", url)
        .with("sinks", serde_json::json!({"events": {"stdout": {}}}))
}

/// Opens an SQL session and a replication connection, and panics if either fails.
async fn connect_both(url: &str) -> (SqlSession, Connection) {
    let password = None;
    let settings = ConnectionSettings::parse(url, password).unwrap();
    let sql_session = postgres::connect(&settings, APPLICATION_NAME).await.unwrap();
    let wal_sender_timeout = None;
    let replication =
        move || Connection::connect(&settings, APPLICATION_NAME, wal_sender_timeout).unwrap();
    (sql_session, tokio::task::spawn_blocking(replication).await.unwrap())
}

/// Returns the failures of an SQL connection and a replication connection, in that order. Panics if
/// either succeeds.
async fn connection_failures(url: &str) -> [Failure; 2] {
    let password = None;
    let settings = ConnectionSettings::parse(url, password).unwrap();
    let sql_failure = postgres::connect(&settings, APPLICATION_NAME).await.unwrap_err();
    let wal_sender_timeout = None;
    let replication =
        move || Connection::connect(&settings, APPLICATION_NAME, wal_sender_timeout).unwrap_err();
    [sql_failure, tokio::task::spawn_blocking(replication).await.unwrap()]
}

/// Waits until the relay has exactly three connections, and returns whether each uses TLS. The SQL
/// sessions of the WAL guard and the slot monitor come first, and the replication connection is
/// last.
async fn tls_use_per_connection(sql: &Sql) -> [bool; 3] {
    wait_until("three connections", async || {
        let query = "SELECT s.ssl FROM pg_stat_ssl s JOIN pg_stat_activity a USING (pid)
                     WHERE a.application_name LIKE 'pgoutbox:orders%'
                     ORDER BY a.backend_type = 'walsender'";
        let rows = sql.rows(query).await;
        let encrypted: Vec<bool> = rows.iter().map(|row| row[0].as_deref() == Some("t")).collect();
        encrypted.try_into().ok()
    })
    .await
}
