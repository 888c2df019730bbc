//! The rows whose status was neither `unsent` nor `sent` when the relay first saw that column, or stopped polling by it.
//!
//! Afterwards a snapshot defines what is published, and the slot brings only inserts. If such a row is set to `unsent`, it
//! looks like a streamed row that awaits its mark. This record tells the two apart, so that it is neither marked nor deleted.

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::{Mark, OtherStatus, Progress, Table};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::{literal, text_array};
use crate::primitives::failure::Failure;

/// The result of the query in [`Leftovers::read`].
#[derive(Deserialize)]
struct LeftoversRow {
    record: Leftovers,
}

/// From so many rows on, the record is an upper bound of the order column.
const LISTED_WITH_ORDER: usize = 1000;
/// The same for the creation time, which a reset may change as well.
const LISTED_WITH_TIME: usize = 50_000;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Leftovers {
    rows: Rows,
    /// The status column at that time, for relays that are configured without it.
    mark: Mark,
    /// Unsent row versions before this transaction were sent or skipped.
    horizon: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Rows {
    /// In lower case, as they are after a conversion to `uuid`.
    Ids(Vec<String>),
    /// The highest value of the order column, as text. NULL if no row has one.
    MaxOrder(Option<String>),
    MaxCreatedAt(Option<String>),
}

impl Leftovers {
    /// Scans the table. `None` without explicit status values.
    ///
    /// The result replaces the records in `earlier` that have lost their column. Their rows may have been reset, so it then
    /// includes every unsent row.
    pub async fn read(
        session: &SqlSession,
        table: &Table,
        earlier: &[Self],
    ) -> Result<Option<Self>, Failure> {
        let Some((other, mark)) = OtherStatus::of(table).zip(Mark::of(table)?) else {
            return Ok(None);
        };
        let lost = earlier.iter().filter(|it| !it.applies_to(table)).map(|it| it.horizon).min();
        let record = Self::of_rows(table, &mark, &other.with_reset(lost.map(|_| mark.is_unsent())));
        let doing = format!("reading the status values of `{}`", table.name);
        let sql = format!("SELECT {record} AS record");
        let LeftoversRow { record: found } = session.fetch_one(&doing, Limits::SCAN, &sql).await?;
        Ok(Some(Self { horizon: lost.unwrap_or(found.horizon), ..found }))
    }

    /// An SQL expression for the table's leftovers as JSON; NULL without explicit status values.
    pub fn sql(table: &Table) -> String {
        let found = OtherStatus::of(table).zip(Mark::of(table).ok().flatten());
        found.map_or("NULL".to_owned(), |(other, mark)| Self::of_rows(table, &mark, &other))
    }

    /// Whether the table still has the column that identifies the rows.
    pub fn applies_to(&self, table: &Table) -> bool {
        match self.rows {
            Rows::Ids(_) => true,
            Rows::MaxOrder(_) => table.order.is_some(),
            Rows::MaxCreatedAt(_) => table.created_at_sql().is_some(),
        }
    }

    fn of_rows(table: &Table, mark: &Mark, other: &OtherStatus) -> String {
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
                  'horizon', {} -> 'horizon', 'mark', {}::json,
                  'rows', CASE WHEN false THEN NULL {many} ELSE json_build_object('ids', coalesce(array_agg(id), '{{}}')) END)
              FROM (SELECT lower(concat({})) AS id {rows} {limit}) AS found)",
            Progress::NOW,
            literal(&serde_json::json!(mark).to_string()),
            escape_identifier(&table.id)
        )
    }

    /// An SQL condition for those that have been set to `unsent` since. Never NULL.
    pub fn reset_rows(&self, table: &Table) -> Option<String> {
        let is_reset = self.is_reset(&Mark::of(table).ok()??);
        Some(format!("(({} AND {is_reset}) IS TRUE)", self.includes(table)?))
    }

    /// An SQL condition for those that still have another status or were reset, by the recorded column. Never NULL.
    pub fn undecided_rows(&self, table: &Table) -> Option<String> {
        let mark = Some(&self.mark).filter(|mark| table.has_column(&mark.column))?;
        let is_other = format!("({} OR {}) IS NOT TRUE", mark.is_sent(), mark.is_unsent());
        Some(format!(
            "(({} AND ({is_other} OR {})) IS TRUE)",
            self.includes(table)?,
            self.is_reset(mark)
        ))
    }

    fn is_reset(&self, mark: &Mark) -> String {
        let is_updated = Progress { horizon: self.horizon, ..Progress::default() }.is_recent();
        format!("{} AND {is_updated}", mark.is_unsent())
    }

    /// An SQL condition for the recorded rows; `None` if there are none. Without its bounding column, any row may be one.
    fn includes(&self, table: &Table) -> Option<String> {
        let up_to = |column: Option<String>, max: &Option<String>| {
            let max = max.as_deref().map_or("NULL".to_owned(), literal);
            column.map_or("true".to_owned(), |it| format!("({it} <= {max} OR {it} IS NULL)"))
        };
        match &self.rows {
            Rows::Ids(ids) => (!ids.is_empty()).then(|| {
                format!(
                    "lower(concat({})) = ANY ({})",
                    escape_identifier(&table.id),
                    text_array(ids)
                )
            }),
            Rows::MaxOrder(max) => Some(up_to(table.order_sql(), max)),
            Rows::MaxCreatedAt(max) => Some(up_to(table.created_at_sql(), max)),
        }
    }

    /// Adds it to `all`, or merges it into a record of the same rows.
    pub fn add_to(self, all: &mut Vec<Self>) {
        match all.iter_mut().find(|known| known.rows == self.rows) {
            Some(known) => known.horizon = known.horizon.min(self.horizon),
            None => all.push(self),
        }
    }

    /// The same in a logical copy of the database, which has other transaction IDs.
    pub fn in_copy(&self) -> Self {
        Self { horizon: 0, ..self.clone() }
    }
}
