//! Records a table's *leftovers*, so that marking and retention spare rows that the relay has never
//! sent.
//!
//! The leftovers are the rows that had an [other status](OtherStatus), such as `RETRY`, when the
//! relay first saw the status column, or when it stopped using that column to find the rows to
//! send.
//!
//! From then on, a snapshot defines which rows are processed, and the slot delivers only inserts.
//! If a leftover is later *reset*, that is, updated to `unsent`, nothing sends it, yet it looks
//! like a delivered row that has yet to be marked. The record in the stored state distinguishes the
//! two, so that a reset row is neither marked nor deleted.

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{literal, text_array};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::{OtherStatus, Progress, StatusColumn, Table};

#[derive(Deserialize)]
struct LeftoversRow {
    record: Leftovers,
}

/// With this many leftovers, the highest value of the order column is recorded instead of their
/// IDs.
const ID_LIMIT_WITH_ORDER_COLUMN: usize = 1000;
/// With this many leftovers and no order column, their latest creation time is recorded instead of
/// their IDs. That bound is less reliable, because a reset may change the creation time as well.
const ID_LIMIT_WITH_CREATION_TIME: usize = 50_000;

/// One record of a table's leftovers.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Leftovers {
    rows: LeftoverRows,
    /// The status column and its values when the record was made. With this copy, retention can
    /// recognize the leftovers even if its own configuration has no status column.
    mark: StatusColumn,
    /// The oldest transaction that was running when the record was made. An `unsent` row counts as
    /// reset only if its `xmin` is at or after this ID. That is because `rows` can also cover rows
    /// that were already `unsent` then, as an upper bound does. Those were sent or skipped.
    horizon: u64,
}

/// Identifies the leftovers by a list, or by the upper bound of a column if they are too many.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum LeftoverRows {
    /// The event IDs. They are in lower case, so that they still match after the column is
    /// converted to `uuid`.
    Ids(Vec<String>),
    /// The highest value of the order column, as text. It is `None` if no row has one.
    MaxOrder(Option<String>),
    /// The latest creation time, as text. It is `None` if no row has one.
    MaxCreatedAt(Option<String>),
}

impl Leftovers {
    /// Scans the table for its leftovers. Returns `None` unless its status column has configured
    /// values.
    ///
    /// `earlier` holds the table's stored records. The result replaces the obsolete ones, whose
    /// upper bound is on a column that was dropped. Their leftovers can no longer be identified,
    /// and some may have been reset. If there is such a record, the result therefore includes all
    /// `unsent` rows, and takes the oldest `horizon` of the obsolete records.
    #[boxed]
    pub async fn read(
        session: &SqlSession,
        table: &Table,
        earlier: &[Self],
    ) -> Result<Option<Self>, Failure> {
        let Some((other_status, status_column)) =
            OtherStatus::of(table).zip(StatusColumn::of(table)?)
        else {
            return Ok(None);
        };

        let obsolete_records = earlier.iter().filter(|record| !record.applies_to(table));
        let inherited_horizon = obsolete_records.map(|record| record.horizon).min();
        let possibly_reset =
            if inherited_horizon.is_some() { Some(status_column.is_unmarked_sql()) } else { None };
        let record =
            Self::record_sql(table, &status_column, &other_status.with_reset_rows(possibly_reset));

        let doing = format!("reading the status values of `{}`", table.name);
        let sql = format!("SELECT {record} AS record");
        let LeftoversRow { record: found } = session.fetch_one(&doing, Limits::SCAN, &sql).await?;
        Ok(Some(Self { horizon: inherited_horizon.unwrap_or(found.horizon), ..found }))
    }

    /// Returns an SQL expression for the table's leftovers as JSON. It is NULL without configured
    /// status values.
    pub fn sql(table: &Table) -> String {
        match (OtherStatus::of(table), StatusColumn::of(table)) {
            (Some(other_status), Ok(Some(status_column))) => {
                Self::record_sql(table, &status_column, &other_status)
            }
            _ => "NULL".to_owned(),
        }
    }

    /// Whether the table still has the column that identifies the rows.
    pub fn applies_to(&self, table: &Table) -> bool {
        match self.rows {
            LeftoverRows::Ids(_) => true,
            LeftoverRows::MaxOrder(_) => table.order_column.is_some(),
            LeftoverRows::MaxCreatedAt(_) => table.created_at_sql().is_some(),
        }
    }

