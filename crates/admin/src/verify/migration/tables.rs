//! Reads whole outbox rows for `pgoutbox verify --migration`, in pages of bounded size.
//!
//! It does not use the relay's stored state, so it works before the relay is set up.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_outbox::{OutboxEvent, types};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::text_array;
use pgoutbox_postgres_table::page::{PageLimits, PageQuery, RowPage, select_rows_sql};
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::Router;
use postgres_protocol::escape::escape_identifier;

use crate::verify::rows::{id_column, is_valid_for_type};
use crate::verify::selection::tables_for_topic;

const PAGE_BYTES: usize = 4 << 20;

/// The number of rows per table that are read to learn which topics its events go to.
const SAMPLED_ROWS: usize = 1000;

/// The maximum length of an event ID. The report prints IDs, and a longer `id` header may hold
/// other data that must not be printed.
const MAX_ID_BYTES: usize = 255;

/// The argument of `select_rows_sql` for a query that returns no identifier for its rows.
const NO_IDENTITY_SQL: Option<&str> = None;

pub(super) struct OutboxTables<'a> {
    session: &'a SqlSession,
    pub(super) all: Vec<Arc<Table>>,
    max_event_size: usize,
}

impl<'a> OutboxTables<'a> {
    /// Describes the configured outbox tables. Fails if a table cannot be read, lacks a configured
    /// column, or is under a column hold. With a `topic`, from `--topic`, a hold matters only if
    /// the table's events can be routed there.
    pub(super) async fn read(
        session: &'a SqlSession,
        config: &Config<PostgresConfig>,
        topic: Option<&str>,
    ) -> Result<Self, Failure> {
        let source = &config.source;
        let extra_table_oids = Vec::new();
        let catalog = Catalog::read(session, source, extra_table_oids).await?;
        let all = tables_for_topic(&catalog, config, topic)?;
        if all.is_empty() {
            return Err(Failure::fixable("`verify --migration` requires an outbox table"));
        }

        let router = Router::new(config);
        for table in &all {
            router.check_columns(&table.shape)?;
            // The role needs the SELECT privilege, and must not be subject to row-level security.
            if !table.may_select() {
                let role = session.query_one("reading the role", "SELECT current_user::text", &[]);
                let fix = table.select_fix(role.await?.get(0));
                let message = format!("the role cannot read all rows of `{}`", table.name);
                return Err(Failure::fixable(message).fix(fix));
            }
        }
        Ok(Self { session, all, max_event_size: source.limits.max_event_size })
    }

    /// Returns some rows of `table`, in no particular order.
    pub(super) async fn sample(&self, table: &Table) -> Result<Vec<OutboxEvent>, Failure> {
        // A page needs a sort key for its rows, and any will do.
        let sql = format!(
            "{} LIMIT {SAMPLED_ROWS}",
            select_rows_sql(table, "row_number() OVER ()", NO_IDENTITY_SQL)
        );
        let page = self.read_page(table, sql, SAMPLED_ROWS).await?;
        Ok(page.rows.into_iter().map(|row| row.event).collect())
    }

    /// Calls `on_row` with the ID and the content of each row that has one of the `ids`, which must
    /// be distinct.
    pub(super) async fn for_each_row_with_id(
        &self,
        table: &Table,
        mut ids: &[String],
        mut on_row: impl FnMut(&str, &OutboxEvent),
    ) -> Result<(), Failure> {
        let column = escape_identifier(&table.id_column);
        while !ids.is_empty() {
            // Sort the rows by the 1-based position of their ID in `ids`, which the page returns as
            // `row.place`. The position is 0 if the ID is equal in SQL but spelled differently, as
            // an uppercase UUID is, and such a row is ignored.
            //
            // Compare the IDs as text without trailing spaces, because a header may hold a
            // `char(n)` with or without its padding.
            let trimmed = text_array(ids.iter().map(|id| id.trim_end_matches(' ')));
            let position_in_ids =
                format!("coalesce(array_position({trimmed}, rtrim(concat({column}))), 0)");
            let sql = format!(
                "{} WHERE {}",
                select_rows_sql(table, &position_in_ids, NO_IDENTITY_SQL),
                table.id_in_sql(ids)
            );
            let page = self.read_page(table, sql, ids.len()).await?;

            for row in &page.rows {
                let index = usize::try_from(row.place - 1).ok();
                if let Some(id) = index.and_then(|index| ids.get(index)) {
                    on_row(id, &row.event);
                }
            }

            // If the byte limit cut the page short, continue after its last ID. Always advance by
            // at least one.
            let ids_done = match page.cut_at() {
                Some(last_position) => usize::try_from(last_position).unwrap_or(1),
                None => ids.len(),
            };
            ids = ids.get(ids_done.max(1)..).unwrap_or_default();
        }
        Ok(())
    }

    async fn read_page(
        &self,
        table: &Table,
        query: String,
        max_rows: usize,
    ) -> Result<RowPage, Failure> {
        let limits =
            PageLimits { rows: max_rows, bytes: PAGE_BYTES, max_event_bytes: self.max_event_size };
        let lock_timeout = Duration::from_secs(10);
        let statement_limits = Limits::PAGE.with_lock(lock_timeout);
        let query = PageQuery { statement_limits, is_for_delivery: false, ..PageQuery::new(query) };
        // Only a reader that stores progress must check that the server has not restarted.
        let expected_server_run = None;
        query.read(self.session, table, expected_server_run, limits).await
    }
}

/// Returns whether `id` is a valid value for the table's ID column.
pub(super) fn can_hold_id(table: &Table, id: &str) -> bool {
    let Some((_, type_oid)) = id_column(table) else { return false };
    if id.len() > MAX_ID_BYTES {
        return false;
    }
    match type_oid {
        types::UUID | types::INT8 | types::INT4 => is_valid_for_type(type_oid, id),
        types::INT2 => id.parse::<i16>().is_ok(),
        types::NUMERIC => id.parse::<i128>().is_ok(),
        // Debezium encodes a `bytea` in base64, so its header never has the column's text.
        types::BYTEA => false,
        _ => is_valid_for_type(types::TEXT, id),
    }
}
