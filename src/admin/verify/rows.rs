//! The rows of the outbox tables, with what the relay says of them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::compared::{Doing, Evidence};
use super::setup;
use crate::config::{Config, PostgresConfig};
use crate::outbox::{OutboxEvent, Role, RoleSource, Tuple, Value, types};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::literal;
use crate::postgres::store::receipts::ReceiptSource;
use crate::postgres::store::receipts::schema::ReceiptAccess;
use crate::postgres::store::{View, parked};
use crate::postgres::table::scan::{BlockScan, ScanLimits, TableFile};
use crate::postgres::table::sql::{Condition, Expression};
use crate::postgres::table::{Progress, Table};
use crate::primitives::advice::RUN;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::routing::Router;

const LIMITS: ScanLimits = ScanLimits {
    lock_timeout: Duration::from_secs(10),
    statement_timeout: Duration::from_secs(30),
    max_blocks: 1 << 16,
};

/// How many expressions a query selects before the table's own columns.
const COMPUTED_VALUES: usize = 4;

/// What `pgoutbox.relay` and `pgoutbox.parked` say.
#[derive(Debug)]
pub(super) struct RelayNotes {
    /// One per shard.
    views: Vec<View>,
    /// By schema, table and id.
    kept: HashMap<(String, String, String), Doing>,
}

/// A table, and how its rows are asked for.
#[derive(Debug)]
pub(super) struct ComparedTable {
    table: Arc<Table>,
    /// Whether it is known in which order the rows were inserted.
    pub(super) has_order: bool,
    /// Whether it is known when they were.
    pub(super) has_time: bool,
    /// The columns that are read, by their indexes.
    columns: Vec<usize>,
    values: Vec<Expression>,
    condition: Condition,
    /// Whether rows are found by their ids without reading all.
    has_id_index: bool,
    /// Where its receipts are stored. Empty if the role cannot read them.
    pub(super) receipt_sources: Vec<ReceiptSource>,
}

#[derive(Debug)]
pub(super) struct ComparedRow {
    pub(super) event: OutboxEvent,
    pub(super) doing: Doing,
    pub(super) place: i64,
    /// In microseconds.
    pub(super) written: Option<i64>,
    pub(super) is_blank: bool,
    /// What the row alone says, in case the event has neither a record nor a receipt.
    pub(super) evidence: Evidence,
}

impl RelayNotes {
    pub(super) async fn read(
        session: &SqlSession,
        config: &Config<PostgresConfig>,
    ) -> Result<Self, Failure> {
        let mut notes = Self { views: Vec::new(), kept: HashMap::new() };
        for shard in config.selected_shards() {
            let slot = shard.source.slot.as_deref().unwrap_or_default();
            notes.views.push(View::read(session, &shard.source).await?.ok_or_else(|| {
                let message = format!(
                    "`pgoutbox.relay` has no published position for the relay with slot `{slot}`"
                );
                Failure::fixable(message).fix(format!(
                    "start the relay with `{RUN}`; it records the position as it delivers \
                     events"
                ))
            })?);
            let doing = |is_given_up| if is_given_up { Doing::GivenUp } else { Doing::Parked };
            let kept = parked::kept(session, slot).await?.into_iter();
            notes.kept.extend(
                kept.map(|it| ((it.table_schema, it.table_name, it.id), doing(it.is_given_up))),
            );
        }
        Ok(notes)
    }

    /// SQL for the rows of `table` that are events, and for what has become of each.
    fn events_and_fate(&self, table: &Table) -> (String, String) {
        let of_shard = |View { stored, state, .. }: &View| {
            let origin = stored.row.published_from.as_ref().filter(|_| stored.is_trusted);
            let origin = origin.map(|it| Progress {
                horizon: if table.xid.is_some() { it.xmin() } else { it.xmax },
                ..Progress::polled(it.clone())
            });
            let earlier =
                origin.map_or("false".to_owned(), |it| format!("NOT {}", it.unpublished(table)));
            let waits = state.unsent(table);
            let events = state.events(table);
            let doing = match state.mark(table) {
                Some(_) => format!("CASE WHEN {waits} THEN 'w' WHEN {earlier} THEN 'e' END"),
                None => format!("CASE WHEN {earlier} THEN 'e' WHEN {waits} THEN 'w' END"),
            };
            let case = format!("WHEN {events} THEN {doing}");
            (events, case)
        };
        let (events, cases): (Vec<_>, Vec<_>) = self.views.iter().map(of_shard).unzip();
        (Condition::any(events).to_string(), format!("CASE {} END", cases.join(" ")))
    }
}

