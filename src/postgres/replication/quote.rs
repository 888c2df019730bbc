//! Names and texts inside SQL.

use std::fmt;

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use crate::config::TableConfig;
use crate::primitives::terminal;

/// A table's name: `Display` gives `schema.table` for people, [`TableName::sql`] quotes it for SQL.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
pub struct TableName {
    pub schema: String,
    pub table: String,
}

impl From<&TableConfig> for TableName {
    fn from(config: &TableConfig) -> Self {
        Self { schema: config.schema.clone(), table: config.table.clone() }
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.table)
    }
}

impl TableName {
    /// `"schema"."table"`.
    pub fn sql(&self) -> String {
        format!("{}.{}", escape_identifier(&self.schema), escape_identifier(&self.table))
    }
}

/// `"schema"."table"`, quoted for SQL.
pub fn qualified(table: &TableConfig) -> String {
    TableName::from(table).sql()
}

/// A text as an SQL literal, whatever `standard_conforming_strings` is.
///
/// The result has no backtick and no ASCII control character, so it can be pasted from a printed fix.
pub fn literal(text: &str) -> String {
    let needs_escape = |c: char| matches!(c, '\\' | '`') || c.is_ascii_control();
    let mut sql = String::with_capacity(text.len() + 3);
    sql.push_str(if text.contains(needs_escape) { "E'" } else { "'" });
    for c in text.chars() {
        match c {
            '\'' | '\\' => sql.extend([c, c]),
            _ if needs_escape(c) => sql.push_str(&format!("\\{:03o}", u32::from(c))),
            _ => sql.push(c),
        }
    }
    sql + "'"
}

/// A text as a literal of a replication command, whose grammar has no escape strings.
pub fn replication_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// `text` as one comment line, with its end.
pub fn comment(text: &str) -> String {
    format!("-- {}\n", terminal::escape(text))
}

/// A dollar quote that `body` cannot close.
pub fn dollar_quote(body: &str) -> String {
    let mut tag = "$pgoutbox".to_owned();
    while body.contains(&tag) {
        tag.push('_');
    }
    tag + "$"
}

/// `template` with each placeholder replaced by its SQL. Inserted text is not searched for placeholders.
pub fn fill(template: &str, values: &[(&str, &str)]) -> String {
    let Some(((placeholder, sql), others)) = values.split_first() else {
        return template.to_owned();
    };
    template.split(placeholder).map(|part| fill(part, others)).collect::<Vec<_>>().join(sql)
}

/// Texts as an SQL array.
pub fn text_array<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<_> = texts.into_iter().map(|text| literal(text.as_ref())).collect();
    format!("ARRAY[{}]::text[]", texts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_literal_can_stand_in_a_printed_fix() {
        assert_eq!(literal("it's"), "'it''s'");
        assert_eq!(literal("`a\\\n1"), r"E'\140a\\\0121'");
    }

    #[test]
    fn a_value_is_not_taken_for_a_placeholder() {
        assert_eq!(fill("$a$, $b$, $a$", &[("$a$", "$b$"), ("$b$", "$a$")]), "$b$, $a$, $b$");
    }
}
