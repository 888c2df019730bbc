//! Compares the schema with the keys and choices that the parser offers while it reads the samples.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::JSON_SCHEMA;
use crate::config::expand::Expander;
use crate::config::field::{Field, Yaml};
use crate::config::{AlertMetric, root, text, yaml};

const SAMPLES: &str = "src/config/json_schema/samples";

fn files(folder: &str, extension: &str) -> Vec<String> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)).unwrap();
    let paths = entries
        .map(|it| it.unwrap().path())
        .filter(|it| it.extension().is_some_and(|it| it == extension));
    paths.map(|path| fs::read_to_string(path).unwrap()).collect()
}

/// `node` and everything that it refers to or combines.
fn alternatives<'a>(schema: &'a Value, node: &'a Value) -> Vec<&'a Value> {
    let referred = node["$ref"].as_str().map(|it| schema.pointer(&it[1..]).unwrap());
    let combined = ["allOf", "anyOf"].into_iter().filter_map(|key| node[key].as_array()).flatten();
    combined.chain(referred).flat_map(|it| alternatives(schema, it)).chain([node]).collect()
}

fn closed_keys(node: &Value) -> Option<BTreeSet<String>> {
    let keys = node["properties"].as_object().into_iter().flat_map(|it| it.keys().cloned());
    (node["additionalProperties"] == false).then(|| keys.collect())
}

fn all_closed_maps(node: &Value) -> BTreeSet<BTreeSet<String>> {
    let members = node.as_object().into_iter().flat_map(|it| it.values());
    members
        .chain(node.as_array().into_iter().flatten())
        .flat_map(all_closed_maps)
        .chain(closed_keys(node))
        .collect()
}

fn compare(schema: &Value, nodes: &[&Value], field: &Field<'_>) {
    let nodes = Vec::from_iter(nodes.iter().flat_map(|it| alternatives(schema, it)));
    let notes = &field.expander.notes;
    let path = &field.path;
    if let Some(keys) = notes.keys.borrow().get(path) {
        assert_eq!(
            nodes.iter().find_map(|it| closed_keys(it)),
            Some(keys.iter().cloned().collect()),
            "{path}"
        );
    }
    if let Some(words) = notes.choices.borrow().get(path) {
        let listed =
            nodes.iter().filter_map(|it| it["enum"].as_array()).flatten().filter_map(Value::as_str);
        assert_eq!(
            BTreeSet::from_iter(listed),
            words.iter().map(String::as_str).collect(),
            "{path}"
        );
    }
    if let Yaml::List(items) = &field.yaml {
        let nodes = Vec::from_iter(nodes.iter().map(|it| &it["items"]));
        items.iter().for_each(|item| compare(schema, &nodes, item));
    }
    for (key, value) in field.named().unwrap_or_default() {
        let nodes =
            nodes.iter().map(|it| it["properties"].get(key).unwrap_or(&it["additionalProperties"]));
        compare(schema, &Vec::from_iter(nodes), value);
    }
}

#[test]
fn the_schema_has_the_parsers_keys_and_choices() {
    let schema: Value = serde_json::from_str(JSON_SCHEMA).unwrap();
    let mut parsed_maps = BTreeSet::new();
    for sample in files(SAMPLES, "yaml") {
        let expander = Expander::new(&|_| None, &text::read_verbatim, PathBuf::new());
        let file = yaml::parse(&sample, &expander).unwrap();
        root::config(&file).unwrap();
        compare(&schema, &[&schema], &file);
        parsed_maps.extend(expander.notes.keys.take().into_values().map(BTreeSet::from_iter));
    }
    assert_eq!(all_closed_maps(&schema), parsed_maps, "the samples must reach every map");
    for metric in AlertMetric::all() {
        assert!(JSON_SCHEMA.contains(&format!("\"pgoutbox_{}\"", metric.name())), "{metric:?}");
    }
}

#[test]
fn the_schema_accepts_every_example_and_rejects_a_typo() {
    let schema = jsonschema::validator_for(&serde_json::from_str(JSON_SCHEMA).unwrap()).unwrap();
    let validate = |text: &str| {
        schema.validate(&serde_saphyr::from_str(text).unwrap()).map_err(|it| format!("{it:?}"))
    };
    let pages = [files("docs", "md"), files(".", "md")].concat();
    let blocks = pages
        .iter()
        .flat_map(|page| page.split("```yaml\n").skip(1).filter_map(|it| it.split("```").next()));
    let is_complete = |text: &&str| {
        ["source:", "sinks:"].iter().all(|key| text.lines().any(|line| line.starts_with(key)))
    };
    let examples = [
        files(SAMPLES, "yaml"),
        files("connectors", "yaml"),
        blocks.filter(is_complete).map(str::to_owned).collect(),
    ];
    assert!(examples.iter().all(|it| !it.is_empty()));
    for example in examples.concat() {
        assert_eq!(validate(&example), Ok(()), "{example}");
    }
    assert!(validate("source: {postgres: {url: x, slto: a}}").unwrap_err().contains("slto"));
}
