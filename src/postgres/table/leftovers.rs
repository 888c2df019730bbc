//! The rows that a backfill by status column has not sent, because their status was neither `unsent` nor `sent`.
//!
//! Afterwards a snapshot defines what is published, and the slot brings only inserts. If such a row is set to `unsent`, it
//! looks like a streamed row that awaits its mark. This record tells the two apart, so that it is neither marked nor deleted.

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::{Mark, OtherStatus, Progress, Table};
use crate::postgres::replication::quote::{literal, text_array};

/// More rows are described by an upper bound, if the table has a column for that.
const LISTED: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Leftovers {
    rows: Rows,
    /// The backfill has sent the unsent row versions before this transaction.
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
    /// An SQL expression for the table's leftovers as JSON; NULL if there are none.
    pub fn measure(table: &Table) -> String {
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

    /// The same in a logical copy of the database, which has other transaction IDs.
    pub fn in_copy(&self) -> Self {
        Self { horizon: 0, ..self.clone() }
    }
}
