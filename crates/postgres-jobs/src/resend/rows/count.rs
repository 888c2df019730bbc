//! Counts the rows that `pgoutbox resend` would send, in *destination groups*: the rows that agree
//! in the values that decide their destination. Each such value is a *part* ([`KeyPart`]): a
//! column, or a member of a JSON document in a column.
//!
//! One statement does the counting, and it locks the table no more than any `SELECT` does. The
//! groups are streamed, so the command's memory does not grow with the table.

use std::collections::BTreeSet;
use std::sync::Arc;

use pgoutbox_outbox::{OutboxEvent, Role, RoleSource, Tuple, Value, types};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_store::parked::{RowStates, has_set_aside_id_sql};
use pgoutbox_postgres_table::{key_part_sql, output_text};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::parked::ParkedState;
use pgoutbox_routing::{KeyColumns, KeyPart};
use tokio_postgres::SimpleQueryRow;

use super::{ResendTable, SEARCH_LIMITS};

/// Each row of the query has three counts, followed by the values of its group.
const FIRST_VALUE_COLUMN: usize = 3;

/// How many events and ordering keys a resend selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResendTotals {
    /// The rows that match the filter, and the later rows of their keys.
    pub events: u64,
    /// The rows that match the filter.
    pub matches: u64,
    pub keys: u64,
}

impl ResendTable {
    /// Counts the selected rows, and calls `on_group` with a sample event and the size of each
    /// group.
    ///
    /// The rows of a group are equal in `parts`. All other values of the sample event are NULL.
    /// `on_group` also gets the state of a group whose events the relay with this `slot` has stored
    /// as skipped or dead. Without a `slot`, no group has a state.
    pub async fn count(
        &self,
        session: &SqlSession,
        slot: Option<&str>,
        parts: &[KeyPart],
        mut on_group: impl FnMut(&OutboxEvent, Option<ParkedState>, u64),
    ) -> Result<ResendTotals, Failure> {
        let operation = format!("counting events in `{}`", self.table.name);
        // `KeyColumns` normally describes an ordering key. It is used here because it can rebuild a
        // row's columns from the values of its parts. `sufficient_parts` only decides
        // whether a row has an ordering key, so its value does not matter here.
        let columns = KeyColumns { parts: self.readable_parts(parts), sufficient_parts: None };
        let mut values: Vec<_> = columns.parts.iter().map(|part| self.value_sql(part)).collect();

        // A row that has the ID of a skipped or dead event is also grouped by the columns that
        // identify it. For all other rows these values are NULL, so that the groups stay few.
        let identity = KeyColumns { parts: self.identifying_parts(), sufficient_parts: None };
        let mut set_aside = RowStates::default();
        if let Some(slot) = slot {
            set_aside = RowStates::of_set_aside_events(session, slot, &self.table).await?;
            if !set_aside.is_empty() {
                let is_candidate = has_set_aside_id_sql(slot, &self.table);
                for part in &identity.parts {
                    values.push(format!(
                        "CASE WHEN {is_candidate} THEN {} END",
                        self.value_sql(part)
                    ));
                }
            }
        }

        // If whole JSON documents are read, each row is returned as a group of one. Grouping by the
        // documents would make the server copy all of them to temporary files.
        let reads_documents = parts.iter().any(|part| self.needs_whole_document(part, parts));
        let sql = if reads_documents {
            let group_size = "1";
            self.count_query(&values, group_size)
        } else {
            self.count_query(&values, "count(*)") + &group_by(values.len())
        };

        let mut totals = ResendTotals::default();
        let on_row = |row: &SimpleQueryRow| {
            let number = |column: usize| {
                let parsed = row.get(column).and_then(|text| text.parse::<u64>().ok());
                parsed.ok_or_else(|| {
                    Failure::definite(format!("{operation}: unexpected query result"))
                })
            };
            // Every row repeats the totals for the whole table in columns 1 and 2.
            let events = number(0)?;
            totals.events += events;
            totals.matches = number(1)?;
            totals.keys = number(2)?;
            // Without a `GROUP BY`, `count(*)` returns a row even if nothing is selected.
            if events > 0 {
                let mut state = None;
                if !set_aside.is_empty() {
                    let first_column = FIRST_VALUE_COLUMN + columns.parts.len();
                    let sample = self.sample_event(&identity, row, first_column);
                    state = set_aside.state_of(&sample, /* xid */ None);
                }
                on_group(&self.sample_event(&columns, row, FIRST_VALUE_COLUMN), state, events);
            }
            Ok(())
        };
        session.for_each_text_row(&operation, SEARCH_LIMITS, &sql, on_row).await?;
        Ok(totals)
    }

