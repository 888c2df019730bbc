//! Finds the tables that have no new rows, so that a poller with many tables can skip them.
//!
//! The poller normally checks its tables for new rows with the query in
//! [`nonempty`](super::nonempty), most of whose cost is planning. This filter runs before that
//! query, and avoids the planning by using prepared statements. It is disabled behind a connection
//! pooler, where the statements would stay in SQL sessions that other clients use.

use std::collections::BTreeSet;
use std::time::Duration;

use super::nonempty::TABLES_PER_STATEMENT;
use super::{PollingSetup, is_table_specific};
use crate::postgres::client::{
    HasSqlState as _, Limits, QuerySetting, Settings, SqlSession, SqlState, connect,
};
use crate::postgres::state::State;
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;

const ERROR_CONTEXT: &str = "checking for new rows";
/// The filter's statements prefer indexes, and reuse one plan for all executions. The short lock
/// timeout keeps a locked table from delaying the others.
const LIMITS: Limits =
    Limits::LOOKUP.with(QuerySetting::GenericPlan).with_lock(Duration::from_millis(20));
/// These errors mean that a prepared statement is missing or exists already, which reveals an
/// undetected pooler.
const SHARED_SESSION_ERRORS: [SqlState; 2] =
    [SqlState::INVALID_SQL_STATEMENT_NAME, SqlState::DUPLICATE_PSTATEMENT];

/// The filter's record of the statements that it has prepared on one connection. It must be reset
/// after a reconnect.
#[derive(Debug, Default)]
pub(super) struct Prefilter {
    /// The result of [`Self::is_direct`], or `None` before its first call.
    is_direct: Option<bool>,
    /// The query that is prepared for each chunk of tables, by the chunk's index, or `None` if
    /// there is none yet.
    prepared: Vec<Option<String>>,
}

impl Prefilter {
    /// Returns the OIDs of those `tables` that certainly have no new rows. A row is new if the
    /// table's progress does not cover it.
    ///
    /// The result is empty behind a pooler. It is also empty for so few tables that the caller can
    /// test them all with one ordinary statement.
    pub(super) async fn idle_tables(
        &mut self,
        session: &SqlSession,
        polling: &PollingSetup,
        state: &State,
        tables: &[&Table],
    ) -> Result<BTreeSet<u32>, Failure> {
        let mut idle = BTreeSet::new();
        if tables.len() <= TABLES_PER_STATEMENT || !self.is_direct(polling).await {
            return Ok(idle);
        }

        // `self.prepared` never shrinks, because the server keeps the statements of chunks that are
        // no longer used.
        let chunk_count = tables.len().div_ceil(TABLES_PER_STATEMENT);
        if self.prepared.len() < chunk_count {
            self.prepared.resize(chunk_count, None);
        }
        for (index, (chunk, prepared)) in
            tables.chunks(TABLES_PER_STATEMENT).zip(&mut self.prepared).enumerate()
        {
            match find_idle_in_chunk(
                session,
                &format!("pgoutbox_idle_{index}"),
                prepared,
                state,
                chunk,
            )
            .await
            {
                Ok(oids) => idle.extend(oids),
                Err(failure) if failure.is_any(&SHARED_SESSION_ERRORS) => {
                    self.is_direct = Some(false);
                    return Ok(BTreeSet::new());
                }
                // One table is unreadable, so none of its chunk counts as idle.
                Err(failure) if is_table_specific(&failure) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(idle)
    }

    /// Whether there is no pooler. The first call finds out by connecting with `may_be_pooled:
    /// false`, which fails behind a pooler.
    async fn is_direct(&mut self, polling: &PollingSetup) -> bool {
        if self.is_direct.is_none() {
            let direct = Settings { may_be_pooled: false, ..polling.settings.clone() };
            self.is_direct =
                Some(Box::pin(connect(&direct, &polling.application_name)).await.is_ok());
        }
        self.is_direct == Some(true)
    }
}

/// Runs the statement `name`, and returns the OIDs of the idle `tables`. `prepared` is the query
/// that is currently prepared under that name. It is replaced if the tables have changed.
async fn find_idle_in_chunk(
    session: &SqlSession,
    name: &str,
    prepared: &mut Option<String>,
    state: &State,
    tables: &[&Table],
) -> Result<Vec<u32>, Failure> {
    // This expression yields the OID if the name still refers to the table, and no row is from
    // transaction `$1` or later.
    let oid_if_idle = |table: &&Table| {
        let (xid, _order_column) = table.xid_and_order_sql()?;
        let name = table.name.sql();
        Some(format!(
            "CASE WHEN {} AND NOT EXISTS (SELECT FROM {name} WHERE {xid} >= $1) THEN {} END",
            table.has_same_oid_sql(),
            table.oid
        ))
    };
    let query = format!(
        "SELECT concat_ws(' ', {})",
        Vec::from_iter(tables.iter().filter_map(oid_if_idle)).join(", ")
    );

    let outdated = prepared.take_if(|previous| *previous != query);
    if outdated.is_some() {
        session.batch(ERROR_CONTEXT, &format!("DEALLOCATE {name}")).await?;
    }
    if prepared.is_none() {
        session
            .execute(ERROR_CONTEXT, LIMITS, &format!("PREPARE {name} (xid8) AS {query}"))
            .await?;
        *prepared = Some(query);
    }

    // Each table's progress is the snapshot up to which it was read. The transactions that were
    // running in that snapshot may have committed rows since, so the search starts at the
    // oldest `xmin` of those snapshots.
    let oldest =
        tables.iter().map(|table| state.progress(table.oid).snapshot.xmin()).min().unwrap_or(0);
    // `EXECUTE` takes its snapshot before it waits for a lock, and a table that is rewritten
    // meanwhile is empty in that snapshot. An earlier statement therefore takes the locks.
    let selects = tables.iter().map(|table| format!("SELECT FROM {}", table.name.sql()));
    let lock = format!("{} LIMIT 0", Vec::from_iter(selects).join(" UNION ALL "));
    let sql = format!("{lock}; EXECUTE {name} ('{oldest}')");
    let rows = session.query_text_rows(ERROR_CONTEXT, LIMITS, &sql).await?;
    let oids = rows.first().and_then(|row| row.get(0)).unwrap_or_default();
    Ok(oids.split(' ').filter_map(|oid| oid.parse().ok()).collect())
}
