//! Finds a table's status column, and builds the SQL that selects, orders, identifies and marks
//! rows by it.
//!
//! The poller reads the unmarked rows together with an *identity* of each, and marks the rows with
//! those identities once their events are settled. An identity must never match a row that was not
//! read, because its event would be lost.

use pgoutbox_config::MarkConfig;
use pgoutbox_outbox::{RoleSource, types};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::{Table, digest_columns};

/// The name of the column that serves as the status column if none is configured.
const PROCESSED_AT: &str = "processed_at";

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StatusColumn {
    pub column: String,
    /// The column's configured values before and after a delivery, as `[unsent, sent]`. Without
    /// them, the column is NULL until the relay sets it to the time of the delivery.
    pub values: Option<[String; 2]>,
}

impl StatusColumn {
    /// Returns the configured status column, or else a nullable timestamp column `processed_at`.
    /// Fails if the configured column is missing or is part of the event.
    pub fn of(table: &Table) -> Result<Option<Self>, Failure> {
        let Some(MarkConfig { column, values }) = table.config.mark.clone() else {
            let column =
                table.column(table.resolver.current_name(PROCESSED_AT)).filter(|it| it.is_nullable);
            let column =
                column.filter(|it| [types::TIMESTAMPTZ, types::TIMESTAMP].contains(&it.type_oid));
            return Ok(column.map(|it| Self { column: it.name.clone(), values: None }));
        };

        let name = &table.name;
        let Some(index) = table.columns.iter().position(|it| it.name == column) else {
            return Err(Failure::fixable(format!(
                "table `{name}` has no status column `{column}` (set by `mark`)"
            ))
            .fix(format!("correct `mark: …` for `{name}`, or add the column")));
        };
        // Marking a row must not overwrite a column with a role, such as the payload.
        if table.shape.roles.contains(&RoleSource::Column(index)) {
            let message = format!("column `{column}` of `{name}` is part of the event");
            return Err(Failure::fixable(message).fix("set `mark` to a different column"));
        }
        Ok(Some(Self { column, values }))
    }

    /// Returns this stored status column under the name that it has now.
    #[must_use]
    pub fn with_current_name(&self, table: &Table) -> Self {
        Self {
            column: table.resolver.current_name(&self.column).to_owned(),
            values: self.values.clone(),
        }
    }

    /// Follows a rename of the status column between two descriptions of its table. Returns `None`
    /// if the column is gone, or if a row's identity may differ between them.
    pub fn after_renames(&self, before: &Table, now: &Table) -> Option<Self> {
        if before.name != now.name || before.identity_columns() != now.identity_columns() {
            return None;
        }
        let number = before.column(&self.column)?.number;
        let renamed = now.columns.iter().find(|column| column.number == number)?;
        Some(Self { column: renamed.name.clone(), values: self.values.clone() })
    }

    /// Returns an SQL condition for the rows that have yet to be sent.
    pub fn is_unmarked_sql(&self) -> String {
        match &self.values {
            None => format!("{} IS NULL", escape_identifier(&self.column)),
            Some([unsent, _]) => {
                format!("{} = {}", escape_identifier(&self.column), literal(unsent))
            }
        }
    }

    /// Returns an SQL condition for the marked rows. A row whose status is not one of the two
    /// `values`, such as `failed`, meets neither this condition nor [`Self::is_unmarked_sql`].
    pub fn is_marked_sql(&self) -> String {
        match &self.values {
            None => format!("{} IS NOT NULL", escape_identifier(&self.column)),
            // The assignment `column = 'sent'` is also the comparison.
            Some(_) => format!("({}) IS TRUE", self.assignment()),
        }
    }

    /// Returns the assignment for a `SET` clause that marks a row.
    pub fn assignment(&self) -> String {
        let value = self.values.as_ref().map_or("now()".to_owned(), |[_, sent]| literal(sent));
        format!("{} = {value}", escape_identifier(&self.column))
    }
}

