//! Tests that the command line accepts the forms that people type, and suggests the right command
//! for a synonym. No test needs a server.

use std::process::Command;
use std::{env, fs};

use serde_json::Value;
use tempfile::TempDir;

use crate::common::binary;
use crate::common::repo_path;

in_fast_suite!(
    the_configuration_file_may_precede_a_command_or_a_subcommand,
    a_command_without_a_configuration_refuses_a_preceding_file,
    alerts_alone_lists_the_rules,
    an_option_of_the_listing_is_refused_before_a_subcommand,
    a_synonym_suggests_the_command_with_its_meaning,
    an_option_that_looks_like_a_filter_suggests_no_redirect,
    name_selects_one_relay_of_a_directory,
    name_is_refused_without_a_directory,
    a_directory_is_validated_past_an_invalid_file,
    init_skips_the_relays_on_another_server,
    relay_and_url_both_give_the_address_of_the_relay,
);

#[derive(Debug)]
struct Outcome {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

/// Runs `pgoutbox` in a directory with the files `orders.yaml` and `billing.yaml`, which configure
/// relays with those names and without a listener. `PGOUTBOX_CONFIG` is `variable`, or else unset.
fn run_with_variable(line: &str, variable: Option<&str>) -> Outcome {
    let directory = TempDir::new().unwrap();
    for name in ["orders", "billing"] {
        let text = format!(
            "name: {name}\n\
             source: {{postgres: {{url: 'postgres://relay@%2Fno-such-folder/shop'}}}}\n\
             sinks: {{out: {{stdout: {{}}}}}}\n\
             http: {{listen: 'off'}}\n"
        );
        fs::write(directory.path().join(format!("{name}.yaml")), text).unwrap();
    }

    let program = repo_path(env::var_os("TEST_BIN").unwrap_or(binary::program().into()));
    let mut command = Command::new(program);
    command.current_dir(&directory).args(line.split(' ')).env_remove("PGOUTBOX_CONFIG");
    command.envs(variable.map(|file| ("PGOUTBOX_CONFIG", file)));
    let output = command.output().unwrap();
    Outcome {
        code: output.status.code(),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

fn run(line: &str) -> Outcome {
    run_with_variable(line, /* variable */ None)
}

#[track_caller]
fn assert_refused(line: &str, message: &str) {
    let outcome = run(line);
    assert!(outcome.code == Some(2) && outcome.stderr.contains(message), "{line}: {outcome:?}");
}

fn the_configuration_file_may_precede_a_command_or_a_subcommand() {
    for line in [
        "-c orders.yaml alerts list --json",
        "--config=orders.yaml alerts --json",
        "alerts -c orders.yaml list --json",
        "alerts list -c orders.yaml --json",
        "-c billing.yaml alerts list -c orders.yaml --json",
    ] {
        for variable in [None, Some("billing.yaml")] {
            let outcome = run_with_variable(line, variable);
            assert_eq!(outcome.code, Some(0), "{line}: {outcome:?}");
            let listing: Value = serde_json::from_str(&outcome.stdout).unwrap();
            assert_eq!(listing["relay"], "orders", "{line}, {variable:?}");
        }
    }
    for command in ["run", "status -v", "reload", "drop", "parked", "config validate"] {
        let outcome = run(&format!("-c absent.yaml {command}"));
        let names_file = (outcome.stdout.clone() + &outcome.stderr).contains("absent.yaml");
        assert!(outcome.code == Some(2) && names_file, "{command}: {outcome:?}");
    }
}

fn a_command_without_a_configuration_refuses_a_preceding_file() {
    for (command, name) in [
        ("run --url host=/no-such-folder", "run --url"),
        ("init --example --url host=/no-such-folder", "init --example"),
        ("import debezium connector.json", "import"),
        ("config schema", "config schema"),
    ] {
        let message = format!("'--config <FILE>' cannot be used with '{name}'");
        assert_refused(&format!("-c orders.yaml {command}"), &message);
    }
    assert_eq!(run_with_variable("config schema", Some("orders.yaml")).code, Some(0));
}

fn alerts_alone_lists_the_rules() {
    let alone = run_with_variable("alerts", Some("orders.yaml"));
    assert!(alone.code == Some(0) && alone.stdout.contains("Pgoutbox"), "{alone:?}");
    assert_eq!(alone.stdout, run("alerts list -c orders.yaml").stdout);
}

fn an_option_of_the_listing_is_refused_before_a_subcommand() {
    let skip = "skip --all --reason old";
    assert_refused(&format!("parked --key a {skip}"), "'--key <KEY>' cannot be used before 'skip'");
    assert_refused("parked --shard 1 retry --all", "'--shard <INDEX>' cannot be used before");
    assert_refused("alerts --json test", "'--json' cannot be used before 'test'");
}

fn a_synonym_suggests_the_command_with_its_meaning() {
    for (line, suggestion) in [
        ("replay --key a", "resend"),
        ("start", "run"),
        ("-c orders.yaml validate", "config validate"),
        // A typing error, and a synonym below another command, keep the suggestion by spelling.
        ("recovr", "recover"),
        ("parked replay", "retry"),
    ] {
        assert_refused(line, &format!(" '{suggestion}'\n"));
    }
    assert!(!run("replay").stderr.contains("reload"));
}

fn relay_and_url_both_give_the_address_of_the_relay() {
    for command in ["status", "reload", "trace 1", "parked retry --all"] {
        for option in ["--relay", "--url"] {
            let line = format!("{command} -c orders.yaml {option} one:7432");
            assert_refused(&line, "`one:7432` does not begin with `http://`");
            assert_refused(&line, "such as `--relay http://");
        }
    }
}

fn an_option_that_looks_like_a_filter_suggests_no_redirect() {
    for option in ["--topic", "--topics", "--subject", "--path", "--exchange", "--queue", "--to"] {
        let outcome = run(&format!("resend -c orders.yaml --all {option} orders"));
        assert_eq!(outcome.code, Some(2), "{outcome:?}");
        assert!(outcome.stderr.contains(&format!("unexpected argument '{option}'")), "{outcome:?}");
        assert!(!outcome.stderr.contains("--to-"), "{outcome:?}");
    }
    assert_refused("resend --topic=orders", "use '--aggregate-type'");
    // A misspelled redirect is still corrected.
    assert_refused("resend --all --to-topc rebuild", "'--to-topic'");
}

/// Runs `pgoutbox LINE -c DIRECTORY` on the relays `acme` and `orders`, and on `broken`, whose file
/// is invalid. None of their servers exists.
fn run_on_directory(line: &str) -> Outcome {
    let directory = TempDir::new().unwrap();
    for (name, extra_line) in [("acme", ""), ("broken", "rutes: []"), ("orders", "")] {
        let text = format!(
            "name: {name}\n\
             source: {{postgres: {{url: 'host=/no-such-folder/{name} user=relay', slot: {name}}}}}\n\
             sinks: {{out: {{kafka: {{brokers: 'kafka.invalid:9092'}}}}}}\n\
             {extra_line}\n"
        );
        fs::write(directory.path().join(format!("{name}.yaml")), text).unwrap();
    }
    run(&format!("{line} -c {}", directory.path().display()))
}

fn name_selects_one_relay_of_a_directory() {
    let shown = run_on_directory("config show --name acme");
    assert!(shown.code == Some(0) && shown.stdout.contains("name: acme"), "{shown:?}");

    for line in ["config show", "init --print", "drop", "config show --name acne"] {
        let outcome = run_on_directory(line);
        let lists_relays = outcome.stderr.contains("`acme` or `broken` or `orders`");
        assert!(outcome.code == Some(2) && lists_relays, "{line}: {outcome:?}");
    }
}

fn name_is_refused_without_a_directory() {
    assert_refused("config show -c orders.yaml --name orders", "is not a directory");
    assert_refused("run --url host=/no-such-folder --name a", "'--name <NAME>' cannot be used");
}

fn a_directory_is_validated_past_an_invalid_file() {
    let outcome = run_on_directory("config validate --json");
    assert_eq!(outcome.code, Some(2), "{outcome:?}");
    let findings: Vec<Value> = serde_json::from_str(&outcome.stdout).unwrap();
    let has = |relay: &str, key: &str, value: &str| {
        findings.iter().any(|finding| finding["relay"] == relay && finding[key] == value)
    };
    assert!(has("broken", "severity", "error") && has("orders", "message", "valid"), "{outcome:?}");
}

fn init_skips_the_relays_on_another_server() {
    let outcome = run_on_directory("init --url postgres://admin:hush@%2Fno-such-folder%2Facme");
    assert_eq!(outcome.code, Some(2), "{outcome:?}");
    for line in ["skipped  1 relay: orders", "failed   1 relay: acme", "invalid  1 relay: broken"] {
        assert!(outcome.stdout.contains(line), "{line}: {outcome:?}");
    }
    assert!(outcome.stdout.contains("--name orders --url ADMIN`"), "{outcome:?}");
    assert!(!format!("{outcome:?}").contains("hush"), "{outcome:?}");
}
