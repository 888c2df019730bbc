//! Reads whole outbox rows in pages of bounded size, without the relay's state.

use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;

use crate::admin::verify::rows::{id_column, is_of};
use crate::config::{Config, PostgresConfig};
use crate::outbox::{OutboxEvent, types};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::text_array;
use crate::postgres::table::page::{PageLimits, PageQuery, RowPage, select};
use crate::postgres::table::{Catalog, Table};
use crate::primitives::failure::Failure;
use crate::routing::Router;

const PAGE_BYTES: usize = 4 << 20;

/// Rows per table that are read to learn its topics.
const SAMPLED_ROWS: usize = 1000;

/// A longer header is not taken for an event ID, so that it is never printed.
const MAX_ID: usize = 255;

pub(super) struct OutboxTables<'a> {
    session: &'a SqlSession,
    pub(super) all: Vec<Arc<Table>>,
    max_event_size: usize,
}

impl<'a> OutboxTables<'a> {
    /// Fails if a table cannot be read or lacks a configured column.
    pub(super) async fn read(
        session: &'a SqlSession,
        config: &Config<PostgresConfig>,
    ) -> Result<Self, Failure> {
        let source = &config.source;
        let all = Catalog::read(session, source, Vec::new()).await?.readable(source)?;
        if all.is_empty() {
            return Err(Failure::fixable("`verify --migration` requires an outbox table"));
        }
        let router = Router::new(config);
        for table in &all {
            router.check_columns(&table.shape)?;
            if !table.may_select() {
                let role = session.query_one("reading the role", "SELECT current_user::text", &[]);
                let fix = table.select_fix(role.await?.get(0));
                let message = format!("the role cannot read all rows of `{}`", table.name);
                return Err(Failure::fixable(message).fix(fix));
            }
        }
        Ok(Self { session, all, max_event_size: source.limits.max_event_size })
    }

    /// Some rows of `table`, in no order.
    pub(super) async fn sample(&self, table: &Table) -> Result<Vec<OutboxEvent>, Failure> {
        let rows = format!("{} LIMIT {SAMPLED_ROWS}", select(table, "row_number() OVER ()", None));
        let page = self.page(table, rows, SAMPLED_ROWS).await?;
        Ok(page.rows.into_iter().map(|row| row.event).collect())
    }

    /// Passes each row with one of the distinct `ids` to `take`, together with that ID.
    pub(super) async fn each_with_id(
        &self,
        table: &Table,
        mut ids: &[String],
        mut take: impl FnMut(&str, &OutboxEvent),
    ) -> Result<(), Failure> {
        let column = escape_identifier(&table.id);
        while !ids.is_empty() {
            // A header may have a `char(n)` with or without its padding.
            let trimmed = text_array(ids.iter().map(|id| id.trim_end_matches(' ')));
            let place = format!("coalesce(array_position({trimmed}, rtrim(concat({column}))), 0)");
            let rows = format!("{} WHERE {}", select(table, &place, None), table.has_id_in(ids));
            let page = self.page(table, rows, ids.len()).await?;
            for row in &page.rows {
                let index = usize::try_from(row.place - 1).ok();
                if let Some(id) = index.and_then(|index| ids.get(index)) {
                    take(id, &row.event);
                }
            }
            let done = page.cut_at().map_or(ids.len(), |place| usize::try_from(place).unwrap_or(1));
            ids = ids.get(done.max(1)..).unwrap_or_default();
        }
        Ok(())
    }

    async fn page(&self, table: &Table, query: String, rows: usize) -> Result<RowPage, Failure> {
        let limits = PageLimits { rows, bytes: PAGE_BYTES, event: self.max_event_size };
        let statement_limits = Limits::PAGE.with_lock(Duration::from_secs(10));
        let query = PageQuery { statement_limits, ..PageQuery::new(query) };
        query.read(self.session, table, None, limits).await
    }
}

/// Whether the table's ID column could hold `id`.
pub(super) fn can_hold(table: &Table, id: &str) -> bool {
    let Some((_, type_oid)) = id_column(table).filter(|_| id.len() <= MAX_ID) else { return false };
    match type_oid {
        types::UUID | types::INT8 | types::INT4 => is_of(type_oid, id),
        types::INT2 => id.parse::<i16>().is_ok(),
        types::NUMERIC => id.parse::<i128>().is_ok(),
        // Debezium encodes these in base64.
        types::BYTEA => false,
        _ => is_of(types::TEXT, id),
    }
}
