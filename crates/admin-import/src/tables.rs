//! Decides which of a connector's tables are outbox tables, for `pgoutbox import`.
//!
//! The relay adopts Debezium's slot, so it would silently skip the events of an omitted table. When
//! in doubt, the import therefore either fails or keeps the table. `init` reports a kept table that
//! is not an outbox.

use pgoutbox_config::{ConfigError, compile_regex};
use regex::Regex;

use super::class::is_field_value_predicate;
use super::connector::{DebeziumConnector, Setting};
use super::event_router::EventRouter;
use super::names::expand_regex;
use super::reference::substitute_defaults;
use super::table_list::{expand_table_list, qualified_names, unquoted_lowercase};

const TABLE_LIST_OPTIONS: [&str; 2] = ["table.include.list", "table.whitelist"];

/// Bounds the work of comparing a listed wildcard, such as `shop.*`, with each table that a
/// [`Predicate`] selects. The limit applies to those tables, and to [`Tables::others`], which gains
/// an entry with each compared wildcard. If a comparison would exceed it, the import fails and asks
/// the user to list the tables.
const MAX_PREDICATE_TABLES: usize = 100;

/// Words in the name of a table that exists only for heartbeats.
const HEARTBEAT_WORDS: [&str; 4] = ["heartbeat", "heart_beat", "keepalive", "keep_alive"];

#[derive(Debug, Default)]
pub(super) struct Tables {
    /// The names for `source.postgres.tables`. This is empty only if all events are logical
    /// messages.
    pub(super) outbox: Vec<String>,
    /// Describes the tables that are not outbox tables, and that Debezium must continue to
    /// capture.
    pub(super) others: Vec<String>,
    /// Whether `outbox` is a guess, because the connector names no table.
    pub(super) is_guessed: bool,
}

/// Divides the tables that the connector captures into outbox tables and others.
pub(super) fn classify_tables(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
) -> Result<Tables, ConfigError> {
    refuse_field_value_predicate(connector, router)?;
    let predicate = Predicate::of(connector, router)?;
    let Some(list) = connector.first_of(&TABLE_LIST_OPTIONS) else {
        return infer_tables(connector, router, predicate.as_ref());
    };
    let item_suffix = "";
    let mut names = expand_table_list(connector, list, item_suffix)?;
    for table in names.extract_if(.., |name| is_signal_or_heartbeat_table(connector, name)) {
        connector
            .record_assumption(format!("`{table}` holds only Debezium's heartbeats or signals."));
    }

    let mut tables = Tables::default();
    for name in names {
        match &predicate {
            Some(predicate) => predicate.classify(name, list, &mut tables)?,
            None => tables.outbox.push(name),
        }
    }

    if tables.outbox.is_empty() && !router.reads_logical_messages {
        return Err(list.invalid("has no table whose changes reach the EventRouter"));
    }
    for table in tables.outbox.iter().filter(|table| table.ends_with(".*")) {
        connector.record_assumption(format!(
            "Every table in `{table}` is an outbox table. Otherwise, list the outbox tables with \
             `--set table.include.list=…`."
        ));
    }
    Ok(tables)
}

/// Fails if the EventRouter's predicate is `FieldValueMatches`. Its `pattern` tests a field of each
/// change and not the topic, so it can select only some rows of a table, which a list of tables
/// cannot express.
fn refuse_field_value_predicate(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
) -> Result<(), ConfigError> {
    let Some(predicate) = router.get("predicate") else { return Ok(()) };
    let class = connector.get(&format!("predicates.{}.type", predicate.value));
    if class.is_some_and(|class| is_field_value_predicate(&class.value)) {
        return Err(predicate.invalid(&format!(
            "names a `FieldValueMatches` predicate, which cannot be imported: to send every row of \
             the outbox tables, pass `--set {}= --set table.include.list=…`",
            predicate.name
        )));
    }
    Ok(())
}

/// Infers the outbox tables of a connector that has no table list, and therefore captures every
/// table.
fn infer_tables(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    predicate: Option<&Predicate<'_>>,
) -> Result<Tables, ConfigError> {
    if let Some(outbox) = predicate.and_then(|predicate| predicate.selected.clone()) {
        let others = vec!["the tables that its predicate does not match".to_owned()];
        return Ok(Tables { outbox, others, is_guessed: false });
    }
    if router.reads_logical_messages {
        connector.record_assumption(
            "All events are logical messages: the connector lists no table.".to_owned(),
        );
        return Ok(Tables::default());
    }
    let outbox = match connector.first_of(&["schema.include.list", "schema.whitelist"]) {
        Some(schemas) => {
            // Assume that each listed schema has a table named `outbox`.
            let item_suffix = r"\.outbox";
            expand_table_list(connector, schemas, item_suffix)?
        }
        None => vec!["public.outbox".to_owned()],
    };
    connector.record_assumption(format!(
        "The outbox is `{}`, because the connector has no `table.include.list`. Events in other \
         tables are not delivered: list all outbox tables with `--set table.include.list=…`.",
        outbox.join("`, `")
    ));
    Ok(Tables { outbox, others: Vec::new(), is_guessed: true })
}

