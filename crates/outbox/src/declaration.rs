//! Describes how a column is declared, beyond its name and type. Routing needs this to encode
//! values as Debezium and Kafka Connect's converters do.
//!
//! Neither pgoutput's messages nor the stored copy of a parked event has these details. They are
//! therefore read from the current catalog, even for a row that was written before the table was
//! altered. Debezium does the same.

use super::Shape;

/// The catalog's details of one column. `Declaration::default()` stands for a column that the
/// catalog does not have, such as a dropped one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Declaration {
    /// The type modifier (`pg_attribute.atttypmod`), if any. It encodes a precision, or a
    /// precision and a scale.
    pub modifier: Option<u32>,
    /// Whether the column is `NOT NULL`.
    pub is_required: bool,
    /// The default expression, as `pg_get_expr` prints it.
    pub default: Option<String>,
    /// The labels of an enum type, in order.
    pub labels: Option<Vec<String>>,
}

impl Shape {
    /// Returns this shape with the declarations from `current`, the table's present shape. A column
    /// gets an empty `Declaration` unless `current` has a column of the same name and type.
    pub fn with_declarations_from(self, current: &Self) -> Self {
        let declarations = self.columns.iter().map(|column| {
            let index = current.columns.iter().position(|current_column| current_column == column);
            let declaration = index.and_then(|index| current.declarations.get(index));
            declaration.cloned().unwrap_or_default()
        });
        Self { declarations: declarations.collect(), ..self }
    }
}
