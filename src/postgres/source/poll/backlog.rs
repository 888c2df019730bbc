//! How much of the polled tables is still to be sent.

use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;

use super::is_of_table;
use super::probe::{CHUNK, probe};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::store::Stored;
use crate::postgres::store::state::State;
use crate::postgres::table::{Catalog, PgSnapshot, Progress, Table};
use crate::primitives::failure::Failure;

/// More rows of a table are not counted.
const MOST: u64 = 100_000;
/// Probing many tables is costly, so an empty backlog is cached for a second per [`CHUNK`], up to this long.
const MAX_CACHE_AGE: Duration = Duration::from_secs(30);

/// Rows that are not known to be settled.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    /// At most 100,000 of each table.
    pub rows: u64,
    /// Since the oldest was written, as far as the tables say so; 0 if there is none.
    pub oldest_seconds: Option<f64>,
}

/// The backlog of one table, as the server reports it.
#[derive(Deserialize)]
struct BacklogRow {
    rows: u64,
    /// This is text because the age can be infinite, which a JSON number cannot.
    oldest_seconds: Option<String>,
}

/// Counts only if something may have changed.
#[derive(Debug, Default)]
pub struct BacklogCounter {
    /// A snapshot in which the backlog was empty, with the relay's epoch.
    empty_at: Option<(PgSnapshot, i64)>,
    cached_until: Option<Instant>,
}

impl Backlog {
    pub const EMPTY: Self = Self { rows: 0, oldest_seconds: Some(0.0) };
}

impl BacklogCounter {
    /// Whether the backlog still counts as empty: the result is cached, or only a lease renewal has been committed since.
    pub async fn is_idle(
        &mut self,
        session: &SqlSession,
        stored: &Stored,
    ) -> Result<bool, Failure> {
        let Some((before, epoch)) = self.empty_at.take() else { return Ok(false) };
        let now = Progress::now(session).await?.snapshot;
        let is_idle = epoch == stored.row.epoch
            && before.ended_until(&now).all(|xid| Some(xid) == stored.writer());
        self.empty_at = Some((if is_idle { now } else { before }, epoch));
        Ok(is_idle || self.cached_until.is_some_and(|until| Instant::now() < until))
    }

    pub async fn count(
        &mut self,
        session: &SqlSession,
        stored: &Stored,
        state: &State,
        catalog: &Catalog,
    ) -> Result<Backlog, Failure> {
        let now = Progress::now(session).await?.snapshot;
        let mut tables: Vec<_> = catalog
            .tables
            .values()
            .map(|table| (&**table, state.pending(table).to_string()))
            .collect();
        if tables.len() > 1 {
            let found = probe(session, &tables).await?;
            tables.retain(|(table, _)| found.get(&table.oid) != Some(&false));
        }
        let mut backlog = Backlog::EMPTY;
        let mut is_complete = true;
        for (table, condition) in tables {
            match count(session, table, &condition).await {
                Ok(Backlog { rows: 0, .. }) => {}
                Ok(Backlog { rows, oldest_seconds }) => {
                    backlog.rows += rows;
                    backlog.oldest_seconds =
                        backlog.oldest_seconds.zip(oldest_seconds).map(|(a, b)| a.max(b));
                }
                // It is reported as a gap.
                Err(failure)
                    if is_of_table(&failure)
                        && (!table.is_named || state.pin_of(table.oid).is_some()) =>
                {
                    is_complete = false;
                }
                Err(failure) => return Err(failure),
            }
        }
        self.empty_at = (is_complete && backlog.rows == 0).then_some((now, stored.row.epoch));
        let age = Duration::from_secs((catalog.tables.len() / CHUNK) as u64);
        self.cached_until = Some(Instant::now() + age.min(MAX_CACHE_AGE));
        Ok(backlog)
    }
}

async fn count(session: &SqlSession, table: &Table, condition: &str) -> Result<Backlog, Failure> {
    let sql = format!(
        "SELECT count(*) AS rows, extract(epoch FROM clock_timestamp() - min(created_at))::text AS oldest_seconds
         FROM (SELECT {}::timestamptz AS created_at FROM {} WHERE {condition} LIMIT {MOST}) AS unsent",
        table.created_at_sql().unwrap_or("NULL".to_owned()), table.name.sql()
    );
    let doing = format!("counting new rows of `{}`", table.name);
    let limits =
        Limits::LOOKUP.with_statement(Duration::from_secs(5)).with_lock(Duration::from_secs(1));
    let found: BacklogRow = session.fetch_one(&doing, limits, &sql).await?;
    let oldest_seconds = found.oldest_seconds.and_then(|age| age.parse().ok());
    Ok(Backlog { rows: found.rows, oldest_seconds })
}
