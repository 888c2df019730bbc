//! A row's ordering key in SQL.

use postgres_protocol::escape::escape_identifier;

use super::Table;
use crate::outbox::{Role, RoleSource, Shape, types};
use crate::postgres::replication::quote::literal;
use crate::routing::{KeyColumns, KeyPart, Ordering};

impl Table {
    pub fn ordering(&self) -> Ordering {
        Ordering::new(&self.shape, &self.config.order_by)
    }

    /// An SQL expression for a 64-bit hash of these columns. A row without a key has the hash of its ID.
    pub fn key_hash(&self, key: &KeyColumns) -> String {
        let list = |parts: &[KeyPart]| {
            parts.iter().map(|it| key_part(&self.shape, it)).collect::<Vec<_>>().join(", ")
        };
        let whole = format!("hashtextextended(ROW({})::text, 0)", list(&key.parts));
        let alone = format!("hashtextextended({}, 1)", self.id_text());
        match key.needed.as_deref() {
            None => whole,
            Some([]) => alone,
            Some(needed) => {
                format!("CASE num_nonnulls({}) WHEN 0 THEN {alone} ELSE {whole} END", list(needed))
            }
        }
    }

    /// The same for the ordering key, unless it has a member of a column that may hold invalid JSON.
    pub fn infallible_key_hash(&self) -> Option<String> {
        let key = self.ordering().columns();
        let is_safe = |part: &KeyPart| {
            part.path.is_empty()
                || self.columns.get(part.column).is_some_and(|it| it.type_oid == types::JSONB)
        };
        key.parts.iter().all(is_safe).then(|| self.key_hash(&key))
    }

    /// An SQL expression for the event ID as pgoutput sends it.
    pub fn id_text(&self) -> String {
        match self.shape.role(Role::Id) {
            &RoleSource::Column(column) => {
                output_text(&key_part(&self.shape, &KeyPart { column, path: Vec::new() }))
            }
            RoleSource::Literal(value) => literal(&String::from_utf8_lossy(value)),
            RoleSource::Null | RoleSource::Missing => "NULL::text".to_owned(),
        }
    }
}

pub fn key_part(shape: &Shape, KeyPart { column, path }: &KeyPart) -> String {
    let column = escape_identifier(shape.columns.get(*column).map_or("", |it| &it.name));
    if path.is_empty() {
        return column;
    }
    // Unlike `#>>`, this never takes a name for an array index.
    let members: String = path.iter().map(|name| format!(" -> {}::text", literal(name))).collect();
    format!("(({column}::json{members}) #>> '{{}}')")
}

/// A column's value as pgoutput sends it: that is not always what a cast gives.
pub fn output_text(column: &str) -> String {
    format!("CASE num_nulls({column}) WHEN 0 THEN concat({column}) END")
}
