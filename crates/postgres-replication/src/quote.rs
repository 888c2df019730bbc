//! Quotes table names, literals and comments for generated SQL, so that a user's text is never
//! executed as SQL.

use std::fmt;

use pgoutbox_config::TableConfig;
use pgoutbox_primitives::terminal;
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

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
    /// Returns `schema.table` for the setting `tables`, and quotes each part that needs it.
    pub fn for_config(&self) -> String {
        let is_plain = |c: char| c == '_' || (c.is_alphanumeric() && !c.is_uppercase());
        let quote = |part: &str| {
            if part.chars().all(is_plain) { part.to_owned() } else { escape_identifier(part) }
        };
        format!("{}.{}", quote(&self.schema), quote(&self.table))
    }

    /// Returns [`Self::for_config`] as it is typed into a YAML file, where a leading double quote
    /// would begin a string.
    pub fn for_yaml(&self) -> String {
        let name = self.for_config();
        if name.starts_with('"') { format!("'{}'", name.replace('\'', "''")) } else { name }
    }

    /// Returns `"schema"."table"`, quoted for SQL.
    pub fn sql(&self) -> String {
        format!("{}.{}", escape_identifier(&self.schema), escape_identifier(&self.table))
    }
}

/// Returns the configured table's `"schema"."table"`, quoted for SQL.
pub fn qualified(table: &TableConfig) -> String {
    TableName::from(table).sql()
}

/// Quotes `text` as an SQL literal that is valid under either value of
/// `standard_conforming_strings`.
///
/// Backticks and ASCII control characters become octal escapes. A printed fix encloses its SQL in
/// backticks, and an operator must be able to copy that SQL from a terminal.
pub fn literal(text: &str) -> String {
    let needs_escape = |c: char| matches!(c, '\\' | '`') || c.is_ascii_control();
    // The three extra bytes are for the prefix `E` and the two quotes.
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

/// Quotes `text` as a literal of a replication command, whose grammar has no escape strings.
pub fn replication_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Formats `text` as one SQL comment line that ends in a newline. Control characters in `text` are
/// escaped.
pub fn comment(text: &str) -> String {
    format!("-- {}\n", terminal::escape(text))
}

/// Returns a dollar-quote delimiter, such as `$pgoutbox$`, that does not occur in `body`.
pub fn dollar_quote(body: &str) -> String {
    let mut tag = "$pgoutbox".to_owned();
    while body.contains(&tag) {
        tag.push('_');
    }
    tag + "$"
}

/// Replaces placeholders in `template`. `values` holds `(placeholder, SQL)` pairs. Inserted text is
/// not searched for further placeholders.
pub fn fill_template(template: &str, values: &[(&str, &str)]) -> String {
    let Some(((placeholder, sql), others)) = values.split_first() else {
        return template.to_owned();
    };
    let parts: Vec<String> =
        template.split(placeholder).map(|part| fill_template(part, others)).collect();
    parts.join(sql)
}

/// Formats `texts` as an SQL expression of type `text[]`.
pub fn text_array<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<_> = texts.into_iter().map(|text| literal(text.as_ref())).collect();
    format!("ARRAY[{}]::text[]", texts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_literal_escapes_quotes_backticks_and_control_characters() {
        assert_eq!(literal("it's"), "'it''s'");
        // In octal, `\140` is the backtick and `\012` the newline.
        assert_eq!(literal("`a\\\n1"), r"E'\140a\\\0121'");
    }

    #[test]
    fn an_inserted_value_is_not_treated_as_a_placeholder() {
        assert_eq!(
            fill_template("$a$, $b$, $a$", &[("$a$", "$b$"), ("$b$", "$a$")]),
            "$b$, $a$, $b$"
        );
    }
}
