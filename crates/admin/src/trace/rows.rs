//! Finds the outbox rows for `pgoutbox trace`. The same query evaluates the relay's stored state
//! against each row, to tell whether the row is processed and whether it needs a receipt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_outbox::{Role, RoleSource, time_micros};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_jobs::resend::{ResendFilter, ResendTable};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::RelayView;
use pgoutbox_postgres_store::receipts::WantedReceipt;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::parked::ParkedFilter;
use pgoutbox_relay::receipt::ReceiptKey;
use pgoutbox_routing::Router;
use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::{MAX_ROWS, TraceSelection};

/// The SQLSTATE class "data exception", which the server returns for an ID that is invalid for the
/// column's type.
const DATA_EXCEPTION_CLASS: &str = "22";

pub(super) struct OutboxRow {
    pub(super) table: Arc<Table>,
    /// The stored state of the shard that the row belongs to.
    pub(super) state: State,
    pub(super) id: String,
    pub(super) created_at: Option<Timestamp>,
    /// Whether the row is an event of this relay, which means that no row filter excludes it.
    pub(super) is_event: bool,
    pub(super) is_processed: bool,
    /// Whether the row was written after the table's receipt horizon.
    pub(super) is_after_receipt_horizon: bool,
    /// Whether the row must have a receipt once it is processed: it is after the receipt horizon,
    /// and is not exempt.
    pub(super) needs_receipt: bool,
    xmin: Option<u32>,
}

#[derive(Default)]
pub(super) struct FoundRows {
    pub(super) rows: Vec<OutboxRow>,
    /// The tables that have older matching rows than those in `rows`.
    pub(super) truncated_tables: BTreeSet<String>,
}

impl OutboxRow {
    /// Returns the criteria by which this row's receipt is found.
    pub(super) fn receipt_query(&self) -> WantedReceipt {
        let key = ReceiptKey::new(self.id.as_bytes(), self.created_at);
        // `not_before` rules out the receipts from before the row's transaction, which belong to an
        // earlier row with the same ID. A processed row gets no such bound, because an
        // update after its delivery may have given it a newer `xmin`.
        let not_before = if self.is_processed { None } else { self.xmin };
        WantedReceipt { key, created: self.created_at, not_before, since: None }
    }
}

/// Casts `id` to each of the SQL `types`, and returns the server's output by type name. A type for
/// which `id` is invalid is omitted.
pub(super) async fn normalize_id(
    session: &SqlSession,
    id: &str,
    types: BTreeSet<&'static str>,
) -> Result<BTreeMap<&'static str, String>, Failure> {
    let mut found = BTreeMap::new();
    for name in types {
        let rows = query_ignoring_invalid_id(
            session,
            "converting the ID",
            Limits::INHERITED,
            &format!("SELECT {}::{name}", literal(id)),
        )
        .await?;
        if let Some(normalized) = rows.first().and_then(|row| row.get(0)) {
            found.insert(name, normalized.to_owned());
        }
    }
    Ok(found)
}

/// Returns the newest rows that `target` selects in the tables that `table_filter` includes, each
/// table's in insertion order. `views` holds the stored state and the table descriptions of each of
/// the `shards`, in the same order.
pub(super) async fn find(
    session: &SqlSession,
    shards: &[Config<PostgresConfig>],
    views: &[RelayView],
    target: &TraceSelection,
    table_filter: &ParkedFilter,
) -> Result<FoundRows, Failure> {
    let mut found = FoundRows::default();
    for (config, RelayView { state, catalog, .. }) in shards.iter().zip(views) {
        let queries: Vec<_> = match target {
            TraceSelection::Id(id) => {
                let query = |table: &Arc<Table>| {
                    (
                        Arc::clone(table),
                        format!("WHERE {}", table.id_in_sql(std::slice::from_ref(id))),
                    )
                };
                catalog.tables.values().filter(|it| is_searchable_by_id(it)).map(query).collect()
            }
            TraceSelection::Key(key) => {
                let filter = ResendFilter {
                    key: Some(key.clone()),
                    table: table_filter.table.clone(),
                    ..ResendFilter::default()
                };
                // Select the rows as `pgoutbox resend --key KEY --only` does.
                let only_matching = true;
                let tables = ResendTable::all(
                    session,
                    config,
                    &mut Router::new(config),
                    &filter,
                    only_matching,
                )
                .await?;
                tables.iter().map(|it| (Arc::clone(&it.table), it.where_clause())).collect()
            }
        };
        for (table, condition) in queries {
            if !table_filter.includes_table(&table.name.schema, &table.name.table) {
                continue;
            }
            let mut rows = read_newest_rows(session, &table, state, &condition).await?;
            // Every shard's query can find the same row, so keep only the result of the shard that
            // owns it. For an unsharded relay, also keep the rows that its row filter excludes, so
            // that they can be reported as excluded.
            rows.retain(|row| row.is_event || shards.len() == 1);
            if rows.len() > MAX_ROWS {
                rows.remove(0);
                found.truncated_tables.insert(table.name.to_string());
            }
            found.rows.extend(rows);
        }
    }
    Ok(found)
}

