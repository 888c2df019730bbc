//! Kubernetes resources of Strimzi, Confluent for Kubernetes and the Debezium Operator.

use super::{Candidate, Contents};
use crate::admin::import::options::{CLASS, Options, Setting};
use crate::admin::import::worker::Worker;
use crate::config::{Branch, ConfigError, Tree};

/// Reads `tree` if it is such a resource, and says whether it was. `outer_name` stands beside it.
pub(super) fn read(
    found: &mut Contents,
    tree: &Tree,
    outer_name: Option<&str>,
) -> Result<bool, ConfigError> {
    let settings = match (tree.text_at("kind"), tree.at("spec")) {
        (Some("KafkaConnect"), Some(spec)) => {
            found.workers.push(Worker::of_strimzi(name(tree), spec)?);
            return Ok(true);
        }
        (Some("DebeziumServer"), Some(spec)) => server(spec),
        (_, Some(spec)) if is_connector(spec) => connector(spec),
        // A Helm chart's values.
        _ if is_connector(tree) => connector(tree),
        _ => return Ok(false),
    };
    let mut options = Options::of(settings)?;
    if let Some(name) = name(tree).or(outer_name) {
        options.set_default(Setting::implied("name", name));
    }
    let cluster = tree.text_at("metadata.labels.strimzi.io/cluster").map(str::to_owned);
    found.connectors.push(Candidate { options, cluster, assumptions: Vec::new() });
    Ok(true)
}

pub(super) fn name(tree: &Tree) -> Option<&str> {
    tree.text_at("name").or_else(|| tree.text_at("metadata.name"))
}

fn is_connector(spec: &Tree) -> bool {
    spec.text_at("class").is_some() && spec.at("config").or_else(|| spec.at("configs")).is_some()
}

fn connector(spec: &Tree) -> Vec<Setting> {
    [below(spec, "config", ""), below(spec, "configs", ""), below(spec, "class", CLASS)].concat()
}

/// The properties that the Debezium Operator writes.
fn server(spec: &Tree) -> Vec<Setting> {
    let sink = format!("sink.{}", spec.text_at("sink.type").unwrap_or_default());
    let mut settings = spec.at("source").map(connector).unwrap_or_default();
    settings.extend(below(spec, "sink.type", "sink.type"));
    settings.extend(below(spec, "sink.config", &sink));
    for part in ["format.key", "format.value", "format.header"] {
        settings.extend(below(spec, &format!("{part}.type"), part));
        settings.extend(below(spec, &format!("{part}.config"), part));
    }
    let mut plugins: Vec<(String, &Tree)> = Vec::new();
    if let Some(Branch::List(items)) = spec.at("transforms").map(|it| &it.branch) {
        let names: Vec<String> = (0..items.len()).map(|index| format!("t{index}")).collect();
        settings.push(Setting::implied("transforms", &names.join(",")));
        plugins.extend(names.iter().map(|name| format!("transforms.{name}")).zip(items));
    }
    if let Some(Branch::Map(entries)) = spec.at("predicates").map(|it| &it.branch) {
        plugins.extend(entries.iter().map(|(name, it)| (format!("predicates.{name}"), it)));
    }
    for (prefix, plugin) in plugins {
        settings.extend(below(plugin, "config", &prefix));
        for key in ["type", "predicate", "negate"] {
            settings.extend(below(plugin, key, &format!("{prefix}.{key}")));
        }
    }
    settings
}

/// The values at and below `path`, named from `prefix` on.
fn below(tree: &Tree, path: &str, prefix: &str) -> Vec<Setting> {
    let mut scalars = tree.at(path).map(Tree::scalars).unwrap_or_default();
    for scalar in &mut scalars {
        scalar.path = format!("{prefix}.{}", scalar.path).trim_matches('.').to_owned();
    }
    scalars.iter().map(|scalar| Setting::of(&scalar.path, scalar)).collect()
}
