//! A table's name with `*` in it: one outbox for each tenant, say, whose schemas come and go.

use regex::Regex;

use super::{ConfigError, TableConfig};

/// Tables that are alike and have names alike.
#[derive(Clone, Debug)]
pub struct TablePattern {
    /// What each of them is like; its names are the pattern's.
    pub(super) like: TableConfig,
    schema: Regex,
    table: Regex,
}

impl TablePattern {
    /// `like` has names in which every `*` that `is_open` stands for any characters.
    pub(super) fn new(
        like: TableConfig,
        is_open: [bool; 2],
        invalid: impl Fn(&str) -> ConfigError,
    ) -> Result<Self, ConfigError> {
        let [schema, table] = is_open;
        let regex = |name: &str, is_open| {
            expression(name, is_open).map_err(|_| invalid("is not a valid table name pattern"))
        };
        let schema = regex(&like.schema, schema)?;
        let table = regex(&like.table, table)?;
        Ok(Self { like, schema, table })
    }

    /// Whether a table with these names is one of them.
    pub fn fits(&self, schema: &str, table: &str) -> bool {
        self.schema.is_match(schema) && self.table.is_match(table)
    }

    /// Regular expressions for schema and table, which mean the same to PostgreSQL.
    pub fn expressions(&self) -> (&str, &str) {
        (self.schema.as_str(), self.table.as_str())
    }

    /// As the file has it, for messages.
    pub fn name(&self) -> String {
        format!("{}.{}", self.like.schema, self.like.table)
    }
}

/// Both engines take a backslash before what is no letter or digit for the character itself, and `(?s)` for a dot
/// that matches everything.
fn expression(name: &str, is_open: bool) -> Result<Regex, regex::Error> {
    let mut expression = regex::escape(name);
    if is_open {
        expression = expression.replace(r"\*", ".*");
    }
    Regex::new(&format!("(?s)^{expression}$"))
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn a_star_outside_quotes_stands_for_any_characters() {
        let text = r#"source: {postgres: {url: x, tables: [public.outbox, 'tenant_*.outbox', '"a*".b$*']}}"#;
        let source = Config::parse(text, None, &|_| None).unwrap().postgres().unwrap().source;
        for (schema, table, fits) in [
            ("public", "outbox", true),
            ("tenant_", "outbox", true),
            ("tenant_7\n", "outbox", true),
            ("tenant_7", "outbox_2", false),
            ("my_tenant_7", "outbox", false),
            ("a*", "b$1", true),
            ("aa", "b$1", false),
        ] {
            let table = source.table(schema, table);
            assert_eq!(table.is_some(), fits, "{schema:?}");
            assert!(table.is_none_or(|table| table.schema == schema));
        }
        assert_eq!(source.patterns[1].expressions(), (r"(?s)^a\*$", r"(?s)^b\$.*$"));
    }
}
