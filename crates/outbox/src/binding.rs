//! Says which column a configured name means after a migration has renamed, replaced or dropped
//! columns.
//!
//! A backend that has a column history fills in a shape's [`ColumnBindings`]. Other backends leave
//! them empty, and a configured name then means the column of that name.

use pgoutbox_primitives::failure::Failure;

use super::{Column, OutboxEvent, Tuple, Value};

/// The error code of an event or table that lacks a column which the configuration uses.
pub const MISSING_COLUMN_CODE: &str = "missing_column";

/// The error code that replaces [`MISSING_COLUMN_CODE`] for an event of a pattern's table that was
/// written without an ID or payload column. An operator can thus skip only those events.
pub const INCOMPLETE_ROW_CODE: &str = "incomplete_row";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColumnBindings {
    /// The configured names that do not simply mean the column of that name.
    pub names: Vec<(String, Binding)>,
    /// Why the rows must wait for an operator, if the column for a configured name is gone or
    /// uncertain.
    pub hold: Option<ColumnHold>,
    /// The key columns that a migration is replacing, while the rows have both the old and the new
    /// column. The list is empty at all other times.
    pub replaced_keys: Vec<ReplacedKey>,
    /// Whether the rows must wait behind older rows of their table that the source has missed.
    pub waits_for_gap: bool,
    /// The `order_by` of a parked logical message whose prefix is no longer configured. The list
    /// is empty for all other events, and for the default ordering key.
    pub former_order_by: Vec<String>,
}

/// A key column that a migration is replacing. `index` locates the new column in the shape, and
/// `old_index` the old column. An application may still fill only the old column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplacedKey {
    pub index: usize,
    pub old_index: usize,
    /// The new column's past and present constant defaults. Like NULL, they count as unfilled.
    pub defaults: Vec<String>,
    /// The hold for a row that fills only the old column. With `None`, such a row takes its key
    /// from the old column.
    pub hold_if_unfilled: Option<ColumnHold>,
    /// The hold for a row with two different values, if the two columns must agree.
    pub hold_if_different: Option<ColumnHold>,
}

/// Where the value for a configured name comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Binding {
    /// The column at this index of the shape.
    Column(usize),
    /// The row lacks the column, and the setting `former_columns` accepts NULL in its place.
    Null,
}

/// The reason why rows cannot be turned into events, and the change of the configuration that
/// releases them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnHold {
    /// Identifies the hold: the configured table or pattern, a dot, and the column's name.
    pub column: String,
    /// The error code of the events that are parked under the hold.
    pub code: &'static str,
    pub message: String,
    pub fix: String,
}

impl ColumnBindings {
    /// Returns what the configured `name` means in a row with these `columns`.
    pub fn find(&self, columns: &[Column], name: &str) -> Option<Binding> {
        match self.names.iter().find(|(bound_name, _)| bound_name == name) {
            Some((_, binding)) => Some(*binding),
            None => columns.iter().position(|column| column.name == name).map(Binding::Column),
        }
    }

    /// Returns the name by which the configuration refers to the column at `index`, if that is not
    /// the column's own name.
    pub fn alias_of(&self, index: usize) -> Option<&str> {
        let (name, _) =
            self.names.iter().find(|(_, binding)| *binding == Binding::Column(index))?;
        Some(name)
    }
}

impl ReplacedKey {
    /// Whether some rows may have to wait for an operator.
    pub fn can_hold(&self) -> bool {
        self.hold_if_unfilled.is_some() || self.hold_if_different.is_some()
    }

    /// Returns the old column's value, unless that is NULL or equals the new column's value.
    fn uncopied_value<'a>(&self, tuple: &'a Tuple) -> Option<Value<'a>> {
        let old = tuple.value(self.old_index)?;
        (old != Value::Null && Some(old) != tuple.value(self.index)).then_some(old)
    }

    fn is_unfilled(&self, tuple: &Tuple) -> bool {
        match tuple.value(self.index) {
            Some(Value::Null) => true,
            Some(Value::Text(text)) => self.defaults.iter().any(|it| it.as_bytes() == text),
            _ => false,
        }
    }

    /// Returns the hold that applies if the row has a value in the old column that the new column
    /// lacks. Any other row needs none.
    #[cold]
    fn hold_for(&self, tuple: &Tuple) -> Option<&ColumnHold> {
        self.uncopied_value(tuple)?;
        if self.is_unfilled(tuple) {
            self.hold_if_unfilled.as_ref()
        } else {
            self.hold_if_different.as_ref()
        }
    }
}

impl OutboxEvent {
    /// Returns why the event must wait for an operator after a migration, if it must.
    #[inline]
    pub fn column_hold(&self) -> Option<&ColumnHold> {
        let ColumnBindings { hold, replaced_keys, .. } = &self.shape.bindings;
        hold.as_ref().or_else(|| replaced_keys.iter().find_map(|key| key.hold_for(&self.tuple)))
    }

    /// See [`ColumnBindings::waits_for_gap`].
    #[inline]
    pub fn waits_for_gap(&self) -> bool {
        self.shape.bindings.waits_for_gap
    }

    /// Whether the event must wait under the table-wide key, whatever its route and its own key.
    #[inline]
    pub fn is_held_table_wide(&self) -> bool {
        self.waits_for_gap() || self.column_hold().is_some()
    }

    /// Returns a copy whose unfilled key columns have the values of the columns that they replace,
    /// or `None` if there is nothing to fill in. The copy may be sent only if this event has no
    /// [hold](Self::column_hold).
    #[inline]
    pub fn with_former_key(&self) -> Option<Self> {
        let mut completed: Option<Self> = None;
        for key in &self.shape.bindings.replaced_keys {
            if key.is_unfilled(&self.tuple)
                && let Some(old) = key.uncopied_value(&self.tuple)
            {
                let event = completed.get_or_insert_with(|| self.clone());
                let mut values: Vec<Value<'_>> = event.tuple.values().collect();
                *values.get_mut(key.index)? = old;
                event.tuple = Tuple::from_values(values);
            }
        }
        completed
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
        self.explain(Failure::fixable(self.message.clone()))
    }

    /// Attributes `failure` to this hold, and gives it the hold's fix.
    pub fn explain(&self, failure: Failure) -> Failure {
        failure.fix(self.fix.clone()).with_held_column(&self.column)
    }
}