impl ComparedTable {
    /// All outbox tables; of their rows, those that were written in this time.
    pub(super) async fn all(
        session: &SqlSession,
        config: &Config<PostgresConfig>,
        router: &Router,
        notes: &RelayNotes,
        (since, until): (Option<Timestamp>, Option<Timestamp>),
    ) -> Result<Vec<Self>, Failure> {
        let mut tables = Vec::new();
        let Some(view) = notes.views.first() else { return Ok(tables) };
        let receipts = receipt_sources(session, config).await?;
        for table in view.catalog.readable(&config.source)? {
            let (are_events, doing) = notes.events_and_fate(&table);
            let has_id_index = match id_column(&table) {
                Some((id, _)) => table.has_index(session, &id).await?,
                None => false,
            };
            let setup = setup::expression(session, view, &table, receipts.as_deref()).await?;
            let all_sources = receipts.as_deref().unwrap_or_default();
            let receipt_sources = ReceiptSource::of_table(all_sources, &table, &view.state);
            let compared =
                Self::new(table, &are_events, router, &doing, &setup, has_id_index, [since, until]);
            tables.push(Self { receipt_sources, ..compared });
        }
        Ok(tables)
    }

    fn new(
        table: Arc<Table>,
        are_events: &str,
        router: &Router,
        doing: &str,
        setup: &str,
        has_id_index: bool,
        [since, until]: [Option<Timestamp>; 2],
    ) -> Self {
        let shape = &table.shape;
        let order = &table.order;
        let name = |index: usize| {
            escape_identifier(shape.columns.get(index).map_or("", |column| &column.name))
        };
        let needed = router.placing_columns(shape);
        let is_needed = |index: &usize| {
            let column = shape.columns.get(*index);
            shape.created_at == Some(*index)
                || shape.receipt_time == Some(*index)
                || column.is_some_and(|column| needed.contains(&column.name))
        };
        let columns: Vec<usize> = (0..shape.columns.len()).filter(is_needed).collect();
        let order_sql =
            order.as_deref().map(|order| format!("{}::bigint", escape_identifier(order)));
        let is_blank = match shape.role(Role::Payload) {
            RoleSource::Column(payload) => format!("{} IS NULL", name(*payload)),
            _ => "false".to_owned(),
        };
        let others: [String; COMPUTED_VALUES] =
            [doing.to_owned(), order_sql.unwrap_or("NULL".to_owned()), is_blank, setup.to_owned()];
        let values = others.into_iter().chain(columns.iter().map(|it| name(*it)));
        let values = values.map(Expression::from_sql).collect();
        let time = shape.created_at.map(name);
        let bound = |moment: Option<Timestamp>, comparison: &str| {
            let time = time.as_ref()?;
            let moment = moment?;
            Some(Condition::from_sql(format!(
                "{time} {comparison} {}",
                literal(&moment.to_string())
            )))
        };
        let bounds = [bound(since, ">="), bound(until, "<")];
        Self {
            has_order: order.is_some() || time.is_some(),
            has_time: time.is_some(),
            columns,
            values,
            condition: Condition::from_sql(are_events)
                .and(&Condition::all(bounds.into_iter().flatten())),
            has_id_index,
            receipt_sources: Vec::new(),
            table,
        }
    }

    pub(super) fn name(&self) -> String {
        self.table.name.to_string()
    }

    /// Gives all rows that were there when it began, in any order, until `take` has enough. `tell` hears which part of the
    /// table is read.
    pub(super) async fn each(
        &self,
        session: &SqlSession,
        notes: &RelayNotes,
        tell: &mut dyn FnMut(f64),
        mut take: impl FnMut(ComparedRow) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let files = TableFile::all(session, &self.table, self.table.oid).await?;
        let mut scan = BlockScan::new(&self.table, files, self.condition.clone(), LIMITS);
        let mut wants_more = true;
        while wants_more && !scan.is_done() {
            let row = |row: &SimpleQueryRow| {
                wants_more = wants_more && take(self.row(row, notes))?;
                Ok(())
            };
            scan.read(session, &self.values, row).await?;
            scan.advance(session).await?;
            tell(scan.fraction_done());
        }
        Ok(())
    }