/// Whether the role may read `table`, and it has the columns of an outbox. The payload may be
/// missing, because the search does not read it.
fn is_searchable_by_id(table: &Table) -> bool {
    let lacks_payload = *table.shape.role(Role::Payload) == RoleSource::Missing;
    let has_id = matches!(table.shape.role(Role::Id), RoleSource::Column(_));
    let can_assign_rows = table.shard_key.as_ref().is_none_or(Result::is_ok);
    let is_usable = table.check_shape().is_ok() || (lacks_payload && has_id && can_assign_rows);
    table.may_select() && is_usable
}

/// Reads the newest rows that match `condition`, a whole `WHERE` clause, and returns them oldest
/// first. It reads one more than [`MAX_ROWS`], which shows whether that limit omits any.
async fn read_newest_rows(
    session: &SqlSession,
    table: &Arc<Table>,
    state: &State,
    condition: &str,
) -> Result<Vec<OutboxRow>, Failure> {
    let created = table.creation_time().map(|it| it.sql);
    let is_after_horizon_sql = state
        .receipt_horizon(table.oid, table)
        .map_or("false".to_owned(), |horizon| horizon.later_rows_sql(table));
    // The last resort, `ORDER BY 1`, sorts by the ID.
    let sort_key = table.order_sql().or(created.clone()).unwrap_or("1".to_owned());
    // `parse_row` below names the result's columns. `concat` converts the ID to text. The subquery
    // passes on the system columns that the conditions can refer to, and its `OFFSET 0` makes the
    // server filter before it sorts.
    let sql = format!(
        "SELECT concat({}), {}, {} IS TRUE, {}, {}, {}, xmin FROM (SELECT *, xmin, tableoid FROM {} {condition} OFFSET 0) AS found
         ORDER BY {} DESC NULLS LAST LIMIT {MAX_ROWS} + 1",
        escape_identifier(&table.id_column),
        created.as_deref().unwrap_or("NULL"),
        state.row_filter_sql(table),
        state.processed_sql(table),
        is_after_horizon_sql,
        state.needs_receipt_sql(table.oid, table),
        table.name.sql(),
        sort_key
    );
    let lock_timeout = Duration::from_secs(5);
    let limits = Limits::SCAN.with_lock(lock_timeout);
    let found = query_ignoring_invalid_id(
        session,
        &format!("looking for events in `{}`", table.name),
        limits,
        &sql,
    )
    .await?;

    let parse_row = |row: &SimpleQueryRow| {
        let [is_event, is_processed, is_after_receipt_horizon, needs_receipt] =
            [2, 3, 4, 5].map(|column| row.get(column) == Some("t"));
        OutboxRow {
            table: Arc::clone(table),
            state: state.clone(),
            id: row.get(0).unwrap_or_default().to_owned(),
            created_at: row
                .get(1)
                .and_then(|it| time_micros(it.as_bytes()))
                .map(Timestamp::from_micros),
            is_event,
            is_processed,
            is_after_receipt_horizon,
            needs_receipt,
            xmin: row.get(6).and_then(|it| it.parse().ok()),
        }
    };
    Ok(found.iter().rev().map(parse_row).collect())
}

/// Runs `sql`, and returns no rows instead of an error if an ID in it is invalid for its type.
/// `activity` describes the query in error messages.
async fn query_ignoring_invalid_id(
    session: &SqlSession,
    activity: &str,
    limits: Limits,
    sql: &str,
) -> Result<Vec<SimpleQueryRow>, Failure> {
    match session.query_text_rows(activity, limits, sql).await {
        Err(failure)
            if failure.error_code().is_some_and(|code| code.starts_with(DATA_EXCEPTION_CLASS)) =>
        {
            Ok(Vec::new())
        }
        found => found,
    }
}
