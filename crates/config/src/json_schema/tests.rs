//! Checks that the JSON Schema agrees with the configuration parser.
//!
//! While the parser reads `tests/surface/every-key.yaml`, it records the keys that each map allows
//! and the choices of each enumerated value. The tests compare those with the schema. A *closed
//! map* is an object schema that allows no other keys.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::json_schema;
use crate::expand::ParseContext;
use crate::field::{Field, Yaml};
use crate::{AlertMetric, root, text, yaml};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Returns configurations that together use every key.
fn samples() -> Vec<String> {
    let documents = include_str!("../../../../tests/surface/every-key.yaml").split("\n---\n");
    documents.map(str::to_owned).collect()
}

/// Returns the contents of the files with `extension` in `folder`, which is relative to the
/// repository's root.
fn read_files(folder: &str, extension: &str) -> Vec<String> {
    let entries = fs::read_dir(Path::new(REPOSITORY).join(folder)).unwrap();
    let paths = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|found| found == extension));
    paths.map(|path| fs::read_to_string(path).unwrap()).collect()
}

/// Returns `node` and all subschemas of `schema` that it reaches through `$ref`, `allOf` and
/// `anyOf`.
fn resolve_subschemas<'a>(schema: &'a Value, node: &'a Value) -> Vec<&'a Value> {
    // A reference is a `#` followed by a JSON pointer.
    let referred = node["$ref"].as_str().map(|reference| schema.pointer(&reference[1..]).unwrap());
    let combined = ["allOf", "anyOf"].into_iter().filter_map(|key| node[key].as_array()).flatten();
    combined
        .chain(referred)
        .flat_map(|subschema| resolve_subschemas(schema, subschema))
        .chain([node])
        .collect()
}

/// Returns the keys that `node` allows, or `None` if it is not a closed map.
fn closed_keys(node: &Value) -> Option<BTreeSet<String>> {
    let keys = node["properties"].as_object().into_iter().flat_map(|it| it.keys().cloned());
    (node["additionalProperties"] == false).then(|| keys.collect())
}

/// Returns the key set of every closed map in `node`, at any depth.
fn all_closed_maps(node: &Value) -> BTreeSet<BTreeSet<String>> {
    let members = node.as_object().into_iter().flat_map(|it| it.values());
    members
        .chain(node.as_array().into_iter().flatten())
        .flat_map(all_closed_maps)
        .chain(closed_keys(node))
        .collect()
}

/// Asserts that the schema allows the same keys and choices as the parser, for `field` and all
/// values nested in it. `nodes` are the parts of the whole `schema` that describe `field`.
fn assert_schema_matches_parser(schema: &Value, nodes: &[&Value], field: &Field<'_>) {
    let nodes = Vec::from_iter(nodes.iter().flat_map(|node| resolve_subschemas(schema, node)));
    // These are the keys and choices that the parser has recorded, by the path of each YAML value,
    // such as `source.postgres`.
    let recorded = &field.context.annotations;
    let path = &field.path;

    if let Some(keys) = recorded.keys.borrow().get(path) {
        assert_eq!(
            nodes.iter().find_map(|node| closed_keys(node)),
            Some(keys.iter().cloned().collect()),
            "{path}"
        );
    }
    if let Some(words) = recorded.choices.borrow().get(path) {
        let listed = nodes
            .iter()
            .filter_map(|node| node["enum"].as_array())
            .flatten()
            .filter_map(Value::as_str);
        assert_eq!(
            BTreeSet::from_iter(listed),
            words.iter().map(String::as_str).collect(),
            "{path}"
        );
    }

    if let Yaml::List(items) = &field.yaml {
        let nodes = Vec::from_iter(nodes.iter().map(|node| &node["items"]));
        for item in items {
            assert_schema_matches_parser(schema, &nodes, item);
        }
    }
    for (key, value) in field.map_entries().unwrap_or_default() {
        // `additionalProperties` describes the values of user-defined keys, such as the names of
        // sinks.
        let nodes = nodes
            .iter()
            .map(|node| node["properties"].get(key).unwrap_or(&node["additionalProperties"]));
        assert_schema_matches_parser(schema, &Vec::from_iter(nodes), value);
    }
}

#[test]
fn the_schema_has_the_parsers_keys_and_choices() {
    let schema: Value = serde_json::from_str(&json_schema()).unwrap();
    let mut parsed_maps = BTreeSet::new();
    // The samples find their payload schemas through this variable.
    let env = |name: &str| (name == "CARGO_MANIFEST_DIR").then(|| REPOSITORY.to_owned());
    for sample in samples() {
        let context = ParseContext::new(&env, &text::read, PathBuf::new());
        let file = yaml::parse(&sample, &context).unwrap();
        root::parse_config(&file).unwrap_or_else(|error| panic!("{error}\n{sample}"));
        assert_schema_matches_parser(&schema, &[&schema], &file);
        parsed_maps.extend(context.annotations.keys.take().into_values().map(BTreeSet::from_iter));
    }
    assert_eq!(all_closed_maps(&schema), parsed_maps, "every-key.yaml must reach every map");
}

#[test]
fn a_rule_can_name_each_metric_with_or_without_its_prefix() {
    let schema = jsonschema::validator_for(&serde_json::from_str(&json_schema()).unwrap()).unwrap();
    let accepts = |metric: &str| {
        let alerts = json!({"rules": [{metric: {"for": "1m"}}]});
        schema.is_valid(&json!({"source": {"postgres": {"url": "x"}}, "alerts": alerts}))
    };
    for name in AlertMetric::all().map(AlertMetric::name) {
        assert!(accepts(name), "{name}");
        assert!(accepts(&format!("pgoutbox_{name}")), "{name}");
    }
    assert!(!accepts("window_evnets"));
}

#[test]
fn the_schema_accepts_every_example_and_rejects_a_typo() {
    let schema = jsonschema::validator_for(&serde_json::from_str(&json_schema()).unwrap()).unwrap();
    let validate = |text: &str| {
        schema
            .validate(&serde_saphyr::from_str(text).unwrap())
            .map_err(|error| format!("{error:?}"))
    };

    // The examples include every YAML block of the documentation that is a complete configuration.
    let pages = [read_files("docs", "md"), read_files(".", "md")].concat();
    let blocks = pages.iter().flat_map(|page| {
        page.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next())
    });
    let is_complete = |text: &&str| {
        ["source:", "sinks:"].iter().all(|key| text.lines().any(|line| line.starts_with(key)))
    };
    let examples = [
        samples(),
        read_files("connectors", "yaml"),
        blocks.filter(is_complete).map(str::to_owned).collect(),
    ];
    assert!(examples.iter().all(|it| !it.is_empty()));
    for example in examples.concat() {
        assert_eq!(validate(&example), Ok(()), "{example}");
    }

    assert!(validate("source: {postgres: {url: x, slto: a}}").unwrap_err().contains("slto"));
}

#[test]
fn the_schema_accepts_files_that_are_complete_only_together() {
    let schema = jsonschema::validator_for(&serde_json::from_str(&json_schema()).unwrap()).unwrap();
    let sinks = json!({"events": {"kafka": {"properties": {"client.id": "acme"}}}});
    assert!(schema.is_valid(&json!({"extends": "_base.yaml", "sinks": sinks})));
    assert!(schema.is_valid(&json!({"source": {"postgres": {"mode": "table"}}})));
    assert!(!schema.is_valid(&json!({"extends": ["_base.yaml"]})));
}
