//! Rows that are read by their ids, as events that are sent again.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::time::sleep;

use super::page::{PageLimits, WantedRows, read};
use super::polled_table::PolledTable;
use super::snapshot::snapshot;
use crate::outbox::{OutboxEvent, Role, RoleSource, types};
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// Between two looks whether a transaction is visible.
const LOOK: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub struct ChosenRow {
    pub xid: u32,
    pub event: OutboxEvent,
}

/// The rows with these ids, in their order, as far as they fit into so many `bytes`, but at least one. Also gives how many of
/// the ids are done with that: some rows may be gone.
pub async fn read_chosen(
    session: &SqlSession,
    table: &PolledTable,
    ids: &[String],
    bytes: usize,
    max_event_size: usize,
) -> Result<(Vec<ChosenRow>, usize), Failure> {
    let id = match table.shape.role(Role::Id) {
        RoleSource::Column(index) => table.shape.columns.get(*index),
        RoleSource::Literal(_) | RoleSource::Missing => None,
    };
    let Some(id) = id.filter(|_| !ids.is_empty()) else { return Ok((Vec::new(), ids.len())) };
    let id = match (id.type_oid, escape_identifier(&id.name)) {
        (types::UUID | types::INT8 | types::INT4 | types::INT2 | types::NUMERIC, name) => name,
        (types::TEXT | types::VARCHAR | types::BPCHAR | types::BYTEA, name) => name,
        // Nobody has an index for it, and a comparison may need an operator that is not in `pg_catalog`.
        (_, name) => format!("concat({name})"),
    };
    let limits = PageLimits { rows: ids.len(), bytes, event: max_event_size };
    let page = read(session, table, WantedRows::Ids(&id, ids), limits).await?;
    // Places are counted from 1.
    let done = page.cut_at().map_or(ids.len(), |place| usize::try_from(place).unwrap_or(1));
    let rows = page.rows.into_iter().map(|row| ChosenRow { xid: row.xid, event: row.event });
    Ok((rows.collect(), done))
}

/// Waits until queries see these transactions, all of which have been committed. A slot may give what a transaction has written
/// before that, and long before if a standby has to confirm it first.
pub async fn until_seen(session: &SqlSession, xids: &[u32]) -> Result<(), Failure> {
    let doing = "checking transaction visibility";
    loop {
        let now = session.query_one(doing, "SELECT pg_current_snapshot()::text", &[]).await?;
        let now = snapshot(now.get(0))?;
        if xids.iter().all(|xid| now.sees(now.whole(*xid))) {
            return Ok(());
        }
        sleep(LOOK).await;
    }
}
