//! Finds the outbox rows to trace, and what the stored state says about them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::TraceTarget;
use crate::config::{Config, PostgresConfig};
use crate::outbox::time_micros;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::jobs::resend::{ResendFilter, ResendTable};
use crate::postgres::replication::quote::literal;
use crate::postgres::store::View;
use crate::postgres::store::receipts::WantedReceipt;
use crate::postgres::store::state::State;
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::parked::ParkedFilter;
use crate::relay::receipt::ReceiptKey;
use crate::routing::Router;

/// The most rows per table.
const MAX_ROWS: usize = 20;

/// The SQLSTATE class of a text that is no value of the ID's type.
const INVALID_VALUE: &str = "22";

pub(super) struct OutboxRow {
    pub(super) table: Arc<Table>,
    /// That of the shard which the row belongs to.
    pub(super) state: State,
    pub(super) id: String,
    pub(super) created_at: Option<Timestamp>,
    /// No row filter excludes it.
    pub(super) is_event: bool,
    pub(super) is_published: bool,
    /// It follows the table's horizon.
    pub(super) is_after_horizon: bool,
    /// It is not exempt either.
    pub(super) needs_receipt: bool,
    xmin: Option<u32>,
}

impl OutboxRow {
    pub(super) fn wanted(&self) -> WantedReceipt {
        let key = ReceiptKey::new(self.id.as_bytes(), self.created_at);
        // A published row may have been updated after its receipt.
        WantedReceipt {
            key,
            created: self.created_at,
            not_before: self.xmin.filter(|_| !self.is_published),
        }
    }
}

/// `id` as each of these types prints it. A type of which it is no value is omitted.
pub(super) async fn spellings(
    session: &SqlSession,
    id: &str,
    types: BTreeSet<&'static str>,
) -> Result<BTreeMap<&'static str, String>, Failure> {
    let mut found = BTreeMap::new();
    for name in types {
        let rows = query(
            session,
            "converting the ID",
            Limits::INHERITED,
            &format!("SELECT {}::{name}", literal(id)),
        )
        .await?;
        found.extend(rows.first().and_then(|row| Some((name, row.get(0)?.to_owned()))));
    }
    Ok(found)
}

/// `views` belong to `shards`. Each table's rows are in the order of their inserts.
pub(super) async fn find(
    session: &SqlSession,
    shards: &[Config<PostgresConfig>],
    views: &[View],
    target: &TraceTarget,
    selected: &ParkedFilter,
) -> Result<Vec<OutboxRow>, Failure> {
    let mut rows = Vec::new();
    for (config, View { state, catalog, .. }) in shards.iter().zip(views) {
        let queries: Vec<_> = match target {
            TraceTarget::Id(id) => {
                let query = |table: &Arc<Table>| {
                    (
                        Arc::clone(table),
                        format!("WHERE {}", table.has_id_in(std::slice::from_ref(id))),
                    )
                };
                catalog
                    .tables
                    .values()
                    .filter(|it| it.may_select() && it.check_shape().is_ok())
                    .map(query)
                    .collect()
            }
            TraceTarget::Key(key) => {
                let filter = ResendFilter { key: Some(key.clone()), ..ResendFilter::default() };
                let tables =
                    ResendTable::all(session, config, &mut Router::new(config), &filter, true)
                        .await?;
                tables.iter().map(|it| (Arc::clone(&it.table), it.rest())).collect()
            }
        };
        for (table, condition) in queries {
            if selected.includes_table(&table.name.schema, &table.name.table) {
                rows.extend(read(session, &table, state, &condition).await?);
            }
        }
    }
    // The other shards exclude the row.
    rows.retain(|row| row.is_event || shards.len() == 1);
    Ok(rows)
}

async fn read(
    session: &SqlSession,
    table: &Arc<Table>,
    state: &State,
    condition: &str,
) -> Result<Vec<OutboxRow>, Failure> {
    let created = table.creation_time().map(|it| it.sql);
    let sql = format!(
        "SELECT concat({}), {}, {} IS TRUE, {}, {}, {}, xmin FROM (SELECT *, xmin, tableoid FROM {} {condition} OFFSET 0) AS found
         ORDER BY {} DESC NULLS LAST LIMIT {MAX_ROWS}",
        escape_identifier(&table.id),
        created.as_deref().unwrap_or("NULL"),
        state.events(table),
        state.published(table),
        state.horizon(table.oid, table).map_or("false".to_owned(), |it| it.later_rows(table)),
        state.needs_receipt(table.oid, table),
        table.name.sql(),
        table.order_sql().or(created.clone()).unwrap_or("1".to_owned())
    );
    let limits = Limits::SCAN.with_lock(Duration::from_secs(5));
    let found =
        query(session, &format!("looking for events in `{}`", table.name), limits, &sql).await?;
    let row = |row: &SimpleQueryRow| {
        let [is_event, is_published, is_after_horizon, needs_receipt] =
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
            is_published,
            is_after_horizon,
            needs_receipt,
            xmin: row.get(6).and_then(|it| it.parse().ok()),
        }
    };
    Ok(found.iter().rev().map(row).collect())
}

/// An ID that is invalid for its type selects no row.
async fn query(
    session: &SqlSession,
    doing: &str,
    limits: Limits,
    sql: &str,
) -> Result<Vec<SimpleQueryRow>, Failure> {
    match session.texts(doing, limits, sql).await {
        Err(failure) if failure.peer_code().is_some_and(|code| code.starts_with(INVALID_VALUE)) => {
            Ok(Vec::new())
        }
        found => found,
    }
}
