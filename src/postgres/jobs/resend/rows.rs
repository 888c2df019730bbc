//! The rows of one table that are to be sent again, found key by key.
//!
//! An outbox table has no index that would find a key's events, so each look reads all of it, but of many rows only the ids.
//! Keys come in the order of a hash: then one number says which are done.

mod count;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;
use serde::de::DeserializeOwned;

pub use self::count::ResendTotals;
use super::filter::condition;
use super::machine::{BATCH_KEYS, ResendKey, ResendRow, SelectedTable};
use super::routes::route_hashes;
use super::{ResendFilter, ResendJob};
use crate::config::{Config, PostgresConfig};
use crate::outbox::{Role, RoleSource, Transaction};
use crate::postgres::client::{Limits, SqlSession, Switch};
use crate::postgres::store::View;
use crate::postgres::store::resend_job::TableLayout;
use crate::postgres::store::state::State;
use crate::postgres::table::{Catalog, Table, key_part, output_text};
use crate::primitives::advice::RESEND;
use crate::primitives::failure::Failure;
use crate::primitives::terminal::cut;
use crate::report::resend::ResendCursor;
use crate::routing::{KeyColumns, Router, ordering_hash};

/// A longer part of an ordering key is listed only by its start.
const MAX_KEY_PART: usize = 500;
/// About the most rows that are listed at once.
const ROWS: usize = 50_000;

/// A large table takes its time. No lock and no old row is kept for longer than one of these.
const SEARCH_LIMITS: Limits = Limits::INHERITED
    .with(Switch::NoRowSecurity)
    .with_statement(Duration::from_secs(60 * 60))
    .with_lock(Duration::from_secs(10));

/// An outbox table, and which of its rows are meant. All texts are SQL.
#[derive(Clone, Debug)]
pub struct ResendTable {
    pub table: Arc<Table>,
    are_events: String,
    /// Whether it is known in which order the rows of a key were written.
    pub has_order: bool,
    /// Whether it is known when a row was written.
    pub has_time: bool,
    only: bool,
    key_columns: KeyColumns,
    /// A number for the row's ordering key; each row without one has its own.
    pub key: String,
    pub(super) place: String,
    id: String,
    condition: String,
}

#[derive(Deserialize)]
struct FoundKey {
    key: i64,
    first: i64,
    parts: Vec<Option<String>>,
}

impl ResendTable {
    /// All outbox tables, by name.
    pub async fn all(
        session: &SqlSession,
        config: &Config<PostgresConfig>,
        router: &mut Router,
        filter: &ResendFilter,
        only: bool,
    ) -> Result<Vec<Self>, Failure> {
        let (state, catalog) = match View::read(session, &config.source).await? {
            Some(view) => (view.state, view.catalog),
            None => (State::default(), Catalog::read(session, &config.source, Vec::new()).await?),
        };
        let with_rows = |table: Arc<Table>| {
            let key_columns = router.key_columns(&table.shape);
            let are_events = state.events(&table).to_string();
            Self::new(table, are_events, key_columns, filter, only)
        };
        Ok(catalog.readable(&config.source)?.into_iter().map(with_rows).collect())
    }

    /// The same for a job, whose filter follows a rename of the table in progress.
    pub(super) async fn of_job(
        session: &SqlSession,
        config: &Config<PostgresConfig>,
        router: &mut Router,
        job: &ResendJob,
        database: &str,
    ) -> Result<Vec<Self>, Failure> {
        let mut tables = Self::all(session, config, router, &job.filter, job.only).await?;
        if let Some(TableLayout { oid, name, .. }) = job
            .layout
            .as_ref()
            .filter(|it| it.database == database)
            .and_then(|it| it.table.as_ref())
            && let Some(renamed) =
                tables.iter_mut().find(|it| it.table.oid == *oid && it.table.name != *name)
        {
            let mut filter = job.filter.clone();
            let Self { table, are_events, key_columns, .. } = renamed.clone();
            let names =
                filter.rows.iter_mut().flatten().map(|it| &mut it.table).chain(&mut filter.table);
            names
                .filter(|it| **it == name.table || **it == name.to_string())
                .for_each(|it| *it = table.name.to_string());
            *renamed = Self::new(table, are_events, key_columns, &filter, job.only);
        }
        let has_keys = job.progress.started.as_ref().is_some_and(|(_, key)| *key > i64::MIN);
        let current = job
            .current_layout()
            .filter(|it| has_keys && it.database == database)
            .and_then(|it| it.table.as_ref());
        tables
            .iter()
            .filter(|it| current.is_some_and(|known| known.oid == it.table.oid))
            .try_for_each(|it| it.require_columns(&job.filter))?;
        Ok(tables)
    }

    /// Without a column that has selected rows before, the filter would silently omit the remaining ones.
    fn require_columns(&self, filter: &ResendFilter) -> Result<(), Failure> {
        let lacks =
            |role| matches!(self.table.shape.role(role), RoleSource::Null | RoleSource::Missing);
        let columns = [
            ("creation time", filter.since.or(filter.until).is_some() && !self.has_time),
            ("event type", filter.event_type.is_some() && lacks(Role::EventType)),
            ("aggregate type", filter.aggregate_type.is_some() && lacks(Role::AggregateType)),
        ];
        let Some((column, _)) = columns.iter().find(|(_, is_lost)| *is_lost) else { return Ok(()) };
        Err(Failure::fixable(format!(
            "table `{}` no longer has the {column} column that the resend selects by",
            self.table.name
        ))
        .fix(format!("restore the column, or `{RESEND} --cancel`")))
    }

    pub(super) fn layout(&self) -> TableLayout {
        let signature = format!("{}, {}", self.key, self.place);
        TableLayout { oid: self.table.oid, name: self.table.name.clone(), signature }
    }