impl Table {
    /// Returns the `ORDER BY` list for unmarked rows. Ordering by creation time needs a tiebreaker,
    /// because the rows of one transaction share a timestamp, and their IDs may be random.
    pub fn unmarked_order_sql(&self) -> String {
        let Some(time) = self.order_time() else { return self.unmarked_index_keys() };
        let by_time = format!("{}, {}", time.sql(), self.tiebreaker_sql());
        if !self.has_exact_order() {
            by_time
        } else if self.has_nullable_order() {
            // The rows that predate the order column have NULL in it.
            format!("{}, {by_time}", self.unmarked_index_keys())
        } else {
            self.unmarked_index_keys()
        }
    }

    /// Returns the key list of the index on unmarked rows, which is also a valid `ORDER BY` list.
    pub(super) fn unmarked_index_keys(&self) -> String {
        let id = escape_identifier(&self.id_column);
        match (self.sorting_time(), self.order_sql()) {
            (Some(time), _) => format!("{}, {id}", time.sql()),
            (None, Some(order)) if self.has_nullable_order() => format!("{order} NULLS FIRST"),
            (None, Some(order)) => order,
            (None, None) => id,
        }
    }

    /// Returns an SQL expression whose text identifies one row, so that no unread row is marked.
    ///
    /// It uses a unique key, or else [`Self::substitute_key`]. If there is neither, or the key has
    /// a NULL, it identifies the physical row version: a row that is updated while in flight
    /// then stays unmarked, and is redelivered.
    pub fn row_identity_sql(&self) -> String {
        let version = "ROW(pg_relation_filenode(tableoid), ctid, xmin)::text";
        let key = self.unique_key.as_ref().map(|columns| {
            let quoted: Vec<_> = columns.iter().map(|name| escape_identifier(name)).collect();
            quoted.join(", ")
        });
        let Some(key) = key.or_else(|| self.substitute_key()) else {
            return version.to_owned();
        };

        // After a row is deleted, a new row can get the same key and order value. To distinguish
        // the two, the identity also includes every column that shows when the row was
        // inserted, and the table's file node, which `TRUNCATE` changes. A table rewrite
        // changes the file node too, so the rows in flight at that time stay unmarked, and are
        // redelivered.
        let insert_columns = [
            self.order_sql(),
            self.created_at_sql(),
            self.xid_column.as_deref().map(escape_identifier),
        ];
        let insert_columns: String =
            insert_columns.into_iter().flatten().map(|it| format!(", {it}")).collect();
        format!(
            "CASE num_nulls({key}) WHEN 0 THEN ROW({key}{insert_columns}, pg_relation_filenode(tableoid))::text ELSE {version} END"
        )
    }

    /// Returns the `attnum` and type of each column on which [`Table::row_identity_sql`] can
    /// depend.
    fn identity_columns(&self) -> Vec<(i16, u32)> {
        let names =
            self.unique_key.iter().flatten().chain(&self.order_column).chain(&self.xid_column);
        let hashed = digest_columns(&self.shape).filter_map(|index| self.columns.get(index));
        let columns = names.filter_map(|name| self.column(name)).chain(hashed);
        columns.map(|column| (column.number, column.type_oid)).collect()
    }

    /// Whether [`Table::row_identity_sql`] is the row version, which any `UPDATE` of the row
    /// changes.
    pub fn is_identified_by_version(&self) -> bool {
        self.unique_key.is_none() && self.substitute_key().is_none()
    }

    /// Returns the SQL list that stands in for a unique key: the order column and the hash of the
    /// event.
    ///
    /// Several rows can have the same values in this list. But the identity also includes the
    /// creation time and the `xid`, and rows that agree in all of these are duplicates of one
    /// event, so marking them together loses nothing. Returns `None` if the table has no order
    /// column, or has neither a creation time nor an `xid` column.
    fn substitute_key(&self) -> Option<String> {
        if self.xid_column.is_none() && self.created_at_sql().is_none() {
            return None;
        }
        Some(format!("{}, {}", self.order_sql()?, self.event_hash_sql()))
    }

    /// Returns an SQL expression for a hash of the row's event, as text. It tells a deleted row
    /// from a new one that reuses its ID after a sequence reset.
    pub fn event_hash_sql(&self) -> String {
        // The hash leaves out the columns that may be updated.
        let columns = digest_columns(&self.shape).filter_map(|index| self.shape.columns.get(index));
        let names = Vec::from_iter(columns.map(|column| escape_identifier(&column.name)));
        format!("hashtextextended(ROW({})::text, 0)::text", names.join(", "))
    }
}
