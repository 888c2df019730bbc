//! Converts Debezium's lists of regular expressions, such as `table.include.list`, to table names
//! for `pgoutbox import`.
//!
//! The names have the form that `source.postgres.tables` expects: `schema.table` with SQL's
//! quoting, and `*` as a wildcard.

use std::collections::HashSet;

use pgoutbox_config::ConfigError;

use super::connector::{DebeziumConnector, Setting};
use super::names::{ExpansionError, MAX_NAMES, expand_regex};
use super::reference::translate_value;

/// PostgreSQL's limit on the length of a name.
const MAX_IDENTIFIER_BYTES: usize = 63;

/// The limit on the wildcards in a name without a dot. Any of them could match the dot between the
/// schema and the table, so such a name is converted to one `schema.table` pattern for each
/// wildcard.
const MAX_UNQUALIFIED_WILDCARDS: usize = 3;

/// Returns the distinct tables that `list` matches. `suffix` is a regular expression that is
/// appended to each item: it is empty for a list of tables, and `\.outbox` for a list of schemas.
pub(super) fn expand_table_list(
    connector: &DebeziumConnector,
    list: &Setting,
    suffix: &str,
) -> Result<Vec<String>, ConfigError> {
    let mut tables = Vec::new();
    let mut known = HashSet::new();
    let mut count = 0;
    for item in list.items() {
        let mut item_tables = expand_item(connector, list, item, suffix)
            .map_err(|why| expansion_error(list, item, &why))?;
        count += item_tables.len();
        if count > MAX_NAMES {
            return Err(expansion_error(list, item, &ExpansionError::TooLarge));
        }

        // An item such as `[oO]utbox` matches several spellings. Keep the lowercase one, which
        // needs no quotes.
        let spellings: HashSet<String> = item_tables.iter().cloned().collect();
        item_tables
            .retain(|name| !name.contains('"') || !spellings.contains(&unquoted_lowercase(name)));
        for name in item_tables {
            if known.insert(name.clone()) {
                tables.push(name);
            }
        }
    }
    Ok(tables)
}

/// Normalizes a table name for comparison, because Debezium ignores case.
pub(super) fn unquoted_lowercase(table: &str) -> String {
    table.replace('"', "").to_lowercase()
}

/// Returns the tables that one item of `list` matches.
fn expand_item(
    connector: &DebeziumConnector,
    list: &Setting,
    item: &str,
    suffix: &str,
) -> Result<Vec<String>, ExpansionError> {
    let name = item.replace(r"\.", ".");
    // An item with a variable, such as `${env:TABLE}`, cannot be expanded, so it must be a plain
    // name apart from that variable.
    let translated = translate_value(&name, "OUTBOX_TABLE");
    let has_variable = translated.text != name;
    if has_variable {
        let text = translated.text + &suffix.replace(r"\.", ".");
        // A translation has a note for the user only if it fell back to `OUTBOX_TABLE`.
        let is_unresolvable = !translated.notes.is_empty();
        if is_unresolvable || text.contains(['*', '(', '[', '\\', '+', '|']) {
            return Err(ExpansionError::Unsupported);
        }
        connector
            .record_assumption(format!("`{text}` names one table, without a regular expression."));
        return Ok(vec![text]);
    }

    let regex = if suffix.is_empty() { item.to_owned() } else { format!("({item}){suffix}") };
    let expansion = expand_regex(&regex)?;
    let mut tables = Vec::new();
    for name in &expansion.names {
        tables.extend(qualified_names(name).ok_or(ExpansionError::Unsupported)?);
    }

    // Tell the user if the wildcards match more than the regular expression did, as when `\d+`
    // became `*`.
    let is_widened = expansion.is_widened
        || expansion.names.iter().any(|it| it.split('.').any(needs_extra_wildcards));
    if is_widened {
        connector.record_assumption(format!(
            "`{item}` in `{}` became `{}`, which can match more tables.",
            list.name,
            tables.first().map_or("", String::as_str)
        ));
    }
    Ok(tables)
}

/// Converts `name` to `schema.table`, with quotes where SQL needs them. Returns `None` if that is
/// impossible.
///
/// If `name` has no dot, any of its wildcards can span the dot, so each gives one result: `a*b`
/// becomes `a*.*b`.
pub(super) fn qualified_names(name: &str) -> Option<Vec<String>> {
    let pair = |schema: &str, table: &str| Some(format!("{}.{}", quoted(schema)?, quoted(table)?));
    if let Some((schema, table)) = name.split_once('.') {
        return Some(vec![pair(schema, table)?]);
    }

    // Both halves keep the wildcard.
    let split_at_wildcard =
        |(index, _): (usize, &str)| pair(name.get(..=index)?, name.get(index..)?);
    // Taking one more than the limit is enough to detect that there are too many.
    let wildcards = name.match_indices('*').take(MAX_UNQUALIFIED_WILDCARDS + 1);
    let tables: Vec<String> = wildcards.map(split_at_wildcard).collect::<Option<_>>()?;
    (1..=MAX_UNQUALIFIED_WILDCARDS).contains(&tables.len()).then_some(tables)
}

/// Quotes a schema or table name if necessary. Returns `None` if it is empty, too long or has an
/// unsupported character.
fn quoted(name: &str) -> Option<String> {
    let is_legal = |c: char| c.is_alphanumeric() || matches!(c, '_' | '$' | '*' | '-' | ' ');
    if name.is_empty() || name.len() > MAX_IDENTIFIER_BYTES || !name.chars().all(is_legal) {
        return None;
    }
    Some(match name.contains(needs_quotes) {
        // A name with a wildcard cannot be quoted, because `*` is literal within quotes. Instead,
        // each character that would need quotes is replaced by a wildcard: `Outbox_*`
        // becomes `*utbox_*`.
        true if name.contains('*') => name.replace(needs_quotes, "*").replace("**", "*"),
        true => format!("\"{name}\""),
        false => name.to_owned(),
    })
}

/// Whether [`quoted`] replaces characters of `name` with wildcards, so that it matches more tables.
fn needs_extra_wildcards(name: &str) -> bool {
    name.contains('*') && name.contains(needs_quotes)
}

fn needs_quotes(c: char) -> bool {
    c.is_uppercase() || matches!(c, '-' | ' ')
}

/// Returns the error for an `item` of `list` that cannot be expanded to names.
pub(super) fn expansion_error(list: &Setting, item: &str, why: &ExpansionError) -> ConfigError {
    let fix = format!("list the names with `--set {}=…`", list.name);
    list.invalid(&match why {
        ExpansionError::TooLarge => {
            format!("expands to more than {MAX_NAMES} names, or is too long: {fix}")
        }
        ExpansionError::Unsupported => {
            format!(
                "has `{item}`, which cannot be converted to names such as `public.outbox`: {fix}"
            )
        }
    })
}