    /// Returns an SQL expression that builds the JSON form of a record for the rows that
    /// `other_status` selects.
    fn record_sql(
        table: &Table,
        status_column: &StatusColumn,
        other_status: &OtherStatus,
    ) -> String {
        let rows = format!("FROM {} WHERE {}", table.name.sql(), other_status.condition());
        // Each possible bound is the JSON name of its `LeftoverRows` variant, its column, and the
        // number of IDs from which it is used.
        let order_bound =
            table.order_sql().map(|order| ("max_order", order, ID_LIMIT_WITH_ORDER_COLUMN));
        let time_bound = table
            .created_at_sql()
            .map(|time| ("max_created_at", time, ID_LIMIT_WITH_CREATION_TIME));
        let (limit, when_too_many) = match order_bound.or(time_bound) {
            Some((variant, column, id_limit)) => {
                let bound =
                    format!("(SELECT json_build_object('{variant}', max({column})::text) {rows})");
                (format!("LIMIT {id_limit}"), format!("WHEN count(*) = {id_limit} THEN {bound}"))
            }
            // Without a column to bound them, all IDs are listed.
            None => (String::new(), String::new()),
        };

        // The query lists the IDs, or computes the bound if the list reaches its limit.
        // `WHEN false` keeps the `CASE` valid if `when_too_many` is empty. `concat` converts an ID
        // of any type to text.
        format!(
            "(SELECT json_build_object(
                  'horizon', {} -> 'horizon', 'mark', {}::json,
                  'rows', CASE WHEN false THEN NULL {when_too_many} ELSE json_build_object('ids', coalesce(array_agg(id), '{{}}')) END)
              FROM (SELECT lower(concat({})) AS id {rows} {limit}) AS found)",
            Progress::CURRENT_SQL,
            literal(&serde_json::json!(status_column).to_string()),
            escape_identifier(&table.id_column)
        )
    }

    /// Returns an SQL condition, which is never NULL, for the leftovers that have been reset.
    /// Returns `None` if the record is empty or the table has no valid status column.
    pub fn reset_rows(&self, table: &Table) -> Option<String> {
        let Ok(Some(status_column)) = StatusColumn::of(table) else { return None };
        let is_reset = self.is_reset_sql(&status_column);
        Some(format!("(({} AND {is_reset}) IS TRUE)", self.recorded_rows_sql(table)?))
    }

    /// Returns an SQL condition, which is never NULL, for the leftovers that still have an
    /// [other status](OtherStatus) or were reset. It uses the recorded status column. Returns
    /// `None` if that column is gone or the record is empty.
    ///
    /// Retention must keep these rows, because nobody has sent them or marked them as sent.
    pub fn undecided_rows(&self, table: &Table) -> Option<String> {
        let status_column = &self.mark.with_current_name(table);
        if !table.has_column(&status_column.column) {
            return None;
        }

        let is_other = format!(
            "({} OR {}) IS NOT TRUE",
            status_column.is_marked_sql(),
            status_column.is_unmarked_sql()
        );
        Some(format!(
            "(({} AND ({is_other} OR {})) IS TRUE)",
            self.recorded_rows_sql(table)?,
            self.is_reset_sql(status_column)
        ))
    }

    /// Returns an SQL condition for the `unsent` rows that were written at or after `horizon`.
    fn is_reset_sql(&self, status_column: &StatusColumn) -> String {
        // The `Progress` serves only to build the comparison of a row's `xmin` with `horizon`.
        let is_updated =
            Progress { horizon: self.horizon, ..Progress::default() }.past_horizon_sql();
        format!("{} AND {is_updated}", status_column.is_unmarked_sql())
    }

    /// Returns an SQL condition for the recorded rows, or `None` if there are none. If the bounding
    /// column was dropped, any row may be a leftover, so the condition is `true`.
    fn recorded_rows_sql(&self, table: &Table) -> Option<String> {
        let up_to = |column: Option<String>, max: &Option<String>| {
            let max = max.as_deref().map_or("NULL".to_owned(), literal);
            column.map_or("true".to_owned(), |name| format!("({name} <= {max} OR {name} IS NULL)"))
        };
        match &self.rows {
            LeftoverRows::Ids(ids) => (!ids.is_empty()).then(|| {
                format!(
                    "lower(concat({})) = ANY ({})",
                    escape_identifier(&table.id_column),
                    text_array(ids)
                )
            }),
            LeftoverRows::MaxOrder(max) => Some(up_to(table.order_sql(), max)),
            LeftoverRows::MaxCreatedAt(max) => Some(up_to(table.created_at_sql(), max)),
        }
    }

    /// Follows a rename of the status column. Other relays need the new name for retention, because
    /// they lack this relay's column history.
    pub fn update_column_name(&mut self, table: &Table) {
        self.mark = self.mark.with_current_name(table);
    }

    /// Adds this record to `records`, or merges it into a record of the same rows.
    pub fn add_to(self, records: &mut Vec<Self>) {
        match records.iter_mut().find(|known| known.rows == self.rows) {
            Some(known) => known.horizon = known.horizon.min(self.horizon),
            None => records.push(self),
        }
    }

    /// Adapts the record to a logical copy of the database, such as a restored dump. Transaction
    /// IDs differ there, so the horizon becomes 0, with which every `unsent` leftover counts as
    /// reset.
    pub fn for_logical_copy(&self) -> Self {
        Self { horizon: 0, ..self.clone() }
    }
}
