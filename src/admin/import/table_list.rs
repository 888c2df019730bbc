//! From Debezium's lists of regular expressions to table names as `source.postgres.tables` has them.

use std::collections::HashSet;

use super::connector::{DebeziumConnector, Setting};
use super::names::{MAX_NAMES, Unlisted, names};
use super::reference::plain;
use crate::config::ConfigError;

/// The tables of `list`, each once. `suffix` completes an item to a pattern for `schema.table`.
pub(super) fn listed(
    connector: &DebeziumConnector,
    list: &Setting,
    suffix: &str,
) -> Result<Vec<String>, ConfigError> {
    let mut tables = Vec::new();
    let mut known = HashSet::new();
    let mut count = 0;
    for item in list.items() {
        let of_item = expanded(connector, list, item, suffix).and_then(|tables| {
            count += tables.len();
            if count > MAX_NAMES { Err(Unlisted::TooMany) } else { Ok(tables) }
        });
        let mut of_item = of_item.map_err(|why| unlisted(list, item, &why))?;
        // Of `[oO]utbox`, take the name that SQL gives a table without quotes.
        let folded: HashSet<String> = of_item.iter().cloned().collect();
        of_item.retain(|name| !name.contains('"') || !folded.contains(&unquoted(name)));
        tables.extend(of_item.into_iter().filter(|name| known.insert(name.clone())));
    }
    Ok(tables)
}

/// For comparison, which ignores case in Debezium.
pub(super) fn unquoted(table: &str) -> String {
    table.replace('"', "").to_lowercase()
}

fn expanded(
    connector: &DebeziumConnector,
    list: &Setting,
    item: &str,
    suffix: &str,
) -> Result<Vec<String>, Unlisted> {
    let name = item.replace(r"\.", ".");
    let ours = plain(&name, "OUTBOX_TABLE");
    if ours.text != name {
        let text = ours.text + &suffix.replace(r"\.", ".");
        if !ours.notes.is_empty() || text.contains(['*', '(', '[', '\\', '+', '|']) {
            return Err(Unlisted::Unsupported);
        }
        connector.assume(format!("`{text}` names one table, without a regular expression."));
        return Ok(vec![text]);
    }
    let found =
        names(&if suffix.is_empty() { item.to_owned() } else { format!("({item}){suffix}") })?;
    let mut tables = Vec::new();
    for name in &found.names {
        tables.extend(qualified(name).ok_or(Unlisted::Unsupported)?);
    }
    let is_widened =
        found.is_widened || found.names.iter().any(|it| it.split('.').any(needs_stars));
    if is_widened {
        connector.assume(format!(
            "`{item}` in `{}` became `{}`, which can match more tables.",
            list.name,
            tables.first().map_or("", String::as_str)
        ));
    }
    Ok(tables)
}

/// `schema.table` as SQL writes it. Without a dot, any `*` can hold the one between schema and table.
pub(super) fn qualified(name: &str) -> Option<Vec<String>> {
    let pair = |schema: &str, table: &str| Some(format!("{}.{}", quoted(schema)?, quoted(table)?));
    if let Some((schema, table)) = name.split_once('.') {
        return Some(vec![pair(schema, table)?]);
    }
    let at_star = |(at, _): (usize, &str)| pair(name.get(..=at)?, name.get(at..)?);
    let tables: Vec<String> =
        name.match_indices('*').take(4).map(at_star).collect::<Option<_>>()?;
    (1..4).contains(&tables.len()).then_some(tables)
}

fn quoted(name: &str) -> Option<String> {
    let is_legal = |c: char| c.is_alphanumeric() || matches!(c, '_' | '$' | '*' | '-' | ' ');
    if name.is_empty() || name.len() > 63 || !name.chars().all(is_legal) {
        return None;
    }
    Some(match name.contains(needs_quotes) {
        // Within quotes, `*` is no wildcard.
        true if name.contains('*') => name.replace(needs_quotes, "*").replace("**", "*"),
        true => format!("\"{name}\""),
        false => name.to_owned(),
    })
}

fn needs_stars(name: &str) -> bool {
    name.contains('*') && name.contains(needs_quotes)
}

fn needs_quotes(c: char) -> bool {
    c.is_uppercase() || matches!(c, '-' | ' ')
}

pub(super) fn unlisted(list: &Setting, item: &str, why: &Unlisted) -> ConfigError {
    let fix = format!("list the names with `--set {}=…`", list.name);
    list.invalid(&match why {
        Unlisted::TooMany => {
            format!("expands to more than {MAX_NAMES} names, or is too long: {fix}")
        }
        Unlisted::Unsupported => {
            format!(
                "has `{item}`, which cannot be converted to names such as `public.outbox`: {fix}"
            )
        }
    })
}
