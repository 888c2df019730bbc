//! One outbox table as it is polled: its columns, and how its rows say which of them are new.

use std::collections::BTreeMap;
use std::sync::Arc;

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::column::{COLUMNS, PolledColumn, ValueLength};
use super::snapshot::PgSnapshot;
use super::status_column::{RowMark, identity, mark};
use crate::config::{SourceConfig, SourceMode, TableConfig};
use crate::outbox::{Column, Shape};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::postgres::replication::rows::Rows;
use crate::primitives::failure::{Class, Failure};

#[derive(Clone, Debug)]
pub struct PolledTable {
    pub name: TableName,
    pub shape: Arc<Shape>,
    /// The numbers of the columns' types in their order, domains as such, separated by commas.
    pub(super) types: String,
    /// What bounds the values of each column.
    pub(super) lengths: Vec<ValueLength>,
    pub way: PollingWay,
    /// A condition in SQL that is true for the rows that are events.
    pub are_events: String,
    /// The same for those that a poller has not sent, if the table says so.
    pub is_unsent: Option<String>,
    /// Only rows that meet this condition are wanted in the round that begins with the snapshot.
    pub(super) only: Option<(PgSnapshot, String)>,
}

/// Tables that are read once, up to a slot, of a relay that has not polled them: no mark says which rows it has sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReadOnce {
    /// The numbers of transactions in the rows are those of another server.
    pub(super) is_copy: bool,
    /// The snapshot that the first round begins with.
    pub(super) from: String,
    /// For some tables, by their names in SQL, a condition for the rows of that round.
    pub(super) only: BTreeMap<String, String>,
}

/// How new rows are found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PollingWay {
    /// By the column with the transaction that wrote them, in the order of the one that counts up.
    Transaction { xid: String, order: String },
    /// By the transaction that PostgreSQL itself notes with each row, in the order of the column that counts up, if there is
    /// one. That may be a subtransaction, which only a slot's snapshot knows of, so it will do for one round up to a slot.
    RowVersion { order: Option<String> },
    /// By a mark, which they get once they are delivered.
    Mark(RowMark),
}

impl PolledTable {
    /// Reads the catalogue. Fails where no events can be made of the rows, or nothing says which are new.
    pub async fn describe(
        session: &SqlSession,
        source: &SourceConfig,
        config: &TableConfig,
        mode: SourceMode,
        once: Option<&ReadOnce>,
    ) -> Result<Self, Failure> {
        let name = TableName::from(config);
        let doing = format!("reading the columns of `{name}`");
        let columns: Vec<PolledColumn> =
            session.read(&doing, COLUMNS, &[&name.schema, &name.table]).await?;
        if columns.is_empty() {
            return Err(publication::no_table(&name, None));
        }
        let rows = Rows::describe(session, source, config).await?;
        let of_shape =
            |column: &PolledColumn| Column { name: column.name.clone(), type_oid: column.type_oid };
        let shape = Shape::resolve(config, columns.iter().map(of_shape).collect())?;
        let mark = mark(config, &rows, &shape, &columns)?;
        let is_unsent = mark.as_ref().map(|mark| mark.is_unsent.clone());
        let are_events = rows.are_events().to_owned();
        let id = rows.id.clone();
        let mut way = match once.filter(|_| mode == SourceMode::Wal) {
            Some(once) => way_once(session, rows, &columns, once).await?,
            None => way(config, rows, mark)?,
        };
        if let PollingWay::Mark(mark) = &mut way {
            if source.mode == SourceMode::Table
                && config.mark.as_ref().is_none_or(|it| it.values.is_none())
            {
                let column = columns.iter().find(|it| it.name == mark.column);
                column.map_or(Ok(()), |column| column.check_null_means_unsent(&name))?;
            }
            mark.identity = identity(session, &name, &id).await?;
        }
        let only = once
            .and_then(|once| Some((once.from.parse().ok()?, once.only.get(&name.sql())?.clone())));
        let lengths = columns.iter().map(PolledColumn::length).collect();
        let types: Vec<_> = columns.iter().map(|column| &*column.own_type).collect();
        let (types, shape) = (types.join(","), Arc::new(shape));
        Ok(Self { name, shape, types, lengths, way, are_events, is_unsent, only })
    }

    /// The column that an index is needed for, and what follows `CREATE INDEX ON`; `None` if no index would help.
    pub fn index(&self) -> Option<(String, String)> {
        let table = self.name.sql();
        match &self.way {
            // With the order in it, the table itself need not be read for it.
            PollingWay::Transaction { xid, order } => {
                let columns = [xid, order].map(|column| escape_identifier(column));
                Some((xid.clone(), format!("{table} ({})", columns.join(", "))))
            }
            PollingWay::RowVersion { .. } => None,
            PollingWay::Mark(RowMark { column, is_unsent, order, .. }) => {
                Some((column.clone(), format!("{table} ({order}) WHERE {is_unsent}")))
            }
        }
    }

