//! The rows whose status was neither `unsent` nor `sent` at `init`, or when polling by that status ended.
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

/// More rows are described by an upper bound, if the table has a column for that.
const LISTED: usize = 1000;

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
    pub async fn read(session: &SqlSession, table: &Table) -> Result<Option<Self>, Failure> {
        if OtherStatus::of(table).is_none() {
            return Ok(None);
        }
        let doing = format!("reading the status values of `{}`", table.name);
        let rows =
            session.texts(&doing, &format!("{LONG_READ}SELECT {}", Self::sql(table))).await?;
        serde_json::from_str(rows.first().and_then(|row| row.get(0)).unwrap_or("null"))
            .map_err(|error| Failure::definite(&doing).cause(error))
    }

    /// An SQL expression for the table's leftovers as JSON; NULL if there are none.
    pub fn sql(table: &Table) -> String {
        let Some(other) = OtherStatus::of(table) else { return "NULL".to_owned() };
        let rows = format!("FROM {} WHERE {}", table.name.sql(), other.condition());
        let bound = table.order_sql().map(|order| ("max_order", order));
        let bound = bound.or(table.created_at_sql().map(|time| ("max_created_at", time)));
        let (limit, many) = bound.map_or_else(Default::default, |(key, column)| {
            let bound = format!("(SELECT json_build_object('{key}', max({column})::text) {rows})");
            (format!("LIMIT {LISTED}"), format!("WHEN count(*) = {LISTED} THEN {bound}"))
        });
        format!(
            "(SELECT json_build_object(
                  'horizon', {} -> 'horizon',
                  'rows', CASE WHEN false THEN NULL {many} ELSE json_build_object('ids', array_agg(id)) END)
              FROM (SELECT concat({}) AS id {rows} {limit}) AS found HAVING count(*) > 0)",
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
