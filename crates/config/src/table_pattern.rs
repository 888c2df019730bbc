//! Matches tables against a configured name with `*` wildcards, such as `tenant_*.outbox`.
//!
//! A pattern lets one entry of `source.postgres.tables` cover tables that are created and dropped
//! while the relay runs, such as one outbox per tenant.

use regex::Regex;

use super::{ConfigError, TableConfig};

/// A name pattern, and the settings that all matching tables share.
#[derive(Clone, Debug)]
pub struct TablePattern {
    /// The settings of every matching table. Its `schema` and `table` hold the pattern's text.
    pub(super) settings: TableConfig,
    schema: Regex,
    table: Regex,
}

impl TablePattern {
    /// Compiles the schema name and the table name in `settings`.
    ///
    /// `has_wildcards` tells for each of the two whether its `*` is a wildcard, which it is unless
    /// the name was quoted. `make_error` turns a message into an error at the pattern's
    /// location in the file.
    pub(super) fn new(
        settings: TableConfig,
        has_wildcards: [bool; 2],
        make_error: impl Fn(&str) -> ConfigError,
    ) -> Result<Self, ConfigError> {
        let [schema_has_wildcard, table_has_wildcard] = has_wildcards;
        let compile = |name: &str, has_wildcard| {
            name_regex(name, has_wildcard)
                .map_err(|_| make_error("is not a valid table name pattern"))
        };
        let schema = compile(&settings.schema, schema_has_wildcard)?;
        let table = compile(&settings.table, table_has_wildcard)?;
        let pattern = Some(format!("{}.{}", settings.schema, settings.table));
        Ok(Self { settings: TableConfig { pattern, ..settings }, schema, table })
    }

    pub fn matches(&self, schema: &str, table: &str) -> bool {
        self.schema.is_match(schema) && self.table.is_match(table)
    }

    /// Whether `name`, which may omit its schema, can be a matching table. The pattern's own text
    /// names no table.
    pub(super) fn covers(&self, name: &str) -> bool {
        if name == self.name() || (name == self.settings.table && name.contains('*')) {
            return false;
        }
        if !name.contains('.') {
            return self.table.is_match(name);
        }
        // Either part can contain dots.
        name.match_indices('.').any(|(dot, _)| {
            let parts = name.get(..dot).zip(name.get(dot + 1..));
            parts.is_some_and(|(schema, table)| self.matches(schema, table))
        })
    }

    /// Returns the regular expressions for the schema name and the table name. PostgreSQL can
    /// evaluate them too.
    pub fn expressions(&self) -> (&str, &str) {
        (self.schema.as_str(), self.table.as_str())
    }

    /// Returns the pattern as `schema.table`, for messages.
    pub fn name(&self) -> String {
        format!("{}.{}", self.settings.schema, self.settings.table)
    }
}

/// Builds a regular expression that matches the whole of `name`, with `*` as a wildcard if
/// `has_wildcard` is set.
///
/// It uses only syntax that the `regex` crate and PostgreSQL interpret alike: a backslash escapes
/// punctuation, and `(?s)` lets `.` match a newline.
fn name_regex(name: &str, has_wildcard: bool) -> Result<Regex, regex::Error> {
    let mut expression = regex::escape(name);
    if has_wildcard {
        expression = expression.replace(r"\*", ".*");
    }
    Regex::new(&format!("(?s)^{expression}$"))
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn a_star_outside_quotes_stands_for_any_characters() {
        let text = r#"source: {postgres: {url: x, tables: [public.outbox, 'tenant_*.outbox', '"a*".b$*']}}"#;
        let file_path = None;
        let source =
            Config::parse(text, file_path, /* env */ &|_| None).unwrap().postgres().unwrap().source;
        for (schema, table, should_match) in [
            ("public", "outbox", true),
            ("tenant_", "outbox", true),
            ("tenant_7\n", "outbox", true),
            ("tenant_7", "outbox_2", false),
            ("my_tenant_7", "outbox", false),
            ("a*", "b$1", true),
            ("aa", "b$1", false),
        ] {
            // For a matching table, this returns the pattern's settings under the table's own name.
            let table = source.table(schema, table);
            assert_eq!(table.is_some(), should_match, "{schema:?}");
            assert!(table.is_none_or(|table| table.schema == schema));
        }
        // `public.outbox` is not a pattern, so the second pattern is `"a*".b$*`. Its quoted `*` is
        // literal.
        assert_eq!(source.patterns[1].expressions(), (r"(?s)^a\*$", r"(?s)^b\$.*$"));
    }
}
