//! Tells whether the rows that were committed at one moment are settled.
//!
//! An update or a rewrite gives a row a later `xmin`, so that alone cannot date it. The first check of a table therefore
//! records its pending rows by values that do not change. Every doubt errs towards waiting.

use std::collections::HashMap;

use postgres_protocol::escape::escape_identifier;

use super::state::State;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::table::{Progress, Table};
use crate::primitives::failure::Failure;

const DOING: &str = "checking for undelivered rows";
/// Without an order column, the rows are recorded once the backlog has at most this many.
const MAX_IDS: usize = 10_000;

/// For one relay or shard.
#[derive(Debug)]
pub struct CommittedRows {
    then: Progress,
    /// SQL conditions, by the table's OID and the number of its order column.
    recorded: HashMap<(u32, Option<i16>), String>,
}

impl CommittedRows {
    pub fn new(then: Progress) -> Self {
        Self { then, recorded: HashMap::new() }
    }

    /// Whether one of the rows is not settled yet.
    pub async fn has_pending(
        &mut self,
        session: &SqlSession,
        state: &State,
        table: &Table,
    ) -> Result<bool, Failure> {
        if state.pending_repeat(table.oid).is_some() {
            return Ok(true);
        }
        let progress = state.progress(table.oid);
        let then = &self.then;
        // Only the horizon covers rows with a NULL `xid`.
        if state.mark(table).is_none()
            && progress.snapshot.covers(&then.snapshot)
            && progress.horizon >= then.horizon
        {
            return Ok(false);
        }
        let pending = format!("FROM {} WHERE {}", table.name.sql(), state.pending(table));
        let key = (table.oid, table.order_number());
        let Some(is_recorded) = self.recorded.get(&key) else {
            let (has_rows, condition) = match table.order_sql() {
                Some(order) => by_order(session, &order, &pending).await?,
                None => by_id(session, table, &pending).await?,
            };
            self.recorded.extend(condition.map(|it| (key, it)));
            return Ok(has_rows);
        };
        // A gap or a recovery can make further rows pending.
        let is_later = Progress { horizon: then.snapshot.xmax, ..then.clone() }.is_recent();
        let sql = format!("SELECT {pending} AND ({is_recorded} OR NOT {is_later}) LIMIT 1");
        session.has_rows(DOING, Limits::SCAN, &sql).await
    }
}

/// Whether `pending` selects any row, and an SQL condition that includes all of them.
async fn by_order(
    session: &SqlSession,
    order: &str,
    pending: &str,
) -> Result<(bool, Option<String>), Failure> {
    let sql = format!("SELECT max({order}) {pending} HAVING count(*) > 0");
    let found = session.texts(DOING, Limits::SCAN, &sql).await?.pop();
    let last = found.as_ref().and_then(|row| row.get(0)).unwrap_or("NULL");
    Ok((found.is_some(), Some(format!("{order} IS NULL OR {order} <= {last}"))))
}

/// The same, but without a condition if there are too many.
async fn by_id(
    session: &SqlSession,
    table: &Table,
    pending: &str,
) -> Result<(bool, Option<String>), Failure> {
    let id = escape_identifier(&table.id);
    let sql = format!("SELECT {id} {pending} LIMIT {}", MAX_IDS + 1);
    let rows = session.texts(DOING, Limits::SCAN, &sql).await?;
    let ids: Vec<_> = rows.iter().filter_map(|row| row.get(0).map(str::to_owned)).collect();
    let condition =
        (rows.len() <= MAX_IDS).then(|| format!("{id} IS NULL OR {}", table.has_id_in(&ids)));
    Ok((!rows.is_empty(), condition))
}