/// Whether `table` is Debezium's signaling table, or exists only for its heartbeat query.
fn is_signal_or_heartbeat_table(connector: &DebeziumConnector, table: &str) -> bool {
    let table = unquoted_lowercase(table);
    let signals = connector.get("signal.data.collection");
    let heartbeat = connector.get("heartbeat.action.query");
    let unqualified_name = table.rsplit('.').next().unwrap_or_default();
    let mentions_table = |query: &Setting| {
        let query = unquoted_lowercase(&query.value);
        let mut words = query.split(|c: char| !c.is_alphanumeric() && !"_.$".contains(c));
        words.any(|word| word == table || word == unqualified_name)
    };
    signals.is_some_and(|setting| setting.value.eq_ignore_ascii_case(&table))
        || (HEARTBEAT_WORDS.iter().any(|word| unqualified_name.contains(word))
            && heartbeat.is_some_and(mentions_table))
}

/// The `TopicNameMatches` predicate that limits the EventRouter to some tables. It tests a table's
/// original topic, `prefix.schema.table`.
struct Predicate<'a> {
    pattern: &'a Setting,
    /// The compiled `pattern`, which must match the whole topic name.
    topics: Regex,
    is_negated: bool,
    /// The connector's `topic.prefix`.
    prefix: &'a str,
    /// The tables that the predicate selects, or `None` if it is negated or they cannot be
    /// enumerated.
    selected: Option<Vec<String>>,
}

impl<'a> Predicate<'a> {
    /// Reads the EventRouter's predicate, and returns `None` if it has none with a pattern.
    fn of(
        connector: &'a DebeziumConnector,
        router: &EventRouter<'_>,
    ) -> Result<Option<Self>, ConfigError> {
        let name = router.get("predicate").map(|name| format!("predicates.{}.pattern", name.value));
        let Some(pattern) = name.and_then(|name| connector.get(&name)) else { return Ok(None) };
        let prefix = connector.first_of(&["topic.prefix", "database.server.name"]);
        let prefix = prefix.map_or("", |prefix| prefix.value.as_str());
        // The prefix can be a variable whose value is unknown, such as `${PREFIX}`. `classify` then
        // tests a topic such as `${PREFIX}.public.outbox`, so the same variable in the
        // pattern is escaped, to match that text literally. `substitute_defaults` replaces
        // variables, so a prefix that it returns unchanged has none.
        let is_prefix_literal = substitute_defaults(prefix).is_some_and(|text| text == prefix);
        let text = if is_prefix_literal {
            pattern.value.clone()
        } else {
            pattern.value.replace(prefix, &regex::escape(prefix))
        };

        // Case is ignored, because the table list may spell a name differently than the database
        // does.
        let [topics, _unanchored] =
            compile_regex(&format!("(?i){text}")).map_err(|it| pattern.invalid(&it))?;
        let is_negated = router.is_true("negate");
        let selected = if is_negated { None } else { enumerate_tables(&pattern.value, prefix) };
        Ok(Some(Self { pattern, topics, is_negated, prefix, selected }))
    }

    /// Adds `name`, which comes from `list`, to the outbox tables or to the others. A name with a
    /// wildcard can add to both.
    fn classify(
        &self,
        name: String,
        list: &Setting,
        tables: &mut Tables,
    ) -> Result<(), ConfigError> {
        let topic = format!("{}.{}", self.prefix, name.replace('"', ""));
        // A name such as `events*` is tested as literal text. A negated predicate can accept that
        // text, and still exclude a table that the wildcard matches, such as `events_old`.
        let is_uncertain = self.is_negated && name.contains('*');
        let is_match = self.topics.is_match(&topic);
        let is_accepted = if self.is_negated { !is_match } else { is_match };
        if is_accepted && !is_uncertain {
            tables.outbox.push(name);
            return Ok(());
        }

        // A name with a wildcard or a `${…}` variable may still include tables that the predicate
        // selects.
        if name.contains(['*', '{']) {
            // Finding those tables needs a name without a variable, and the list of the tables that
            // the predicate selects.
            let can_compare = !name.contains('{') && tables.others.len() < MAX_PREDICATE_TABLES;
            let routed = match &self.selected {
                Some(selected) if can_compare => selected.clone(),
                _ => {
                    return Err(list.invalid(&format!(
                        "has `{name}`, of which `{}` may select only some tables: list them with \
                         `--set table.include.list=…`",
                        self.pattern.name
                    )));
                }
            };
            // The selected tables that the wildcard matches are outbox tables. The name itself is
            // added to `others` below, because it may match further tables.
            let glob = regex::escape(&unquoted_lowercase(&name)).replace(r"\*", ".*");
            let [glob, _unanchored] =
                compile_regex(&glob).map_err(|problem| list.invalid(&problem))?;
            for table in
                routed.into_iter().filter(|table| glob.is_match(&unquoted_lowercase(table)))
            {
                if !tables.outbox.contains(&table) {
                    tables.outbox.push(table);
                }
            }
        }
        tables.others.push(name);
        Ok(())
    }
}

/// Returns the tables whose topics `pattern` matches, or `None` if they cannot be enumerated. A
/// wildcard is allowed only in place of the topic `prefix`.
fn enumerate_tables(pattern: &str, prefix: &str) -> Option<Vec<String>> {
    let table = |topic: &String| {
        let after_prefix = topic.strip_prefix(prefix).or_else(|| topic.strip_prefix('*'))?;
        let name = after_prefix.strip_prefix('.').filter(|name| !name.contains('*'))?;
        // This adds SQL's quotes where needed. A name without a wildcard has exactly one result.
        qualified_names(name)?.pop()
    };
    let topics =
        expand_regex(pattern).ok().filter(|found| found.names.len() <= MAX_PREDICATE_TABLES)?.names;
    topics.iter().map(table).collect()
}
