//! Tests the flags of `pgoutbox import debezium`, and that it writes the configuration to stdout
//! and its notes to stderr, or with `--all` a file for each connector.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Map, Value, json};
use tempfile::TempDir;

use crate::common::binary;

in_fast_suite!(flags_select_a_connector_and_supply_its_missing_settings);

/// A connector's JSON, with the placeholder `NAME`. Its password, `hush`, must never be printed.
const CONNECTOR: &str = r#"{"name": "NAME", "config": {"connector.class": "PostgresConnector",
  "database.password": "hush", "plugin.name": "pgoutput", "transforms": "t", "transforms.t.type": "EventRouter"}}"#;

/// Imports `connectors.json` in `dir` with additional flags, and returns the exit code, stdout and
/// stderr.
fn run_import(dir: &Path, flags: &str) -> (Option<i32>, String, String) {
    let mut command = Command::new(binary::program());
    command.current_dir(dir).args(["import", "debezium", "connectors.json"]);
    let output = command.args(flags.split_whitespace()).output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    (output.status.code(), out, err)
}

/// Returns a folder whose `connectors.json` is an answer of `GET /connectors?expand=info`. Each
/// connector has a name, and options that replace those of [`CONNECTOR`].
fn cluster_of(connectors: &[(&str, Value)]) -> TempDir {
    let mut listing = Map::new();
    for (name, options) in connectors {
        let mut info: Value = serde_json::from_str(CONNECTOR).unwrap();
        info["name"] = json!(name);
        info["config"].as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
        listing.insert((*name).to_owned(), json!({"info": info}));
    }
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("connectors.json"), Value::Object(listing).to_string()).unwrap();
    dir
}

fn file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<_> =
        entries.map(|it| it.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn flags_select_a_connector_and_supply_its_missing_settings() {
    let dir = TempDir::new().unwrap();
    let connectors = ["a", "b"].map(|name| CONNECTOR.replace("NAME", name));
    fs::write(dir.path().join("connectors.json"), format!("[{}]", connectors.join(","))).unwrap();
    fs::write(dir.path().join("worker.env"), "CONNECT_BOOTSTRAP_SERVERS=worker:9092").unwrap();
    let import = |flags| run_import(dir.path(), flags);

    // Without `--connector`, the choice is ambiguous, which is a usage error.
    let (code, out, err) = import("");
    assert_eq!((code, &*out), (Some(2), ""));
    assert!(err.contains("`--connector`: 1 `a` (outbox), 2 `b` (outbox)"), "{err}");

    let (code, out, err) =
        import("--connector b --worker worker.env --key-converter string --set slot.name=old");
    assert_eq!(code, Some(0), "{err}");
    for part in ["name: b\n", "slot: old\n", "worker:9092"] {
        assert!(out.contains(part), "{out}");
    }
    // The notes name the variable that replaces the password, and the table that is assumed because
    // the connector lists none.
    assert!(err.contains("to set: PGPASSWORD") && err.contains("`public.outbox`"), "{err}");
    assert!(!(out + &err).contains("hush"));
}

#[test]
fn importing_a_cluster_equals_importing_each_connector_apart_from_the_window() {
    let dir = cluster_of(&[
        ("billing", json!({"slot.name": "billing", "table.include.list": "billing.events"})),
        ("orders", json!({"slot.name": "orders", "transforms.t.route.topic.replacement": "all"})),
    ]);
    fs::write(dir.path().join("worker.env"), "CONNECT_BOOTSTRAP_SERVERS=worker:9092").unwrap();
    let flags = "--worker worker.env --key-converter string --set database.hostname=db";

    let (code, out, notes) = run_import(dir.path(), &format!("--all --out relays {flags}"));
    assert_eq!((code, &*out), (Some(0), ""), "{notes}");
    let relays = dir.path().join("relays");
    assert_eq!(file_names(&relays), ["billing.yaml", "orders.yaml"]);
    assert!(!notes.contains("different passwords"), "{notes}");

    let window = "    # This window is small, because all relays fill theirs when a shared broker is \
                  down.\n    window: {bytes: 1MiB, events: 1000}\n";
    for name in ["billing", "orders"] {
        let (code, alone, summary) = run_import(dir.path(), &format!("--connector {name} {flags}"));
        assert_eq!(code, Some(0), "{summary}");
        let written = fs::read_to_string(relays.join(format!("{name}.yaml"))).unwrap();
        let (before, after) = written.split_once(window).expect(&written);
        assert_eq!(format!("{before}{after}"), alone);
        assert!(notes.contains(&format!("Wrote relays/{name}.yaml\n{summary}")), "{notes}");
    }

    let mut validate = Command::new(binary::program());
    validate.args(["config", "validate", "-c"]).arg(&relays).env("PGPASSWORD", "secret");
    let output = validate.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn importing_a_cluster_lists_what_it_skips_and_overwrites_nothing() {
    let dir = cluster_of(&[
        ("../up", json!({})),
        ("_base", json!({})),
        ("a b", json!({"database.password": "hush-other"})),
        ("a/b", json!({})),
        ("archive", json!({"connector.class": "S3SinkConnector"})),
        ("edited", json!({})),
        ("variable", json!({"plugin.name": "${env:PLUGIN}"})),
    ]);
    let relays = dir.path().join("relays");
    fs::create_dir(&relays).unwrap();
    fs::write(relays.join("edited.yaml"), "mine").unwrap();

    let (code, _, notes) = run_import(dir.path(), "--all --out relays");
    assert_eq!(code, Some(0), "{notes}");
    assert_eq!(file_names(dir.path()), ["connectors.json", "relays"]);
    assert_eq!(file_names(&relays), ["a-b.yaml", "edited.yaml"]);
    assert_eq!(fs::read_to_string(relays.join("edited.yaml")).unwrap(), "mine");
    for part in [
        "Skipped connector 1 (`../up`): ",
        "Skipped connector 2 (`_base`): ",
        "Skipped connector 4 (`a/b`): an earlier connector also becomes",
        "Skipped connector 5 (`archive`): it is not a PostgreSQL connector",
        "Skipped connector 6 (`edited`): `relays/edited.yaml` already exists",
        "depends on a variable",
        "Files written: 1. Skipped: 6.",
        "different passwords",
    ] {
        assert!(notes.contains(part), "no {part:?} in:\n{notes}");
    }
    assert!(!notes.contains("hush"), "{notes}");

    let (code, _, notes) = run_import(dir.path(), "--all --out relays");
    assert_eq!(code, Some(1), "{notes}");
    assert!(notes.contains("no connector was imported"), "{notes}");
}

#[test]
fn a_strict_import_of_a_cluster_writes_no_file_whose_records_may_differ() {
    // Without a worker, the converters are unknown.
    let dir = cluster_of(&[("orders", json!({}))]);
    let (code, _, notes) = run_import(dir.path(), "--all --out relays --strict");
    assert_eq!(code, Some(1), "{notes}");
    assert!(notes.contains("`--accept "), "{notes}");
    assert_eq!(file_names(dir.path()), ["connectors.json"]);
}
