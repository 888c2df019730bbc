//! Which tables of a connector are outbox tables, and how ours names them.

use regex::Regex;

use super::connector::{DebeziumConnector, Setting};
use super::event_router::EventRouter;
use crate::config::{ConfigError, compile_regex};

const LISTS: [&str; 2] = ["table.include.list", "table.whitelist"];

#[derive(Debug, Default)]
pub(super) struct Tables {
    /// As `source.postgres.tables` has them; empty if the connector names none.
    pub(super) outbox: Vec<String>,
    /// Tables that Debezium has to go on with.
    pub(super) others: Vec<String>,
}

pub(super) fn tables(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
) -> Result<Tables, ConfigError> {
    let Some(list) = connector.first(&LISTS) else { return Ok(Tables::default()) };
    let mut names = Vec::new();
    for item in list.items() {
        for pattern in alternatives(item) {
            names.push(name(&pattern).ok_or_else(|| no_name(list, item))?);
        }
    }
    // `public.*` takes every table of a schema: that does not tell which one is the outbox.
    names.retain(|name| !name.ends_with(".*"));
    names.retain(|name| !is_for_debezium(connector, name));
    let Some(topics) = predicate(connector, router)? else {
        return Ok(Tables { outbox: names, others: Vec::new() });
    };
    // Predicates see the topic that a table would have without the router.
    let prefix = connector.first(&["topic.prefix", "database.server.name"]);
    let prefix = prefix.map_or("", |prefix| prefix.value.as_str());
    let is_routed =
        |table: &String| topics.is_match(&format!("{prefix}.{table}")) != router.is_true("negate");
    let (outbox, others) = names.into_iter().partition(is_routed);
    Ok(Tables { outbox, others })
}

/// The table of signals, and one that only heartbeats write into.
fn is_for_debezium(connector: &DebeziumConnector, table: &str) -> bool {
    let signals = connector.get("signal.data.collection");
    let heartbeat = connector.get("heartbeat.action.query");
    signals.is_some_and(|setting| setting.value.ends_with(table))
        || heartbeat.is_some_and(|setting| setting.value.contains(table))
}

/// The topics that the router's predicate stands for.
fn predicate(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
) -> Result<Option<Regex>, ConfigError> {
    let name = router.get("predicate");
    let pattern =
        name.and_then(|name| connector.get(&format!("predicates.{}.pattern", name.value)));
    let regex = |pattern: &Setting| match compile_regex(&pattern.value) {
        Ok([whole, _]) => Ok(whole),
        Err(wrong) => Err(pattern.invalid(&wrong)),
    };
    pattern.map(regex).transpose()
}

/// `a.(b|c)` is `a.b` and `a.c`.
fn alternatives(pattern: &str) -> Vec<String> {
    let group = pattern.split_once('(').and_then(|(before, rest)| {
        let (words, after) = rest.split_once(')')?;
        Some((before, words, after))
    });
    match group {
        Some((before, words, after)) => {
            let names = words.split('|').map(|word| format!("{before}{word}{after}"));
            names.flat_map(|name| alternatives(&name)).collect()
        }
        None => vec![pattern.to_owned()],
    }
}

/// A regular expression for tables as a name; `None` if it is more than that.
fn name(pattern: &str) -> Option<String> {
    let pattern = pattern.trim_start_matches('^').trim_end_matches('$');
    let mut name = pattern.replace(r"\.", "\0").replace("[^.]", ".");
    for any in [".*", ".+"] {
        name = name.replace(any, "*");
    }
    let name = name.replace('\0', ".");
    // `public.*` is every table of the schema `public`, though its dot is a part of `.*`.
    let (schema, table) = name.split_once('.').or_else(|| Some((name.strip_suffix('*')?, "*")))?;
    Some(format!("{}.{}", quoted(schema)?, quoted(table)?))
}

/// As SQL would write it.
fn quoted(name: &str) -> Option<String> {
    let is_legal = |c: char| c.is_alphanumeric() || matches!(c, '_' | '$' | '*' | '-' | ' ');
    let is_folded = |c: char| c.is_uppercase() || matches!(c, '-' | ' ');
    if name.is_empty() || !name.chars().all(is_legal) {
        return None;
    }
    Some(if name.contains(is_folded) { format!("\"{name}\"") } else { name.to_owned() })
}

fn no_name(list: &Setting, pattern: &str) -> ConfigError {
    let must = format!(
        "must name the outbox tables, as in `public.outbox`, instead of the pattern `{pattern}`"
    );
    list.invalid(&must)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_that_are_names_become_names() {
        let names = |pattern: &str| -> Option<Vec<String>> {
            alternatives(pattern).iter().map(|pattern| name(pattern)).collect()
        };
        let some = |names: &[&str]| Some(names.iter().map(|name| (*name).to_owned()).collect());
        assert_eq!(names("public.outbox"), some(&["public.outbox"]));
        assert_eq!(names(r"^public\.outbox$"), some(&["public.outbox"]));
        assert_eq!(names(r"tenant_.*\.outbox"), some(&["tenant_*.outbox"]));
        assert_eq!(names("(a|b).(x|y)"), some(&["a.x", "a.y", "b.x", "b.y"]));
        assert_eq!(names("public.OutboxEvent"), some(&["public.\"OutboxEvent\""]));
        assert_eq!(names("public.*"), some(&["public.*"]));
        assert_eq!(names("public.out[bB]ox"), None);
        assert_eq!(names("outbox"), None);
    }
}
