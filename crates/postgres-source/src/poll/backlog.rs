//! Counts the rows of the polled tables that are still to be sent, which the monitor reports as the
//! relay's backlog.
//!
//! An empty result is remembered, so that the tables of an idle database are not queried again.

use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_state::{State, TablePlan};
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_table::{Catalog, PgSnapshot, Progress, Table};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;
use tokio::time::Instant;

use super::is_table_specific;
use super::nonempty::{TABLES_PER_STATEMENT, find_nonempty_tables};

const MAX_COUNTED_ROWS_PER_TABLE: u64 = 100_000;
/// Probing many tables is costly, so an empty backlog is cached for one second per
/// [`TABLES_PER_STATEMENT`] tables, but no longer than this.
const MAX_CACHE_AGE: Duration = Duration::from_secs(30);

/// The rows that are not known to be settled.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    /// The number of rows. At most [`MAX_COUNTED_ROWS_PER_TABLE`] are counted in each table.
    pub rows: u64,
    /// The age of the oldest row, or 0 if there is no row. It is `None` if a table's rows have no
    /// creation time.
    pub oldest_seconds: Option<f64>,
}

/// The backlog of one table, as the server reports it.
#[derive(Deserialize)]
struct BacklogRow {
    rows: u64,
    /// This is text because the age can be infinite, which a JSON number cannot.
    oldest_seconds: Option<String>,
}

/// Counts the backlog, and remembers an empty result so that the caller can skip the next count.
#[derive(Debug, Default)]
pub struct BacklogCounter {
    /// A snapshot in which the backlog was empty, and the relay's epoch at that time.
    empty_at: Option<(PgSnapshot, i64)>,
    /// Until this time, an empty backlog is assumed to stay empty even if transactions commit.
    cached_until: Option<Instant>,
}

impl Backlog {
    pub const EMPTY: Self = Self { rows: 0, oldest_seconds: Some(0.0) };
}

impl BacklogCounter {
    /// Whether a backlog that was last found empty still counts as empty. It does while that result
    /// is cached, or if the only new commit is the renewal of the relay's lease.
    #[boxed]
    pub async fn is_idle(
        &mut self,
        session: &SqlSession,
        stored: &StoredState,
    ) -> Result<bool, Failure> {
        let Some((before, epoch)) = self.empty_at.take() else { return Ok(false) };
        let now = Progress::now(session).await?.snapshot;
        // `stored.writer_xid()` is the transaction that last wrote the relay's state, as a lease
        // renewal does.
        let is_idle = epoch == stored.row.epoch
            && before.newly_visible_in(&now).all(|xid| Some(xid) == stored.writer_xid());
        let empty_snapshot = if is_idle { now } else { before };
        self.empty_at = Some((empty_snapshot, epoch));
        Ok(is_idle || self.cached_until.is_some_and(|until| Instant::now() < until))
    }

    /// Counts the backlog of the configured tables, and of the replaced ones that are still to be
    /// finished. `state` selects the unsent rows, and `stored` only supplies the epoch.
    #[boxed]
    pub async fn count(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
        stored: &StoredState,
        state: &State,
        catalog: &Catalog,
    ) -> Result<Backlog, Failure> {
        let now = Progress::now(session).await?.snapshot;
        let replaced = catalog.unconfigured.values().filter(|table| {
            matches!(state.plan_for(source, catalog, table), TablePlan::FinishReplaced { .. })
        });
        let mut tables: Vec<_> = catalog
            .tables
            .values()
            .chain(replaced)
            .map(|table| (&**table, state.pending_sql(table).to_string()))
            .collect();
        if tables.len() > 1 {
            // Rule out the tables without unsettled rows, which takes fewer statements than
            // counting each. A table that could not be read is missing from `has_rows`, and so is
            // kept.
            let has_rows = find_nonempty_tables(session, &tables).await?;
            tables.retain(|(table, _)| has_rows.get(&table.oid) != Some(&false));
        }

        let mut backlog = Backlog::EMPTY;
        let mut is_complete = true;
        for (table, condition) in tables {
            match count_table(session, table, &condition).await {
                Ok(Backlog { rows: 0, .. }) => {}
                Ok(Backlog { rows, oldest_seconds }) => {
                    backlog.rows += rows;
                    backlog.oldest_seconds =
                        backlog.oldest_seconds.zip(oldest_seconds).map(|(a, b)| a.max(b));
                }
                // An unreadable table does not fail the whole count if it is pinned, or was found
                // by a pattern instead of being configured by name. The relay
                // reports such a table separately, as having a gap.
                Err(failure)
                    if is_table_specific(&failure)
                        && (!table.is_named || state.pin_of(table.oid).is_some()) =>
                {
                    is_complete = false;
                }
                Err(failure) => return Err(failure),
            }
        }

        self.empty_at = (is_complete && backlog.rows == 0).then_some((now, stored.row.epoch));
        let cache_duration =
            Duration::from_secs((catalog.tables.len() / TABLES_PER_STATEMENT) as u64);
        self.cached_until = Some(Instant::now() + cache_duration.min(MAX_CACHE_AGE));
        Ok(backlog)
    }
}

/// Counts the rows of one table that meet the SQL `condition`.
async fn count_table(
    session: &SqlSession,
    table: &Table,
    condition: &str,
) -> Result<Backlog, Failure> {
    let sql = format!(
        "SELECT count(*) AS rows, extract(epoch FROM clock_timestamp() - min(created_at))::text AS oldest_seconds
         FROM (SELECT {}::timestamptz AS created_at FROM {} WHERE {condition} LIMIT {MAX_COUNTED_ROWS_PER_TABLE}) AS unsent",
        table.created_at_sql().unwrap_or("NULL".to_owned()), table.name.sql()
    );
    let error_context = format!("counting new rows of `{}`", table.name);
    // `LOOKUP` makes the planner prefer an index.
    let limits =
        Limits::LOOKUP.with_statement(Duration::from_secs(5)).with_lock(Duration::from_secs(1));
    let found: BacklogRow = session.fetch_one(&error_context, limits, &sql).await?;
    let oldest_seconds = found.oldest_seconds.and_then(|age| age.parse().ok());
    Ok(Backlog { rows: found.rows, oldest_seconds })
}
