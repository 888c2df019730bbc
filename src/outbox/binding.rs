//! Says which column a configured name means after a migration has renamed, replaced or dropped columns.
//!
//! A backend that knows its tables' history fills this in. Everywhere else it is empty, and a name means the column that has it.

use super::Column;
use crate::primitives::failure::Failure;

/// The error code of an event or table that lacks a column which the configuration uses.
pub const MISSING_COLUMN_CODE: &str = "missing_column";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColumnBindings {
    /// The configured names that do not simply mean the column of that name.
    pub names: Vec<(String, Binding)>,
    /// Why the rows must wait for an operator, if the column for a configured name is gone or uncertain.
    pub hold: Option<ColumnHold>,
}

/// Where the value for a configured name comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Binding {
    /// The column at this index of the shape.
    Column(usize),
    /// The row lacks the column, and the setting `former_columns` accepts NULL in its place.
    Null,
}

/// The reason why rows cannot be turned into events, and the change of the configuration that releases them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnHold {
    pub message: String,
    pub fix: String,
    /// Whether the table has never had the column, so that the fault may be in the configuration.
    pub may_be_typo: bool,
}

impl ColumnBindings {
    /// Returns what the configured `name` means in a row with these `columns`.
    pub fn find(&self, columns: &[Column], name: &str) -> Option<Binding> {
        match self.names.iter().find(|(bound_name, _)| bound_name == name) {
            Some((_, binding)) => Some(*binding),
            None => columns.iter().position(|column| column.name == name).map(Binding::Column),
        }
    }

    /// Returns the name by which the configuration refers to the column at `index`, if that is not the column's own name.
    pub fn alias_of(&self, index: usize) -> Option<&str> {
        let (name, _) =
            self.names.iter().find(|(_, binding)| *binding == Binding::Column(index))?;
        Some(name)
    }
}

impl Binding {
    pub fn column_index(self) -> Option<usize> {
        match self {
            Self::Column(index) => Some(index),
            Self::Null => None,
        }
    }
}

impl ColumnHold {
    pub fn to_failure(&self) -> Failure {
        Failure::fixable(self.message.clone()).fix(self.fix.clone())
    }
}
