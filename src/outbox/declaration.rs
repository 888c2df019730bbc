//! What the catalog says about a column beyond its type. Kafka Connect's converters depend on it.
//!
//! Neither pgoutput nor `pgoutbox.parked` carries these facts, so they are always the current ones, as with Debezium.

use super::Shape;

/// The default describes a column that the catalog does not have, such as a dropped one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Declaration {
    /// `pg_attribute.atttypmod`: a precision, or a precision and a scale.
    pub modifier: Option<u32>,
    pub is_required: bool,
    /// The default expression, as `pg_get_expr` prints it.
    pub default: Option<String>,
    /// The labels of an enum type, in order.
    pub labels: Option<Vec<String>>,
}

impl Shape {
    /// This shape with the declarations of `current`, for the columns that have the same name and type in both.
    pub fn declared_as(self, current: &Self) -> Self {
        let declarations = self.columns.iter().map(|column| {
            let index = current.columns.iter().position(|it| it == column);
            index.and_then(|it| current.declarations.get(it)).cloned().unwrap_or_default()
        });
        Self { declarations: declarations.collect(), ..self }
    }
}