    /// The same for a long round, which is read in the order of its rows.
    pub fn order_index(&self) -> Option<(String, String)> {
        let (PollingWay::Transaction { order, .. } | PollingWay::RowVersion { order: Some(order) }) =
            &self.way
        else {
            return None;
        };
        Some((order.clone(), format!("{} ({})", self.name.sql(), escape_identifier(order))))
    }

    /// The same as [`PolledTable::all`] for a relay that has read none of them yet.
    pub async fn unpolled(
        session: &SqlSession,
        source: &SourceConfig,
    ) -> Result<Vec<Self>, Failure> {
        Self::all(session, source, Some(&ReadOnce::default())).await
    }

    /// The readable tables, for a caller that looks only once: a transient failure is an error, any other a warning.
    pub async fn all(
        session: &SqlSession,
        source: &SourceConfig,
        once: Option<&ReadOnce>,
    ) -> Result<Vec<Self>, Failure> {
        let (tables, unreadable) = Self::survey(session, source, once).await?;
        for (table, failure) in unreadable {
            if failure.class() == Class::Transient {
                return Err(failure);
            }
            warn!(%table, %failure, fix = failure.known_fix(), "cannot read a table that matches a pattern");
        }
        Ok(tables)
    }

    /// All configured tables in read order, and separately those that match a pattern but cannot be described: one
    /// tenant must not stop the others.
    pub async fn survey(
        session: &SqlSession,
        source: &SourceConfig,
        once: Option<&ReadOnce>,
    ) -> Result<(Vec<Self>, Vec<(TableName, Failure)>), Failure> {
        let (mut tables, mut unreadable) = (Vec::new(), Vec::new());
        for (index, table) in publication::tables(session, source).await?.iter().enumerate() {
            match Self::describe(session, source, table, source.mode, once).await {
                Ok(table) => tables.push(table),
                Err(failure) if index >= source.tables.len() => {
                    unreadable.push((table.into(), failure));
                }
                Err(failure) => return Err(failure),
            }
        }
        tables.sort_by_key(|table| table.name.sql());
        Ok((tables, unreadable))
    }
}

async fn way_once(
    session: &SqlSession,
    Rows { table, order, xid, .. }: Rows,
    columns: &[PolledColumn],
    once: &ReadOnce,
) -> Result<PollingWay, Failure> {
    let (Some(xid), Some(order), false) = (xid, order.clone(), once.is_copy) else {
        return Ok(PollingWay::RowVersion { order });
    };
    if columns.iter().any(|column| column.name == xid && column.is_nullable) {
        let (name, column) = (table.sql(), escape_identifier(&xid));
        let older = format!("SELECT EXISTS (SELECT FROM {name} WHERE {column} IS NULL)");
        let doing = format!("checking `{table}` for rows that predate column `{xid}`");
        if session.query_one(&doing, &older, &[]).await?.get(0) {
            return Ok(PollingWay::RowVersion { order: Some(order) });
        }
    }
    Ok(PollingWay::Transaction { xid, order })
}

fn way(config: &TableConfig, rows: Rows, mark: Option<RowMark>) -> Result<PollingWay, Failure> {
    match (mark, &rows.xid, &rows.order) {
        (Some(mark), ..) if config.mark.is_some() => Ok(PollingWay::Mark(mark)),
        (_, Some(xid), Some(order)) => {
            Ok(PollingWay::Transaction { xid: xid.clone(), order: order.clone() })
        }
        (Some(mark), ..) => Ok(PollingWay::Mark(mark)),
        _ => Err(unpollable(&rows)),
    }
}

/// Nothing says which rows are new. Rows that are there stay as they are: without a transaction they are never read.
fn unpollable(rows: &Rows) -> Failure {
    let (name, table) = (&rows.table, rows.table.sql());
    let mut columns = Vec::new();
    let order = rows.order.as_deref().map_or("seq".to_owned(), escape_identifier);
    if rows.order.is_none() {
        columns.push("ADD COLUMN seq bigint GENERATED BY DEFAULT AS IDENTITY".to_owned());
    }
    let xid = match &rows.xid {
        Some(xid) => escape_identifier(xid),
        None => {
            columns.push("ADD COLUMN xid xid8".to_owned());
            columns.push("ALTER COLUMN xid SET DEFAULT pg_current_xact_id()".to_owned());
            "xid".to_owned()
        }
    };
    Failure::fixable(format!(
        "table `{name}` cannot be polled: it needs an identity column plus an `xid8` column, or \
         a status column such as `processed_at`"
    ))
    .fix(format!(
        "`ALTER TABLE {table} {}`, `CREATE INDEX ON {table} ({xid}, {order})`; or configure a \
         status column with `mark: processed_at` for `{name}`",
        columns.join(", ")
    ))
}
