//! Builds SQL expressions for a row's ordering key and event ID.
//!
//! Queries use them to group rows by key on the server, without reading the rows.

use pgoutbox_outbox::{Role, RoleSource, Shape, types};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_routing::{KeyColumns, KeyExtractor, KeyPart};
use postgres_protocol::escape::escape_identifier;

use super::Table;

impl Table {
    /// Returns the rule that derives the ordering key from a row of this table.
    pub fn ordering(&self) -> KeyExtractor {
        KeyExtractor::new(&self.shape, &self.config.order_by)
    }

    /// Returns an SQL expression for a 64-bit hash of the columns of `key`. A row without an
    /// ordering key gets the hash of its event ID, with a different seed, so that it forms a
    /// group of its own.
    pub fn key_hash_sql(&self, key: &KeyColumns) -> String {
        let list = |parts: &[KeyPart]| {
            parts.iter().map(|it| key_part_sql(&self.shape, it)).collect::<Vec<_>>().join(", ")
        };
        let key_hash = format!("hashtextextended(ROW({})::text, 0)", list(&key.parts));
        let id_hash = format!("hashtextextended({}, 1)", self.id_text_sql());
        // A row has an ordering key if any of the `sufficient_parts` is not NULL, so with an empty
        // list no row has a key. `None` means that every row has a key.
        match key.sufficient_parts.as_deref() {
            None => key_hash,
            Some([]) => id_hash,
            Some(sufficient_parts) => {
                format!(
                    "CASE num_nonnulls({}) WHEN 0 THEN {id_hash} ELSE {key_hash} END",
                    list(sufficient_parts)
                )
            }
        }
    }

    /// Returns [`Self::key_hash_sql`] for the table's ordering key, or `None` if evaluating it
    /// could raise an error. That is so if the key uses a JSON member of a column that is not
    /// `jsonb`, and may therefore hold invalid JSON.
    pub fn infallible_key_hash(&self) -> Option<String> {
        let key = self.ordering().columns();
        let is_safe = |part: &KeyPart| {
            part.path.is_empty()
                || self.columns.get(part.column).is_some_and(|it| it.type_oid == types::JSONB)
        };
        key.parts.iter().all(is_safe).then(|| self.key_hash_sql(&key))
    }

    /// Returns an SQL expression for the event ID as pgoutput sends it.
    pub fn id_text_sql(&self) -> String {
        match self.shape.role(Role::Id) {
            &RoleSource::Column(column) => {
                let whole_column = KeyPart { column, path: Vec::new() };
                output_text(&key_part_sql(&self.shape, &whole_column))
            }
            RoleSource::Literal(value) => literal(&String::from_utf8_lossy(value)),
            RoleSource::Null | RoleSource::Missing => "NULL::text".to_owned(),
        }
    }
}

/// Returns an SQL expression for one part of a key: a column, or the text of the JSON member at
/// `path` in it.
pub fn key_part_sql(shape: &Shape, KeyPart { column, path }: &KeyPart) -> String {
    let column = escape_identifier(shape.columns.get(*column).map_or("", |it| &it.name));
    if path.is_empty() {
        return column;
    }
    // The path is followed with `->`, because `#>>` would take a numeric name for an array index.
    // The final `#>>` with an empty path only converts the member to text.
    let members: String = path.iter().map(|name| format!(" -> {}::text", literal(name))).collect();
    format!("(({column}::json{members}) #>> '{{}}')")
}

/// Returns an SQL expression for a column's value as pgoutput sends it, or NULL. `concat` calls the
/// type's output function, whose result can differ from that of a cast to `text`.
pub fn output_text(column: &str) -> String {
    // `concat` turns NULL into an empty string, so it is applied only to other values.
    format!("CASE num_nulls({column}) WHEN 0 THEN concat({column}) END")
}
