//! Lists of names and values: a properties file, or environment variables from any form.

use std::sync::LazyLock;

use regex::Regex;

use super::{Contents, pattern, properties};
use crate::admin::import::options::{CLASS, Options, Setting, without_server_prefix};
use crate::admin::import::worker::Worker;
use crate::config::{ConfigError, Location, Scalar};

/// Options whose capitals are lost in a variable's name.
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

const PROFILE: &str = "%prod.";

/// A properties file, a `.env` file or the output of `env`.
pub(super) fn read(found: &mut Contents, text: &str, line: u32) -> Result<(), ConfigError> {
    found.count(text.lines().count())?;
    let variables = variables(text, line);
    let mut properties = properties::parse(text, line);
    // Debezium Server runs with this Quarkus profile, whose entries take precedence.
    properties.sort_by_key(|entry| entry.path.starts_with(PROFILE));
    let is_environment = variables.len() * 2 > properties.len();
    classify(found, if is_environment { &variables } else { &properties }, None)
}

/// Takes `entries` for a connector, a worker, or neither. `image` is that of their container.
pub(super) fn classify(
    found: &mut Contents,
    entries: &[Scalar],
    image: Option<&str>,
) -> Result<(), ConfigError> {
    let names: Vec<String> = entries.iter().map(|entry| dotted(&entry.path)).collect();
    let options = |rename: &dyn Fn(&str) -> Option<&str>| {
        let named = names.iter().zip(entries);
        let settings = named.filter_map(|(name, entry)| Some(Setting::of(rename(name)?, entry)));
        Options::of(settings).map(respelled)
    };
    let of_server =
        || options(&|name| name.starts_with("debezium.").then(|| without_server_prefix(name)));
    let prefix = names.iter().filter_map(|name| name.strip_suffix(CLASS)).min_by_key(|it| it.len());
    match prefix {
        Some("debezium.source.") => found.connector(of_server()?),
        Some(prefix) if prefix.is_empty() || prefix.ends_with('.') => {
            found.connector(options(&|name| name.strip_prefix(prefix))?);
        }
        _ if names.iter().any(|name| is_of_server(name)) => found.overrides.push(of_server()?),
        _ => found.workers.extend(Worker::of(entries, image)?),
    }
    found.count(0)
}

fn is_of_server(name: &str) -> bool {
    let parts = ["source.", "sink.", "format.", "transforms"];
    name.strip_prefix("debezium.").is_some_and(|rest| parts.iter().any(|it| rest.starts_with(it)))
}

/// The lines that set a variable, as Docker, Compose and a shell read them.
fn variables(text: &str, line: u32) -> Vec<Scalar> {
    static LINE: LazyLock<Regex> =
        LazyLock::new(|| pattern(r"^[ \t]*(?:export +|ENV +)?([A-Z][A-Z0-9_]*)=(.*)$"));
    let variable = |(line, text)| {
        let (_, [name, value]) = LINE.captures(text)?.extract();
        let location = Location { line, column: 1 };
        Some(Scalar { path: name.to_owned(), text: unquoted(value.trim()), location })
    };
    (line..).zip(text.lines()).filter_map(variable).collect()
}

fn unquoted(value: &str) -> String {
    let within = |quote: char| Some(value.strip_prefix(quote)?.rsplit_once(quote)?.0);
    match (within('\''), within('"')) {
        (Some(text), _) => text.to_owned(),
        (_, Some(text)) => text.replace("\\\"", "\"").replace(r"\\", r"\"),
        _ => value.split(" #").next().unwrap_or(value).to_owned(),
    }
}

/// The option that a variable stands for in MicroProfile Config; an option's own name stays.
fn dotted(name: &str) -> String {
    if name.contains(|c: char| c.is_ascii_lowercase()) {
        return name.trim_start_matches(PROFILE).to_owned();
    }
    let lower = name.to_ascii_lowercase();
    let words = lower.split('_').map(|word| {
        MIXED_CASE.into_iter().find(|known| known.eq_ignore_ascii_case(word)).unwrap_or(word)
    });
    words.collect::<Vec<_>>().join(".")
}

/// Restores the names of transforms and predicates, whose capitals and dashes are lost in a variable's name.
fn respelled(mut options: Options) -> Options {
    for list in ["transforms", "predicates"] {
        let Some(aliases) = options.find(list).cloned() else { continue };
        for alias in aliases.items().take(100) {
            let lost = alias.to_ascii_lowercase().replace(['-', '_'], ".");
            let prefix = format!("{list}.{lost}.");
            for setting in options.settings.iter_mut().filter(|it| !it.written.contains('.')) {
                if let Some(rest) = setting.name.strip_prefix(&prefix) {
                    setting.name = format!("{list}.{alias}.{rest}");
                }
            }
        }
    }
    options
}