    /// Returns the columns by which [`RowStates`] recognizes a row.
    fn identifying_parts(&self) -> Vec<KeyPart> {
        let shape = &self.table.shape;
        let mut columns = BTreeSet::from_iter(shape.receipt_time);
        for role in [Role::Id, Role::AggregateId] {
            if let RoleSource::Column(column) = shape.role(role) {
                columns.insert(*column);
            }
        }
        columns.into_iter().map(|column| KeyPart { column, path: Vec::new() }).collect()
    }

    /// Returns the SQL expression for a part's value. It is formatted as pgoutput would, so that
    /// the routes see the same text as for a streamed row.
    fn value_sql(&self, part: &KeyPart) -> String {
        output_text(&key_part_sql(&self.table.shape, part))
    }

    /// Replaces each JSON member that the server cannot extract with its whole column.
    fn readable_parts(&self, parts: &[KeyPart]) -> Vec<KeyPart> {
        let mut readable = Vec::new();
        for part in parts {
            let mut wanted = part.clone();
            if self.needs_whole_document(part, parts) {
                wanted.path.clear();
            }
            if !readable.contains(&wanted) {
                readable.push(wanted);
            }
        }
        readable
    }

    /// Returns whether `part` is a JSON member whose whole column must be read, so that the router
    /// can extract it.
    ///
    /// The server extracts members only from `jsonb`. It would have to cast any other column to
    /// JSON, and one invalid document would then fail the query. The whole column is also read if
    /// `parts` includes a parent of the member, because a sample event cannot be built from both.
    fn needs_whole_document(&self, part: &KeyPart, parts: &[KeyPart]) -> bool {
        if part.path.is_empty() {
            return false;
        }
        let column = self.table.shape.columns.get(part.column);
        let is_jsonb = column.is_some_and(|column| column.type_oid == types::JSONB);
        let is_parent = |other: &KeyPart| {
            other.column == part.column && other != part && part.path.starts_with(&other.path)
        };
        !is_jsonb || parts.iter().any(is_parent)
    }

    /// Builds the query without its `GROUP BY`. Each result row has the expression `group_size`,
    /// the total of matching rows, the total of matching keys, and then the expressions `values`.
    fn count_query(&self, values: &[String], group_size: &str) -> String {
        let Self { key, place, condition, are_events, .. } = self;
        let table = self.table.name.sql();

        let mut definitions = String::new();
        let mut names = String::new();
        for (index, value) in values.iter().enumerate() {
            // The column's own collation may treat texts as equal that the routes distinguish.
            definitions.push_str(&format!(", ({value}) COLLATE \"C\" AS value_{index}"));
            names.push_str(&format!(", value_{index}"));
        }

        let rows = format!("SELECT {key} AS key, {place} AS place{definitions} FROM {table}");
        let selected = if self.adds_later_rows() {
            format!(
                "({rows} WHERE {are_events}) AS event JOIN matching_keys USING (key)
                 WHERE event.place >= matching_keys.first_place"
            )
        } else {
            format!("({rows} WHERE {condition}) AS event")
        };
        format!(
            "WITH matching_keys AS (
                 SELECT {key} AS key, min({place}) AS first_place, count(*) AS matches
                 FROM {table} WHERE {condition} GROUP BY 1)
             SELECT {group_size},
                    (SELECT coalesce(sum(matches), 0) FROM matching_keys),
                    (SELECT count(key) FROM matching_keys){names}
             FROM {selected}"
        )
    }

    /// Builds an event from the values of `columns`, which `row` has from `first_column` on. Its
    /// other columns are NULL.
    pub(super) fn sample_event(
        &self,
        columns: &KeyColumns,
        row: &SimpleQueryRow,
        first_column: usize,
    ) -> OutboxEvent {
        let indexes = first_column..first_column + columns.parts.len();
        let values: Vec<_> = indexes.map(|column| row.get(column).map(str::to_owned)).collect();
        let shape = &self.table.shape;
        let texts: Vec<_> = (0..shape.columns.len())
            .map(|index| columns.reconstruct_column(index, &values))
            .collect();
        let values = texts
            .iter()
            .map(|text| text.as_ref().map_or(Value::Null, |text| Value::Text(text.as_bytes())));
        OutboxEvent { shape: Arc::clone(shape), tuple: Tuple::from_values(values) }
    }
}

/// Returns the `GROUP BY` clause for this many value columns. Without any, it is empty, and all
/// rows form one group.
fn group_by(values: usize) -> String {
    if values == 0 {
        return String::new();
    }
    let names: Vec<_> = (0..values).map(|index| format!("value_{index}")).collect();
    format!(" GROUP BY {}", names.join(", "))
}
