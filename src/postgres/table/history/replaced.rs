//! Lists the columns in which NULL may stand for a value that a migration has dropped, for callers that search for such rows in SQL.

use super::advice;
use super::lost_values::Replacement;
use crate::outbox::{Role, RoleSource};
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;

/// A column that events use in place of an earlier one, and for which `former_columns` does not accept NULL.
pub struct ReplacementColumn<'a> {
    pub name: &'a str,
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
        for Replacement { name, index, .. } in self.resolver.replacements() {
            let Some(column) = self.columns.get(index) else { continue };
            let Some(&replaced_at_micros) = history.replaced_at_micros.get(&column.number) else {
                continue;
            };
            replaced.push(ReplacementColumn {
                name,
                replaced_at_micros,
                is_key: self.is_key_column(index),
            });
        }
        replaced
    }

    /// Whether the column at `index` is the aggregate ID, or `order_by` names it.
    pub fn is_key_column(&self, index: usize) -> bool {
        let is_aggregate_id =
            matches!(self.shape.role(Role::AggregateId), RoleSource::Column(it) if *it == index);
        let is_in_order_by =
            self.config.order_by.iter().any(|name| self.shape.column_index(name) == Some(index));
        is_aggregate_id || is_in_order_by
    }

    /// Whether the table has the column `name`, and it is `NOT NULL`.
    pub fn rejects_null(&self, name: &str) -> bool {
        self.column(name).is_some_and(|column| !column.is_nullable)
    }

    /// Returns the instruction to set `former_columns` so that the relay sends the columns `names` as they are.
    pub fn acceptance_advice(&self, names: &[&str]) -> String {
        advice::accept_rows(&self.config, names)
    }

    /// Returns the failure, if any, that a read of this table gets for older rows with NULL in these columns.
    pub fn lost_values_failure(&self, columns: &[ReplacementColumn<'_>]) -> Option<Failure> {
        let mut affected: Vec<Replacement<'_>> = self.resolver.replacements().collect();
        affected.retain(|replacement| columns.iter().any(|it| it.name == replacement.name));
        advice::lost_values(&self.config, &affected)
    }
}
