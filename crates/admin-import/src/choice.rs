//! Chooses which connector `pgoutbox import` converts, and which Kafka Connect worker it runs on,
//! when a file has several. An ambiguous choice is an error that tells the user which flag resolves
//! it.

use std::collections::HashMap;

use pgoutbox_config::ConfigError;

use super::class;
use super::form::{Candidate, FileContents, NO_LOCATION};
use super::options::{CONNECTOR_CLASS_OPTION, Options};
use super::worker::Worker;

/// How many connectors an error lists, and how many skipped parts of the file the summary lists.
const MAX_LISTED_ITEMS: usize = 20;

const EXPORT_FIX: &str = "import the output of `curl HOST:8083/connectors/NAME`";

const READABLE_FORMS: &str =
    "the import reads only JSON, YAML, Java properties and files of environment variables";

/// Removes the connectors from `contents`, which was parsed from `text`, and returns them without
/// duplicates. Fails if there is none.
pub(super) fn take_connectors(
    contents: &mut FileContents,
    text: &str,
) -> Result<Vec<Candidate>, ConfigError> {
    let all = deduplicate(std::mem::take(&mut contents.connectors));
    if all.is_empty() {
        let unreadable = contents.unreadable.drain(..).next();
        return Err(unreadable.unwrap_or_else(|| no_connector_error(contents, text)));
    }
    Ok(all)
}

/// Removes the connectors from `contents`, which was parsed from `text`, and returns the one to
/// import.
///
/// `wanted` is the value of `--connector`: a name, or a number that counts from 1. Without it, the
/// file must have only one connector, or only one outbox connector for PostgreSQL.
pub(super) fn choose_connector(
    contents: &mut FileContents,
    text: &str,
    wanted: Option<&str>,
) -> Result<Candidate, ConfigError> {
    let mut all = take_connectors(contents, text)?;
    let is_match = |(index, candidate): &(usize, &Candidate)| match wanted {
        Some(wanted) => name(candidate) == Some(wanted) || wanted.parse() == Ok(index + 1),
        None => all.len() == 1 || class::is_outbox(&candidate.options),
    };
    let matching: Vec<usize> =
        all.iter().enumerate().filter(is_match).map(|(index, _)| index).collect();
    let [index] = matching[..] else {
        return Err(no_unique_match_error(&all, wanted, matching.len()));
    };
    let count = all.len();
    let mut chosen = all.swap_remove(index);

    if wanted.is_none() {
        if count > 1 {
            chosen.assumptions.push(format!(
                "`{}` was imported: it is the only PostgreSQL outbox connector of the file's {count}.",
                name(&chosen).unwrap_or("unnamed")
            ));
        }
        let skipped = contents.unreadable.iter().take(MAX_LISTED_ITEMS);
        chosen
            .assumptions
            .extend(skipped.map(|it| format!("A part of the file was skipped: {it}.")));
    }
    Ok(chosen)
}

/// Returns the connector's worker, or `None` if there is none. `cluster` is the name of the Strimzi
/// `KafkaConnect` that the connector refers to, if any. Fails if several workers would give the
/// connector different options.
pub(super) fn choose_worker(
    mut all: Vec<Worker>,
    cluster: Option<&str>,
) -> Result<Option<Worker>, ConfigError> {
    if cluster.is_some() {
        all.retain(|worker| worker.name.is_none() || worker.name.as_deref() == cluster);
    }

    // Only the options that a connector inherits are compared, because the workers of one cluster
    // differ in others, such as their addresses.
    let inherited = |worker: &Worker| {
        let mut options = Options::default();
        worker.copy_inherited_options_to(&mut options);
        options
    };

    let Some(last) = all.pop() else { return Ok(None) };
    let settings = inherited(&last);
    if all.iter().any(|other| inherited(other).comparison_key() != settings.comparison_key()) {
        let message = "the file has several Kafka Connect workers with different settings: pass \
                       a file with only the connector's worker to `--worker`";
        return Err(ConfigError::invalid(NO_LOCATION, message));
    }
    Ok(Some(last))
}

/// Builds the error for a `--worker` file whose workers have these `names`, none of which is the
/// connector's `cluster`.
pub(super) fn no_such_worker_error(cluster: &str, names: &[String]) -> ConfigError {
    let names: Vec<String> =
        names.iter().take(MAX_LISTED_ITEMS).map(|name| format!("`{name}`")).collect();
    let names = names.join(", ");
    let is_parameter = |text: &str| text.contains('$') || text.contains("{{");
    let fix = if is_parameter(cluster) || is_parameter(&names) {
        "render the template first, or replace its parameter with the worker's name"
    } else {
        "pass the file that has the connector's worker"
    };
    let message = format!(
        "the connector's `strimzi.io/cluster` label is `{cluster}`, but the `--worker` file has no \
         `KafkaConnect` of that name, only {names}: {fix}"
    );
    ConfigError::invalid(NO_LOCATION, message)
}