    fn row(&self, row: &SimpleQueryRow, notes: &RelayNotes) -> ComparedRow {
        let shape = &self.table.shape;
        let mut values = vec![Value::Null; shape.columns.len()];
        for (at, column) in self.columns.iter().enumerate() {
            if let (Some(text), Some(value)) =
                (row.get(at + COMPUTED_VALUES), values.get_mut(*column))
            {
                *value = Value::Text(text.as_bytes());
            }
        }
        let event = OutboxEvent { shape: Arc::clone(shape), tuple: Tuple::from_values(values) };
        let written = event.created_at_micros();
        let id = || String::from_utf8_lossy(event.text(Role::Id).unwrap_or_default()).into_owned();
        let kept = || notes.kept.get(&(shape.schema.clone(), shape.table.clone(), id()));
        let kept = if notes.kept.is_empty() { None } else { kept().copied() };
        let doing = match (kept, row.get(0)) {
            (Some(doing), _) => doing,
            (_, Some("w")) => Doing::Waiting,
            (_, Some(_)) => Doing::Earlier,
            (_, None) => Doing::Published,
        };
        let place = row.get(1).and_then(|place| place.parse().ok()).or(written);
        ComparedRow {
            doing,
            place: place.unwrap_or_default(),
            written,
            is_blank: row.get(2) == Some("t"),
            evidence: setup::evidence(row.get(3)),
            event,
        }
    }

    /// The rows with these ids, whenever they were written; none where that would mean to read the whole table.
    pub(super) async fn with_ids(
        &self,
        session: &SqlSession,
        notes: &RelayNotes,
        ids: &HashSet<String>,
    ) -> Result<Vec<ComparedRow>, Failure> {
        let Some((id, kind)) = id_column(&self.table).filter(|_| self.has_id_index) else {
            return Ok(Vec::new());
        };
        let ids: Vec<_> = ids.iter().filter(|id| is_of(kind, id)).map(|id| literal(id)).collect();
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let name = &self.table.name;
        let values = Expression::list(&self.values);
        let ids = ids.join(", ");
        let id = escape_identifier(&id);
        let sql = format!("SELECT {values} FROM {} WHERE {id} IN ({ids})", name.sql());
        let found = session
            .texts(&format!("looking up event IDs in `{name}`"), Limits::LOOKUP, &sql)
            .await?;
        Ok(found.iter().map(|row| self.row(row, notes)).collect())
    }
}

/// The tables for which the relay has receipts. `None` if the database has no receipts, or the role cannot read them.
async fn receipt_sources(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
) -> Result<Option<Vec<ReceiptSource>>, Failure> {
    let Some(relay) = &config.source.sharding.set else { return Ok(None) };
    if !ReceiptAccess::read(session, None).await?.may_read() {
        return Ok(None);
    }
    ReceiptSource::all(session, relay).await.map(Some)
}

/// The column with the id, and its type.
pub(super) fn id_column(table: &Table) -> Option<(String, u32)> {
    match table.shape.role(Role::Id) {
        RoleSource::Column(index) => {
            table.shape.columns.get(*index).map(|column| (column.name.clone(), column.type_oid))
        }
        RoleSource::Literal(_) | RoleSource::Null | RoleSource::Missing => None,
    }
}

/// Whether a text from a topic can be a value of this type, so that the server does not refuse the question.
pub(super) fn is_of(type_oid: u32, text: &str) -> bool {
    let is_uuid = || {
        let is_right = |(at, byte): (usize, u8)| match at {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        };
        text.len() == 36 && text.bytes().enumerate().all(is_right)
    };
    match type_oid {
        types::UUID => is_uuid(),
        types::INT8 => text.parse::<i64>().is_ok(),
        types::INT4 => text.parse::<i32>().is_ok(),
        types::TEXT | types::VARCHAR | types::BPCHAR => !text.contains('\0'),
        _ => false,
    }
}
