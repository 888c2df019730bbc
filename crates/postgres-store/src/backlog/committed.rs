//! Tells whether all rows that were committed before a given moment, the *cutoff*, are settled.
//! `wait` and resends use it.
//!
//! An update or a rewrite gives a row a later `xmin`, so `xmin` cannot tell when it was inserted.
//! The first check of a table therefore records its *pending* (unsettled) rows by values that do
//! not change: the order column, or else the event ID. In case of doubt, a row counts as pending.

use std::collections::HashMap;

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::{Progress, Table};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

const ERROR_CONTEXT: &str = "checking for undelivered rows";
/// The most event IDs that are recorded for a table without an order column. While more rows are
/// pending, nothing is recorded, and the next check tries again.
const MAX_RECORDED_IDS: usize = 10_000;

/// The rows that one relay or shard must settle to reach the cutoff.
#[derive(Debug)]
pub struct CommittedRows {
    /// The server's snapshot at the cutoff.
    cutoff: Progress,
    /// An SQL condition for each table's recorded rows. The key is the table's OID and the
    /// `attnum` of its order column.
    recorded: HashMap<(u32, Option<i16>), String>,
}

impl CommittedRows {
    pub fn new(cutoff: Progress) -> Self {
        Self { cutoff, recorded: HashMap::new() }
    }

    /// Whether `table` may have a row from before the cutoff that is not settled yet.
    #[boxed]
    pub async fn has_pending(
        &mut self,
        session: &SqlSession,
        state: &State,
        table: &Table,
    ) -> Result<bool, Failure> {
        // The relay repeats a backfill if the slot afterwards streams an older row, so that each
        // key's newest event arrives last. While that can still happen, the backfilled rows
        // count as pending.
        if state.backfill_that_may_repeat(table.oid).is_some() {
            return Ok(true);
        }

        let progress = state.progress(table.oid);
        let cutoff = &self.cutoff;
        // No query is needed if the table's progress has passed the cutoff, unless a status column
        // defines what is processed. Both the snapshot and the horizon of the progress must have
        // passed the cutoff.
        if state.polled_status_column(table).is_none()
            && progress.snapshot.covers(&cutoff.snapshot)
            && progress.horizon >= cutoff.horizon
        {
            return Ok(false);
        }

        let pending = state.pending_sql(table);
        let from_pending = format!("FROM {} WHERE {pending}", table.name.sql());
        let key = (table.oid, table.order_attnum());
        // `is_recorded` and, further down, `is_later` are SQL conditions. The first check of a
        // table has to build `is_recorded`.
        let Some(is_recorded) = self.recorded.get(&key) else {
            let (has_rows, condition) = match table.order_sql() {
                Some(order) => record_by_order(session, &order, &from_pending).await?,
                None => record_by_id(session, table, &from_pending).await?,
            };
            // Before trusting an empty result, check that the condition `pending` has read the
            // right columns. Since `table` was read from the catalog, a migration may have given a
            // column's name to another column. This statement then fails.
            if !has_rows {
                let sql = format!("SELECT {}", table.require_names_sql(pending.as_str()));
                session.execute(ERROR_CONTEXT, Limits::SCAN, &sql).await?;
            }
            if let Some(condition) = condition {
                self.recorded.insert(key, condition);
            }
            return Ok(has_rows);
        };

        // Count the recorded rows, and also any row that is not later than the cutoff, because a
        // gap or a recovery can make further rows pending. A row is later if its `xmin` is at least
        // the cutoff's `xmax`.
        let is_later =
            Progress { horizon: cutoff.snapshot.xmax, ..cutoff.clone() }.past_horizon_sql();
        let sql = table.any_row_sql(&format!("{pending} AND ({is_recorded} OR NOT {is_later})"));
        session.has_rows(ERROR_CONTEXT, Limits::SCAN, &sql).await
    }
}

/// Returns whether the `FROM … WHERE` clause `from_pending` selects any row, and an SQL condition
/// on the column `order` that includes all those rows. The condition is always `Some`, and is
/// optional only to match [`record_by_id`].
async fn record_by_order(
    session: &SqlSession,
    order: &str,
    from_pending: &str,
) -> Result<(bool, Option<String>), Failure> {
    let sql = format!("SELECT max({order}) {from_pending} HAVING count(*) > 0");
    let found = session.query_text_rows(ERROR_CONTEXT, Limits::SCAN, &sql).await?.pop();
    let last = found.as_ref().and_then(|row| row.get(0)).unwrap_or("NULL");
    Ok((found.is_some(), Some(format!("{order} IS NULL OR {order} <= {last}"))))
}

/// Returns whether `from_pending` selects any row, and an SQL condition for their event IDs. The
/// condition is `None` if there are more than [`MAX_RECORDED_IDS`].
async fn record_by_id(
    session: &SqlSession,
    table: &Table,
    from_pending: &str,
) -> Result<(bool, Option<String>), Failure> {
    let id = escape_identifier(&table.id_column);
    let sql = format!("SELECT {id} {from_pending} LIMIT {}", MAX_RECORDED_IDS + 1);
    let rows = session.query_text_rows(ERROR_CONTEXT, Limits::SCAN, &sql).await?;
    let ids: Vec<_> = rows.iter().filter_map(|row| row.get(0).map(str::to_owned)).collect();
    let condition = (rows.len() <= MAX_RECORDED_IDS)
        .then(|| format!("{id} IS NULL OR {}", table.id_in_sql(&ids)));
    Ok((!rows.is_empty(), condition))
}
