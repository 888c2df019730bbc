//! Reads connectors and Kafka Connect workers from the Kubernetes resources of Strimzi, Confluent
//! for Kubernetes and the Debezium Operator, for `pgoutbox import`.

use pgoutbox_config::{ConfigError, Tree, TreeContent};

use super::{Candidate, FileContents};
use crate::options::{CONNECTOR_CLASS_OPTION, Options, Setting};
use crate::worker::Worker;

/// Adds the YAML node `tree` to `contents` if it is one of these resources, and returns whether it
/// was. `outer_name` is the [`name`] of the map that encloses `tree`, and applies to a connector
/// without a name of its own.
pub(super) fn read_if_recognized(
    contents: &mut FileContents,
    tree: &Tree,
    outer_name: Option<&str>,
) -> Result<bool, ConfigError> {
    let settings = match (tree.text_at("kind"), tree.at("spec")) {
        (Some("KafkaConnect"), Some(spec)) => {
            contents.workers.push(Worker::from_strimzi(name(tree), spec)?);
            return Ok(true);
        }
        (Some("DebeziumServer"), Some(spec)) => debezium_server_settings(spec),
        (_, Some(spec)) if is_connector(spec) => connector_settings(spec),
        // A Helm chart's values have the connector's fields without a `spec` around them.
        _ if is_connector(tree) => connector_settings(tree),
        _ => return Ok(false),
    };

    let mut options = Options::of(settings)?;
    if let Some(name) = name(tree).or(outer_name) {
        options.set_default(Setting::implied("name", name));
    }
    // This label names the `KafkaConnect` resource, and thus the worker, that runs the connector.
    let cluster = tree.text_at("metadata.labels.strimzi.io/cluster").map(str::to_owned);
    contents.connectors.push(Candidate { options, cluster, assumptions: Vec::new() });
    Ok(true)
}

/// Returns the value of the map's entry `name` or `metadata.name`.
pub(super) fn name(tree: &Tree) -> Option<&str> {
    tree.text_at("name").or_else(|| tree.text_at("metadata.name"))
}

fn is_connector(spec: &Tree) -> bool {
    spec.text_at("class").is_some() && spec.at("config").or_else(|| spec.at("configs")).is_some()
}

/// Returns a connector's options and its class. Strimzi has the options under `config`, and
/// Confluent under `configs`.
fn connector_settings(spec: &Tree) -> Vec<Setting> {
    let no_prefix = "";
    [
        settings_under(spec, "config", no_prefix),
        settings_under(spec, "configs", no_prefix),
        settings_under(spec, "class", CONNECTOR_CLASS_OPTION),
    ]
    .concat()
}

/// Converts the `spec` of a `DebeziumServer` to the properties that the Debezium Operator would
/// write for it.
fn debezium_server_settings(spec: &Tree) -> Vec<Setting> {
    let sink = format!("sink.{}", spec.text_at("sink.type").unwrap_or_default());
    let mut settings = spec.at("source").map_or_default(connector_settings);
    settings.extend(settings_under(spec, "sink.type", "sink.type"));
    settings.extend(settings_under(spec, "sink.config", &sink));
    for part in ["format.key", "format.value", "format.header"] {
        settings.extend(settings_under(spec, &format!("{part}.type"), part));
        settings.extend(settings_under(spec, &format!("{part}.config"), part));
    }

    // Transforms and predicates have the same layout. Each is collected with the prefix of its
    // options.
    let mut plugins: Vec<(String, &Tree)> = Vec::new();
    if let Some(TreeContent::List(items)) = spec.at("transforms").map(|it| &it.content) {
        // The resource's transforms have no names, so they are numbered.
        let names: Vec<String> = (0..items.len()).map(|index| format!("t{index}")).collect();
        settings.push(Setting::implied("transforms", &names.join(",")));
        plugins.extend(names.iter().map(|name| format!("transforms.{name}")).zip(items));
    }
    if let Some(TreeContent::Map(entries)) = spec.at("predicates").map(|it| &it.content) {
        plugins.extend(entries.iter().map(|(name, it)| (format!("predicates.{name}"), it)));
    }
    for (prefix, plugin) in plugins {
        settings.extend(settings_under(plugin, "config", &prefix));
        for key in ["type", "predicate", "negate"] {
            settings.extend(settings_under(plugin, key, &format!("{prefix}.{key}")));
        }
    }
    settings
}

/// Flattens the values at and under `path` into settings, in whose names `prefix` replaces `path`.
/// For example, with the path `config` and an empty prefix, `config.slot.name` becomes `slot.name`.
fn settings_under(tree: &Tree, path: &str, prefix: &str) -> Vec<Setting> {
    let mut scalars = tree.at(path).map_or_default(Tree::scalars);
    for scalar in &mut scalars {
        scalar.path = format!("{prefix}.{}", scalar.path).trim_matches('.').to_owned();
    }
    scalars.iter().map(|scalar| Setting::from_scalar(&scalar.path, scalar)).collect()
}