    pub(super) fn selected(&self, config: &Config<PostgresConfig>) -> SelectedTable {
        SelectedTable {
            layout: self.layout(),
            routes: route_hashes(config, &self.table.name),
            has_all_rows: self.condition == self.are_events,
        }
    }

    fn new(
        table: Arc<Table>,
        are_events: String,
        key_columns: KeyColumns,
        filter: &ResendFilter,
        only: bool,
    ) -> Self {
        let shape = &table.shape;
        let column = |index: &usize| {
            escape_identifier(shape.columns.get(*index).map_or("", |column| &column.name))
        };
        let id = table.id_text();
        let key = table.key_hash(&key_columns);
        let order = table.order.as_ref();
        let time = shape.created_at.as_ref().map(column);
        let micros = |time: &String| format!("(extract(epoch FROM {time}) * 1000000)::bigint");
        let place = order.map(|order| format!("{}::bigint", escape_identifier(order)));
        let place = place.or_else(|| time.as_ref().map(micros));
        let parts: Vec<_> =
            key_columns.parts.iter().map(|it| format!("{}::text", key_part(shape, it))).collect();
        Self {
            has_order: place.is_some(),
            has_time: time.is_some(),
            only,
            key,
            place: place.map_or("0::bigint".to_owned(), |place| format!("coalesce({place}, 0)")),
            condition: condition(&table, &are_events, filter, &parts, time.as_deref()),
            are_events,
            id,
            key_columns,
            table,
        }
    }

    /// What follows the name of the table in SQL where only the chosen rows are meant.
    pub fn rest(&self) -> String {
        format!("WHERE {}", self.condition)
    }

    /// The next keys behind `cursor`; none at the end. One that it has begun comes first, whatever has become of the rows for
    /// which it was chosen.
    pub async fn keys(
        &self,
        session: &SqlSession,
        router: &mut Router,
        cursor: &ResendCursor,
    ) -> Result<Vec<ResendKey>, Failure> {
        let Self { key, place, condition, .. } = self;
        let wanted = match cursor {
            ResendCursor { key: i64::MIN, .. } => condition.clone(),
            ResendCursor { key: last, place: i64::MAX, .. } => {
                format!("({condition}) AND {key} > {last}")
            }
            ResendCursor { key: last, place: reached, .. } => {
                let rest = format!("{key} = {last} AND {place} > {reached}");
                let wanted = if self.only { condition } else { &self.are_events };
                let rest = format!("{rest} AND ({wanted})");
                format!("({condition}) AND {key} > {last} OR {rest}")
            }
        };
        let parts = self.key_columns.parts.iter();
        let parts: Vec<_> =
            parts.map(|part| output_text(&key_part(&self.table.shape, part))).collect();
        let sql = format!(
            "SELECT key, min(place) AS first, min(parts) AS parts
             FROM (SELECT {key} AS key, {place} AS place, ARRAY[{}]::text[] AS parts
                   FROM {} WHERE {wanted}) AS chosen
             GROUP BY key ORDER BY key LIMIT {BATCH_KEYS}",
            parts.join(", "),
            self.table.name.sql()
        );
        let found: Vec<FoundKey> = self.read(session, &sql).await?;
        Ok(found.into_iter().map(|found| self.resend_key(router, found)).collect())
    }

    fn resend_key(
        &self,
        router: &mut Router,
        FoundKey { key, first, parts }: FoundKey,
    ) -> ResendKey {
        let shape = &self.table.shape;
        let event = self.event_with(&self.key_columns, &parts);
        let parts = router.key_parts(&event, &Transaction::default());
        let ordering_key =
            parts.as_ref().map(|parts| ordering_hash(&shape.schema, &shape.table, parts));
        let text = |part: Bytes| cut(&String::from_utf8_lossy(&part), MAX_KEY_PART);
        let parts = parts.into_iter().flatten().map(|part| part.map(text)).collect();
        ResendKey { key, ordering_key, parts, first }
    }

    /// The rows of these keys in their order; `false` if there may be more.
    pub async fn rows(
        &self,
        session: &SqlSession,
        keys: &[ResendKey],
    ) -> Result<(Vec<ResendRow>, bool), Failure> {
        let Self { key, place, id, condition, .. } = self;
        let condition = if self.only { condition } else { &self.are_events };
        let list = |number: &dyn Fn(&ResendKey) -> i64| {
            let numbers: Vec<_> = keys.iter().map(|key| number(key).to_string()).collect();
            format!("'{{{}}}'::bigint[]", numbers.join(","))
        };
        // A place can be shared, by rows of one transaction for want of anything better than its time.
        let sql = format!(
            "SELECT key, place, id
             FROM (SELECT its.key, its.place, its.id, its.tie
                   FROM (SELECT {key} AS key, {place} AS place, {id} AS id, ROW({}) AS tie
                         FROM {} WHERE {condition}) AS its
                   JOIN unnest({}, {}) AS wanted (key, first) USING (key)
                   WHERE its.place >= wanted.first
                   ORDER BY its.key, its.place FETCH FIRST {ROWS} ROWS WITH TIES) AS found
             ORDER BY key, place, tie",
            self.table.tie_order(),
            self.table.name.sql(),
            list(&|key| key.key),
            list(&|key| key.first),
        );
        let rows: Vec<ResendRow> = self.read(session, &sql).await?;
        let is_all = rows.len() < ROWS;
        Ok((rows, is_all))
    }

    async fn read<T: DeserializeOwned>(
        &self,
        session: &SqlSession,
        sql: &str,
    ) -> Result<Vec<T>, Failure> {
        let doing = format!("looking for events in `{}`", self.table.name);
        session.fetch(&doing, SEARCH_LIMITS, sql).await
    }
}
