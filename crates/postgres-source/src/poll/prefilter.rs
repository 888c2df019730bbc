//! Finds the tables that have no new rows, so that a poller with many tables can skip them.
//!
//! The poller normally checks its tables for new rows with the query in
//! [`nonempty`](super::nonempty), most of whose cost is planning. This filter runs before that
//! query, and avoids the planning by using prepared statements. It is disabled behind a connection
//! pooler, where the statements would stay in SQL sessions that other clients use.

use std::collections::BTreeSet;
use std::time::Duration;

use pgoutbox_postgres_client::{Limits, QuerySetting, Recurring, SqlSession};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;

use super::is_table_specific;
use super::nonempty::TABLES_PER_STATEMENT;

const ERROR_CONTEXT: &str = "checking for new rows";
/// The filter's statements prefer indexes, and reuse one plan for all executions. The short lock
/// timeout keeps a locked table from delaying the others.
const LIMITS: Limits =
    Limits::LOOKUP.with(QuerySetting::GenericPlan).with_lock(Duration::from_millis(20));

/// Returns the OIDs of those `tables` that certainly have no new rows. A row is new if the table's
/// progress does not cover it.
///
/// The result is empty behind a pooler. It is also empty for so few tables that the caller can test
/// them all with one ordinary statement.
pub(super) async fn find_idle_tables(
    session: &SqlSession,
    state: &State,
    tables: &[&Table],
) -> Result<BTreeSet<u32>, Failure> {
    let mut idle = BTreeSet::new();
    if tables.len() <= TABLES_PER_STATEMENT || !session.is_dedicated() {
        return Ok(idle);
    }
    for (index, chunk) in tables.chunks(TABLES_PER_STATEMENT).enumerate() {
        let statement = Recurring::new(session, format!("idle_{index}"));
        match find_idle_in_chunk(session, statement, state, chunk).await {
            Ok(oids) => idle.extend(oids),
            // One table is unreadable, so none of its chunk counts as idle.
            Err(failure) if is_table_specific(&failure) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(idle)
}

/// Returns the OIDs of the idle `tables`.
async fn find_idle_in_chunk(
    session: &SqlSession,
    mut statement: Recurring,
    state: &State,
    tables: &[&Table],
) -> Result<Vec<u32>, Failure> {
    // Each table's progress is the snapshot up to which it was read. The transactions that were
    // running in that snapshot may have committed rows since, so the search starts at the
    // oldest `xmin` of those snapshots.
    let oldest =
        tables.iter().map(|table| state.progress(table.oid).snapshot.xmin()).min().unwrap_or(0);
    let oldest = statement.argument(format!("'{oldest}'"), "xid8");

    // This expression yields the OID if the name still refers to the table, and no row is from
    // transaction `oldest` or later.
    let oid_if_idle = |table: &&Table| {
        let (xid, _order_column) = table.xid_and_order_sql()?;
        let name = table.name.sql();
        Some(format!(
            "CASE WHEN {} AND NOT EXISTS (SELECT FROM {name} WHERE {xid} >= {oldest}) THEN {} END",
            table.has_same_oid_sql(),
            table.oid
        ))
    };
    let query = format!(
        "SELECT concat_ws(' ', {})",
        Vec::from_iter(tables.iter().filter_map(oid_if_idle)).join(", ")
    );

    let names = Vec::from_iter(tables.iter().map(|table| table.name.sql()));
    let sql = statement.into_sql(session, ERROR_CONTEXT, LIMITS, &names, query).await?;
    let rows = session.query_text_rows(ERROR_CONTEXT, LIMITS, &sql).await?;
    let oids = rows.first().and_then(|row| row.get(0)).unwrap_or_default();
    Ok(oids.split(' ').filter_map(|oid| oid.parse().ok()).collect())
}
