//! Finds a connector or a Kafka Connect worker in a flat list of names and values, for `pgoutbox
//! import`.
//!
//! The list is a properties file or a set of environment variables. Each entry is a `Scalar`, whose
//! `path` is the name.

use std::sync::LazyLock;

use pgoutbox_config::{ConfigError, Location, Scalar};
use regex::Regex;

use super::{FileContents, properties, static_regex};
use crate::options::{CONNECTOR_CLASS_OPTION, Options, Setting, without_server_prefix};
use crate::worker::Worker;

/// The camel-case words in option names, whose case an uppercase variable name does not preserve.
const MIXED_CASE: [&str; 8] = [
    "routingKeyFromTopicName",
    "routingKeyDurable",
    "autoCreateRoutingKey",
    "routingKey",
    "ackTimeout",
    "deliveryMode",
    "tcpKeepAlive",
    "channelBinding",
];

const PROD_PROFILE_PREFIX: &str = "%prod.";

/// Reads a properties file, a `.env` file or the output of `env`.
pub(super) fn read(contents: &mut FileContents, text: &str, line: u32) -> Result<(), ConfigError> {
    contents.count_towards_limits(text.lines().count())?;
    let variables = parse_variables(text, line);
    let properties = properties::parse(text, line);
    let container_image = None;
    // Every variable is also a line of a properties file. The text is an environment if more than
    // half of its entries are variables.
    if variables.len() * 2 > properties.len() {
        return add_if_recognized(contents, &variables, container_image);
    }

    let mut properties = properties.into_iter().collect::<Result<Vec<_>, _>>()?;
    // Debezium Server runs with the Quarkus profile `prod`, whose entries override the plain ones.
    // They are sorted to the end, because the last value of a repeated option wins.
    properties.sort_by_key(|entry| entry.path.starts_with(PROD_PROFILE_PREFIX));
    add_if_recognized(contents, &properties, container_image)
}

/// Adds `entries` to `contents` if they configure a connector, a Debezium Server or a worker.
/// `image` is the image of the container whose environment they are, if it is known.
pub(super) fn add_if_recognized(
    contents: &mut FileContents,
    entries: &[Scalar],
    image: Option<&str>,
) -> Result<(), ConfigError> {
    let names: Vec<String> = entries.iter().map(|entry| option_name(&entry.path)).collect();
    // Builds options from the entries for which `rename` returns a name.
    let options = |rename: &dyn Fn(&str) -> Option<&str>| {
        let named = names.iter().zip(entries);
        let settings =
            named.filter_map(|(name, entry)| Some(Setting::from_scalar(rename(name)?, entry)));
        Options::of(settings).map(restore_alias_spelling)
    };
    // Builds the options of a Debezium Server. Removing `debezium.source.` or `debezium.` gives
    // them Kafka Connect's names.
    let server_options =
        || options(&|name| name.starts_with("debezium.").then(|| without_server_prefix(name)));

    // Whatever precedes `connector.class` is the prefix of all of the connector's options. If
    // several names end that way, the shortest prefix is used.
    let prefix = names
        .iter()
        .filter_map(|name| name.strip_suffix(CONNECTOR_CLASS_OPTION))
        .min_by_key(|it| it.len());
    match prefix {
        Some("debezium.source.") => contents.add_connector(server_options()?),
        Some(prefix) if prefix.is_empty() || prefix.ends_with('.') => {
            contents.add_connector(options(&|name| name.strip_prefix(prefix))?);
        }
        // These are the options of a Debezium Server whose connector class is set elsewhere.
        _ if names.iter().any(|name| is_debezium_server_option(name)) => {
            contents.server_environments.push(server_options()?);
        }
        _ => contents.workers.extend(Worker::from_entries(entries, image)?),
    }
    contents.check_limits()
}

fn is_debezium_server_option(name: &str) -> bool {
    let parts = ["source.", "sink.", "format.", "transforms"];
    name.strip_prefix("debezium.").is_some_and(|rest| parts.iter().any(|it| rest.starts_with(it)))
}

/// Parses the lines that set an environment variable, as Docker, Compose and a shell read them.
fn parse_variables(text: &str, line: u32) -> Vec<Scalar> {
    static LINE: LazyLock<Regex> =
        LazyLock::new(|| static_regex(r"^[ \t]*(?:export +|ENV +)?([A-Z][A-Z0-9_]*)=(.*)$"));
    let variable = |(line, text)| {
        let (_, [name, value]) = LINE.captures(text)?.extract();
        let location = Location::new(line, 1);
        Some(Scalar { path: name.to_owned(), text: unquoted(value.trim()), location })
    };
    (line..).zip(text.lines()).filter_map(variable).collect()
}

/// Removes the quotes around a variable's value, or the comment after an unquoted one.
fn unquoted(value: &str) -> String {
    let within = |quote: char| Some(value.strip_prefix(quote)?.rsplit_once(quote)?.0);
    match (within('\''), within('"')) {
        (Some(text), _) => text.to_owned(),
        (_, Some(text)) => text.replace("\\\"", "\"").replace(r"\\", r"\"),
        _ => value.split(" #").next().unwrap_or(value).to_owned(),
    }
}

/// Converts a variable name to its option name, by the rules of MicroProfile Config:
/// `DEBEZIUM_SINK_TYPE` becomes `debezium.sink.type`. A name with lowercase letters is an option
/// name already, and only loses its profile.
fn option_name(name: &str) -> String {
    if name.contains(|c: char| c.is_ascii_lowercase()) {
        return name.trim_start_matches(PROD_PROFILE_PREFIX).to_owned();
    }
    let lower = name.to_ascii_lowercase();
    let words = lower.split('_').map(|word| {
        MIXED_CASE.into_iter().find(|known| known.eq_ignore_ascii_case(word)).unwrap_or(word)
    });
    words.collect::<Vec<_>>().join(".")
}

/// Restores the spelling of *aliases*, the names that the options `transforms` and `predicates`
/// list, within other options' names. A variable's name loses their capitals and dashes. For
/// example, with `transforms=My-Box`, the option `transforms.my.box.type` becomes
/// `transforms.My-Box.type`.
fn restore_alias_spelling(mut options: Options) -> Options {
    const MAX_ALIASES: usize = 100;

    for list in ["transforms", "predicates"] {
        let Some(aliases) = options.find(list).cloned() else { continue };
        for alias in aliases.items().take(MAX_ALIASES) {
            let flattened_alias = alias.to_ascii_lowercase().replace(['-', '_'], ".");
            let prefix = format!("{list}.{flattened_alias}.");
            for setting in &mut options.settings {
                let is_from_variable = !setting.original_name.contains('.');
                if is_from_variable && let Some(rest) = setting.name.strip_prefix(&prefix) {
                    setting.name = format!("{list}.{alias}.{rest}");
                }
            }
        }
    }
    options
}
