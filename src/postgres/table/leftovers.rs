//! The rows whose status was neither `unsent` nor `sent` when the relay first saw that column, or stopped polling by it.
//!
//! Afterwards a snapshot defines what is published, and the slot brings only inserts. If such a row is set to `unsent`, it
//! looks like a streamed row that awaits its mark. This record tells the two apart, so that it is neither marked nor deleted.

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::page::LONG_READ;
use super::{Mark, OtherStatus, Progress, Table};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::{literal, text_array};
use crate::primitives::failure::Failure;

/// From so many rows on, the record is an upper bound of the order column.
const LISTED_WITH_ORDER: usize = 1000;
/// The same for the creation time, which a reset may change as well.
const LISTED_WITH_TIME: usize = 50_000;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Leftovers {
    rows: Rows,
    /// Unsent row versions before this transaction were sent or skipped.
    horizon: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Rows {
    Ids(Vec<String>),
    /// The highest value of the order column, as text. NULL if no row has one.
    MaxOrder(Option<String>),
    MaxCreatedAt(Option<String>),
}

impl Leftovers {
    /// Scans the table for at most `timeout`, an SQL interval. `None` without explicit status values.
    pub async fn read(
        session: &SqlSession,
        table: &Table,
        timeout: &str,
    ) -> Result<Option<Self>, Failure> {
        if OtherStatus::of(table).is_none() {
            return Ok(None);
        }
        let doing = format!("reading the status values of `{}`", table.name);
        let sql = format!(
            "{LONG_READ}SET LOCAL statement_timeout = '{timeout}'; SELECT {}",
            Self::sql(table)
        );
        let rows = session.texts(&doing, &sql).await?;
        serde_json::from_str(rows.first().and_then(|row| row.get(0)).unwrap_or_default())
            .map_err(|error| Failure::definite(&doing).cause(error))
    }

    /// An SQL expression for the table's leftovers as JSON; NULL without explicit status values.
    pub fn sql(table: &Table) -> String {
        let Some(other) = OtherStatus::of(table) else { return "NULL".to_owned() };
        let rows = format!("FROM {} WHERE {}", table.name.sql(), other.condition());
        let bound = table.order_sql().map(|order| ("max_order", order, LISTED_WITH_ORDER));
        let bound =
            bound.or(table.created_at_sql().map(|time| ("max_created_at", time, LISTED_WITH_TIME)));
        let (limit, many) = bound.map_or_else(Default::default, |(key, column, most)| {
            let bound = format!("(SELECT json_build_object('{key}', max({column})::text) {rows})");
            (format!("LIMIT {most}"), format!("WHEN count(*) = {most} THEN {bound}"))
        });
        format!(
            "(SELECT json_build_object(
                  'horizon', {} -> 'horizon',
                  'rows', CASE WHEN false THEN NULL {many} ELSE json_build_object('ids', coalesce(array_agg(id), '{{}}')) END)
              FROM (SELECT concat({}) AS id {rows} {limit}) AS found)",
            Progress::NOW,
            escape_identifier(&table.id)
        )
    }

    /// An SQL condition for those that have been set to `unsent` since. Never NULL.
    pub fn reset_rows(&self, table: &Table) -> Option<String> {
        let mark = Mark::of(table).ok()??;
        let up_to = |column: String, max: &Option<String>| {
            let max = max.as_deref().map_or("NULL".to_owned(), literal);
            format!("({column} <= {max} OR {column} IS NULL)")
        };
        let rows = match &self.rows {
            Rows::Ids(ids) if ids.is_empty() => return None,
            Rows::Ids(ids) => {
                format!("concat({}) = ANY ({})", escape_identifier(&table.id), text_array(ids))
            }
            Rows::MaxOrder(max) => up_to(table.order_sql()?, max),
            Rows::MaxCreatedAt(max) => up_to(table.created_at_sql()?, max),
        };
        let is_updated = Progress { horizon: self.horizon, ..Progress::default() }.is_recent();
        Some(format!("(({} AND {rows} AND {is_updated}) IS TRUE)", mark.is_unsent()))
    }

    /// Adds it to `all`, unless an earlier record has the same rows.
    pub fn add_to(self, all: &mut Vec<Self>) {
        if all.iter().all(|known| known.rows != self.rows) {
            all.push(self);
        }
    }

    /// The same in a logical copy of the database, which has other transaction IDs.
    pub fn in_copy(&self) -> Self {
        Self { horizon: 0, ..self.clone() }
    }
}
