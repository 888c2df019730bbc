//! Which tables of a connector are outbox tables.
//!
//! An adopted slot passes the events of a table that is left out. When in doubt, a table is therefore kept, which
//! fails at `init` if it is no outbox, or the import is refused.

use regex::Regex;

use super::connector::{DebeziumConnector, Setting};
use super::event_router::EventRouter;
use super::names::names;
use super::reference::defaults;
use super::table_list::{listed, qualified, unquoted};
use crate::config::{ConfigError, compile_regex};

const LISTS: [&str; 2] = ["table.include.list", "table.whitelist"];

/// The most tables that are taken from a predicate, and the most patterns that they are compared with.
const MAX_SELECTED: usize = 100;

/// Words in the name of a table that exists only for heartbeats.
const HEARTBEAT: [&str; 4] = ["heartbeat", "heart_beat", "keepalive", "keep_alive"];

#[derive(Debug, Default)]
pub(super) struct Tables {
    /// As `source.postgres.tables` has them; empty only if logical messages are the events.
    pub(super) outbox: Vec<String>,
    /// Tables that Debezium has to go on with.
    pub(super) others: Vec<String>,
    /// The connector names no table.
    pub(super) is_guessed: bool,
}

pub(super) fn tables(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
) -> Result<Tables, ConfigError> {
    let predicate = Predicate::of(connector, router)?;
    let Some(list) = connector.first(&LISTS) else {
        return guessed(connector, router, predicate.as_ref());
    };
    let mut names = listed(connector, list, "")?;
    for table in names.extract_if(.., |name| is_for_debezium(connector, name)) {
        connector.assume(format!("`{table}` holds only Debezium's heartbeats or signals."));
    }
    let mut tables = Tables::default();
    for name in names {
        match &predicate {
            Some(predicate) => predicate.sort(name, list, &mut tables)?,
            None => tables.outbox.push(name),
        }
    }
    if tables.outbox.is_empty() && !router.takes_messages {
        return Err(list.invalid("has no table whose changes reach the EventRouter"));
    }
    for table in tables.outbox.iter().filter(|table| table.ends_with(".*")) {
        connector.assume(format!(
            "Every table in `{table}` is an outbox table. Otherwise, list the outbox tables with \
             `--set table.include.list=…`."
        ));
    }
    Ok(tables)
}

/// Without a list, Debezium captures every table.
fn guessed(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    predicate: Option<&Predicate<'_>>,
) -> Result<Tables, ConfigError> {
    if let Some(outbox) = predicate.and_then(|predicate| predicate.selected.clone()) {
        let others = vec!["the tables that its predicate does not match".to_owned()];
        return Ok(Tables { outbox, others, is_guessed: false });
    }
    if router.takes_messages {
        connector
            .assume("All events are logical messages: the connector lists no table.".to_owned());
        return Ok(Tables::default());
    }
    let outbox = match connector.first(&["schema.include.list", "schema.whitelist"]) {
        Some(schemas) => listed(connector, schemas, r"\.outbox")?,
        None => vec!["public.outbox".to_owned()],
    };
    connector.assume(format!(
        "The outbox is `{}`, because the connector has no `table.include.list`. Events in other \
         tables are not delivered: list all outbox tables with `--set table.include.list=…`.",
        outbox.join("`, `")
    ));
    Ok(Tables { outbox, others: Vec::new(), is_guessed: true })
}

/// The table of signals, and one that only heartbeats write into.
fn is_for_debezium(connector: &DebeziumConnector, table: &str) -> bool {
    let table = unquoted(table);
    let signals = connector.get("signal.data.collection");
    let heartbeat = connector.get("heartbeat.action.query");
    let bare = table.rsplit('.').next().unwrap_or_default();
    let is_in = |query: &Setting| {
        let query = unquoted(&query.value);
        let mut words = query.split(|c: char| !c.is_alphanumeric() && !"_.$".contains(c));
        words.any(|word| word == table || word == bare)
    };
    signals.is_some_and(|setting| setting.value.eq_ignore_ascii_case(&table))
        || (HEARTBEAT.iter().any(|word| bare.contains(word)) && heartbeat.is_some_and(is_in))
}

/// The router's `TopicNameMatches`, which sees the topic that a table would have without the router.
struct Predicate<'a> {
    pattern: &'a Setting,
    topics: Regex,
    is_negated: bool,
    prefix: &'a str,
    /// The tables that it selects, if it names them one by one.
    selected: Option<Vec<String>>,
}

impl<'a> Predicate<'a> {
    fn of(
        connector: &'a DebeziumConnector,
        router: &EventRouter<'_>,
    ) -> Result<Option<Self>, ConfigError> {
        let name = router.get("predicate").map(|name| format!("predicates.{}.pattern", name.value));
        let Some(pattern) = name.and_then(|name| connector.get(&name)) else { return Ok(None) };
        let prefix = connector.first(&["topic.prefix", "database.server.name"]);
        let prefix = prefix.map_or("", |prefix| prefix.value.as_str());
        // The same variable can stand in both.
        let text = match defaults(prefix).is_some_and(|text| text == prefix) {
            true => pattern.value.clone(),
            false => pattern.value.replace(prefix, &regex::escape(prefix)),
        };
        // The list's case need not be the table's.
        let [topics, _] =
            compile_regex(&format!("(?i){text}")).map_err(|it| pattern.invalid(&it))?;
        let is_negated = router.is_true("negate");
        let selected = selected(&pattern.value, prefix).filter(|_| !is_negated);
        Ok(Some(Self { pattern, topics, is_negated, prefix, selected }))
    }

    /// Adds `name` to the outbox tables or to the others; a pattern can stand for both.
    fn sort(&self, name: String, list: &Setting, tables: &mut Tables) -> Result<(), ConfigError> {
        let topic = format!("{}.{}", self.prefix, name.replace('"', ""));
        // A pattern that a negated predicate does not match as text can still cover a table that it does match.
        let is_uncertain = self.is_negated && name.contains('*');
        if self.topics.is_match(&topic) != self.is_negated && !is_uncertain {
            tables.outbox.push(name);
            return Ok(());
        }
        if name.contains(['*', '{']) {
            let is_simple = !name.contains('{') && tables.others.len() < MAX_SELECTED;
            let routed = self.selected.clone().filter(|_| is_simple).ok_or_else(|| {
                list.invalid(&format!(
                    "has `{name}`, of which `{}` may select only some tables: list them with \
                     `--set table.include.list=…`",
                    self.pattern.name
                ))
            })?;
            let glob = regex::escape(&unquoted(&name)).replace(r"\*", ".*");
            let [glob, _] = compile_regex(&glob).map_err(|wrong| list.invalid(&wrong))?;
            for table in routed.into_iter().filter(|table| glob.is_match(&unquoted(table))) {
                if !tables.outbox.contains(&table) {
                    tables.outbox.push(table);
                }
            }
        }
        tables.others.push(name);
        Ok(())
    }
}

fn selected(pattern: &str, prefix: &str) -> Option<Vec<String>> {
    let table = |topic: &String| {
        let table = topic.strip_prefix(prefix).or_else(|| topic.strip_prefix('*'))?;
        qualified(table.strip_prefix('.').filter(|table| !table.contains('*'))?)?.pop()
    };
    let topics = names(pattern).ok().filter(|found| found.names.len() <= MAX_SELECTED)?.names;
    topics.iter().map(table).collect()
}
