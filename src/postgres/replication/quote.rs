//! Names and texts inside SQL.

use std::fmt;

use postgres_protocol::escape::{escape_identifier, escape_literal};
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

/// A text as an SQL literal; the escaping adds a blank in front where it needs `E''`.
pub fn literal(text: &str) -> String {
    escape_literal(text).trim_start().to_owned()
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
    fn a_value_is_not_taken_for_a_placeholder() {
        assert_eq!(fill("$a$, $b$, $a$", &[("$a$", "$b$"), ("$b$", "$a$")]), "$b$, $a$, $b$");
    }
}