/// Removes duplicate connectors, and keeps the file's order. A file can have a connector both as a
/// resource and in an annotation. Connectors with equal options are distinct only if they have
/// different names.
fn deduplicate(all: Vec<Candidate>) -> Vec<Candidate> {
    // Named connectors come first, so that an unnamed duplicate is the one that is removed.
    let mut order: Vec<(usize, &Candidate)> = all.iter().enumerate().collect();
    order.sort_by_key(|(_, candidate)| name(candidate).is_none());
    let mut names_by_options: HashMap<_, Vec<Option<&str>>> = HashMap::new();
    let mut kept_indices = Vec::new();
    for (index, candidate) in order {
        // These are the names of the connectors with equal options that were kept so far.
        let kept_names = names_by_options.entry(candidate.options.comparison_key()).or_default();
        let has_new_name = name(candidate).is_some() && !kept_names.contains(&name(candidate));
        if kept_names.is_empty() || has_new_name {
            kept_names.push(name(candidate));
            kept_indices.push(index);
        }
    }

    let all = all.into_iter().enumerate();
    all.filter(|(index, _)| kept_indices.contains(index)).map(|(_, candidate)| candidate).collect()
}

pub(super) fn name(candidate: &Candidate) -> Option<&str> {
    candidate.options.value("name")
}

/// Builds the error for a choice that matches no connector or several. It lists the file's
/// connectors.
fn no_unique_match_error(
    all: &[Candidate],
    wanted: Option<&str>,
    match_count: usize,
) -> ConfigError {
    let cause = match (wanted, match_count) {
        (Some(wanted), 0) => format!("the file has no connector `{wanted}`"),
        (Some(wanted), _) => format!("the file has {match_count} connectors named `{wanted}`"),
        (None, 0) => {
            format!("none of the {} connectors is a PostgreSQL outbox connector", all.len())
        }
        (None, _) => format!("the file has {match_count} PostgreSQL outbox connectors"),
    };

    let entry = |(index, candidate): (usize, &Candidate)| {
        let class = candidate
            .options
            .value(CONNECTOR_CLASS_OPTION)
            .and_then(|class| class.rsplit('.').next());
        let kind = if class::is_outbox(&candidate.options) { Some("outbox") } else { class };
        let name = name(candidate).map_or_else(|| "unnamed".to_owned(), |it| format!("`{it}`"));
        format!("{} {name} ({})", index + 1, kind.unwrap_or("no class"))
    };
    let mut entries: Vec<String> =
        all.iter().enumerate().take(MAX_LISTED_ITEMS).map(entry).collect();
    if all.len() > MAX_LISTED_ITEMS {
        entries.push(format!("and {} more", all.len() - MAX_LISTED_ITEMS));
    }

    let entries = entries.join(", ");
    ConfigError::invalid(
        NO_LOCATION,
        format!("{cause}; pass a name or number to `--connector`: {entries}"),
    )
}

/// Builds the error for a readable file without a connector, with the most likely cause.
fn no_connector_error(contents: &FileContents, text: &str) -> ConfigError {
    let mut mentions = text.lines().filter(|line| line.contains(CONNECTOR_CLASS_OPTION)).peekable();
    let is_commented = mentions.peek().is_some()
        && mentions.all(|line| line.trim_start().starts_with(['#', ';', '!']));

    // Kafka Connect's REST API has `error_code` in an error and `worker_id` in a status, and lists
    // connectors as `["name", …]`. `contents.server_environments` has Debezium Server's environment
    // variables that were found without a connector class.
    let cause = if text.trim().is_empty() {
        "the input is empty".to_owned()
    } else if text.contains("\"error_code\"") {
        format!("this is an error response of Kafka Connect: {EXPORT_FIX}")
    } else if text.contains("\"worker_id\"") || text.trim_start().starts_with("[\"") {
        format!("this response has connector names or states, but no options: {EXPORT_FIX}")
    } else if is_commented {
        format!("`{CONNECTOR_CLASS_OPTION}` is commented out")
    } else if text.contains(CONNECTOR_CLASS_OPTION) || text.contains("PostgresConnector") {
        format!("the connector is in a form that cannot be read; {READABLE_FORMS}: {EXPORT_FIX}")
    } else if !contents.workers.is_empty() {
        "the file has a Kafka Connect worker but no connector: pass it to `--worker`, and import \
         the connector's file"
            .to_owned()
    } else if !contents.server_environments.is_empty() {
        "`debezium.source.connector.class` is missing: import Debezium Server's \
         `application.properties`, and pass this file's settings to `--set`"
            .to_owned()
    } else {
        format!("`{CONNECTOR_CLASS_OPTION}` is missing, and {READABLE_FORMS}: {EXPORT_FIX}")
    };
    ConfigError::invalid(NO_LOCATION, cause)
}
