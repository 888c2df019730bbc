//! Tests that every starter configuration, whether shipped or generated, suggests `retention` in a
//! comment, and is valid both with and without that setting.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::REPOSITORY;
use crate::common::read_repo_file;
use crate::common::repo_path;
use crate::support::{Database, Server, Settings};

in_fast_suite!(shipped_files_suggest_retention, generated_files_suggest_retention);

/// The files in `connectors/` that have no commented-out `retention`. `cassandra.yaml` already
/// enables it, and `logical-messages.yaml` reads no table. `stdout.yaml` has no permanent slot, so
/// nothing records which rows may be deleted.
const CONNECTORS_WITHOUT_SUGGESTION: [&str; 3] =
    ["cassandra.yaml", "logical-messages.yaml", "stdout.yaml"];

fn shipped_files_suggest_retention() {
    assert_suggests_retention(&read_repo_file("deploy/pgoutbox.yaml"));
    assert_suggests_retention(&read_repo_file("deploy/compose/pgoutbox.yaml"));
    assert_suggests_retention(text_between(
        &read_repo_file("docs/quickstart.md"),
        "pgoutbox.yaml <<'EOF'\n",
        "EOF",
    ));

    // In the chart's README, the configuration ends at the next Helm value, `filesSecret`.
    let readme = read_repo_file("deploy/helm/pgoutbox/README.md");
    assert_suggests_retention(text_between(&readme, "config: |\n", "filesSecret"));
    // The example in `values.yaml` is commented out, so uncomment it.
    let values = read_repo_file("deploy/helm/pgoutbox/values.yaml").replace("\n#   ", "\n");
    assert_suggests_retention(text_between(&values, "# config: |\n", "\n\n"));

    for entry in fs::read_dir(repo_path("connectors")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        // `debezium` is a folder of Debezium's own connector configurations.
        if name != "debezium" && !CONNECTORS_WITHOUT_SUGGESTION.contains(&name.as_str()) {
            assert_suggests_retention(&read_repo_file(&format!("connectors/{name}")));
        }
    }
}

async fn generated_files_suggest_retention(server: Server) {
    let connector = &format!("{REPOSITORY}/connectors/debezium/orders-kafka.json");
    assert_suggests_retention(&output_of(&["import", "debezium", connector]));

    // The first example is generated for a database that has no tables yet.
    let database = Database::create(server, "starter").await;
    let example = || output_of(&["init", "--example", "--url", &database.admin_url()]);
    assert_suggests_retention(&example());

    // For a table with nonstandard column names, the generated file also maps the columns. It must
    // still suggest retention.
    let create = r#"CREATE TABLE "LoanOutbox" ("Id" int PRIMARY KEY, "Type" text, "Content" text)"#;
    database.sql().run(create).await;
    assert_suggests_retention(&example());
}

/// Asserts that the YAML `text` has a commented-out retention of seven days, and is valid with and
/// without it.
#[track_caller]
fn assert_suggests_retention(text: &str) {
    let enabled = text.replace("#retention:", "retention:");
    let retention = |yaml: &str| {
        let file: Value = serde_saphyr::from_str(yaml).unwrap();
        file["source"]["postgres"]["tables"][0]["retention"].clone()
    };
    assert_eq!(retention(text), Value::Null, "{text}");
    assert_eq!(retention(&enabled), json!({"keep": "7d"}), "{text}");

    let directory = TempDir::new().unwrap();
    let file = directory.path().join("pgoutbox.yaml");
    for yaml in [text, &enabled] {
        fs::write(&file, yaml).unwrap();
        output_of(&["config", "validate", "--strict", "-c", file.to_str().unwrap()]);
    }
}

/// Runs `pgoutbox`, asserts that it succeeds, and returns its standard output.
#[track_caller]
fn output_of(arguments: &[&str]) -> String {
    // Any `Settings`, even an empty one, holds the path of the binary under test.
    let pgoutbox_binary = Settings::from_yaml("").program;
    let output = Command::new(pgoutbox_binary).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn text_between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let (_, rest) = text.split_once(start).unwrap();
    let (between, _) = rest.split_once(end).unwrap();
    between
}
