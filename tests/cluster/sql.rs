//! Runs the cluster test's queries as the PostgreSQL superuser, each on a new connection to a local
//! port.

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::{Client, Error, NoTls, SimpleQueryMessage};

use crate::Result;
use crate::common::blocking::RUNTIME;

pub fn url(port: u16) -> String {
    format!("postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable")
}

pub async fn connect(port: u16) -> std::result::Result<Client, Error> {
    let (client, connection) = tokio_postgres::connect(&url(port), NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Runs `sql`, and returns the first column of each row as text. NULL becomes the empty string.
pub fn column(port: u16, sql: &str) -> Result<Vec<String>> {
    let query = async { connect(port).await?.simple_query(sql).await };
    let messages = RUNTIME.block_on(async { timeout(Duration::from_secs(20), query).await })?;
    let messages = messages.map_err(|error| format!("`{sql}`: {error:?}"))?;
    let first = |message: &SimpleQueryMessage| match message {
        SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or_default().to_owned()),
        _ => None,
    };
    Ok(messages.iter().filter_map(first).collect())
}

/// Runs `sql`, and returns the first column of the first row, or the empty string if there is no
/// row.
pub fn value(port: u16, sql: &str) -> Result<String> {
    Ok(column(port, sql)?.into_iter().next().unwrap_or_default())
}
