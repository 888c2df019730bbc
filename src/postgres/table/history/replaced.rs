//! Lists the columns in which NULL may stand for a value that a migration has dropped, for callers that search for such rows in SQL.

use crate::outbox::{Role, RoleSource, Tuple, Value};
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;

/// A column that events use in place of an earlier one, and for which `former_columns` does not accept NULL.
pub struct ReplacementColumn<'a> {
    pub name: &'a str,
    /// The ID of the last transaction that may have written to the earlier column.
    last_old_xid: u32,
    /// The server's time when the relay noticed the replacement, in microseconds since 1970.
    pub replaced_at_micros: i64,
    /// Whether the column is the aggregate ID, or `order_by` names it.
    pub is_key: bool,
}

impl Table {
    /// Returns the `attnum` of each column, which tells it from an earlier column of the same name.
    pub fn column_numbers(&self) -> impl Iterator<Item = i16> {
        self.columns.iter().map(|column| column.number)
    }

    /// Returns the new columns, not the ones they replace, in which an older row's NULL would make the table's events wait.
    pub fn replacement_columns(&self) -> Vec<ReplacementColumn<'_>> {
        let history = self.resolver.history();
        let mut replaced = Vec::new();
        for (index, column) in self.columns.iter().enumerate() {
            let Some(replaced_at) = history.replaced_at.get(&column.number) else { continue };
            let Some(&replaced_at_micros) = history.replaced_at_micros.get(&column.number) else {
                continue;
            };
            let is_aggregate_id = matches!(self.shape.role(Role::AggregateId), RoleSource::Column(it) if *it == index);
            let is_in_order_by = self
                .config
                .order_by
                .iter()
                .any(|name| self.shape.column_index(name) == Some(index));
            let candidate = ReplacementColumn {
                name: &column.name,
                last_old_xid: (*replaced_at as u32).wrapping_sub(1),
                replaced_at_micros,
                is_key: is_aggregate_id || is_in_order_by,
            };
            if self.lost_values_failure(std::slice::from_ref(&candidate)).is_some() {
                replaced.push(candidate);
            }
        }
        replaced
    }

    /// Returns the failure, if any, that a read of this table gets for older rows with NULL in these columns.
    pub fn lost_values_failure(&self, columns: &[ReplacementColumn<'_>]) -> Option<Failure> {
        let values = self.columns.iter().map(|column| {
            let is_lost = columns.iter().any(|it| it.name == column.name);
            if is_lost { Value::Null } else { Value::Text(b"") }
        });
        let sample_row = Tuple::from_values(values);
        let rows = columns.iter().map(|column| (column.last_old_xid, &sample_row));
        self.resolver.check_for_lost_values(rows).err()
    }
}
