//! Tests that likely mistakes in a configuration get a warning or a helpful error, and that each
//! fix works as printed.
//!
//! The word `hush` stands for a secret, which no message may reveal.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Relay, Settings, code_spans};

in_fast_suite!(
    a_wildcard_or_comma_in_match_gets_a_fix_for_the_pattern_and_for_the_literal,
    a_variable_without_braces_is_reported_without_quoting_the_value,
    a_literal_dollar_sign_is_not_reported,
    an_invalid_value_shows_what_to_write,
);

fn valid_settings() -> Settings {
    Settings::from(json!({
        "source": {"postgres": {"url": "postgres://relay@127.0.0.1:1/shop", "slot": "orders"}},
        "sinks": {"events": {"kafka": {"brokers": "127.0.0.1:1"}}},
        "routes": [{"topic": "events"}],
    }))
}

/// Runs `config validate`, and returns its warnings and errors.
fn validation_problems(settings: &Settings) -> Vec<Value> {
    let output = Relay::subcommand(settings, "config", &["validate", "--strict", "--json"]);
    let mut findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    findings.retain(|finding| finding["severity"] != "ok");
    assert_eq!(output.status.success(), findings.is_empty(), "{findings:#?}");
    findings
}

/// Asserts that `config validate` reports exactly one problem, of this severity, and returns it.
#[track_caller]
fn expect_one_problem(settings: &Settings, severity: &str) -> Value {
    let mut findings = validation_problems(settings);
    let is_single = findings.len() == 1 && findings[0]["severity"] == severity;
    assert!(is_single, "{findings:#?}\n{}", settings.text());
    findings.remove(0)
}

/// A configuration that drops the events whose aggregate type matches `condition`, which is YAML.
fn settings_that_drop(condition: &str) -> Settings {
    Settings::from_yaml(&format!(
        "source: {{postgres: {{url: 'postgres://relay@127.0.0.1:1/shop'}}}}\n\
         routes: [{{match: {{aggregate_type: {condition}}}, drop: true}}, {{topic: events}}]"
    ))
}

/// Checks that `condition` gets no warning, and that its route drops the aggregate type `selected`
/// but not `other`.
#[track_caller]
fn assert_selects(condition: &str, selected: &str, other: &str) {
    let settings = settings_that_drop(condition);
    assert_eq!(validation_problems(&settings), Vec::<Value>::new(), "{condition}");

    let row = |kind| json!({"id": 1, "aggregate_type": kind, "aggregate_id": "a", "payload": {}});
    let tests = json!({"tests": [
        {"name": "selected", "row": row(selected), "expect": {"outcome": "dropped"}},
        {"name": "other", "row": row(other), "expect": {"topic": "events"}},
    ]});
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("routes.test.yaml");
    fs::write(&file, tests.to_string()).unwrap();
    let output = Relay::subcommand(&settings, "config", &["test", file.to_str().unwrap()]);
    assert!(output.status.success(), "{condition}: {output:?}");
}

fn a_wildcard_or_comma_in_match_gets_a_fix_for_the_pattern_and_for_the_literal() {
    // Each condition comes with three aggregate types: one that it matches literally, one that the
    // user probably meant it to match, and one that it must not match.
    for (condition, literal, meant, unrelated) in [
        ("'audit*'", "audit*", "audit_login", "order"),
        ("'audit.*'", "audit.*", "audit.login", "order"),
        ("'*.v1'", "*.v1", "order.v1", "order_v1"),
        ("'audit, debug'", "audit, debug", "debug", "order"),
        ("\"it's,a+b*\"", "it's,a+b*", "a+bc", "aab"),
        ("[order, 'audit*']", "audit*", "audit_login", "orders"),
    ] {
        let warning = expect_one_problem(&settings_that_drop(condition), "warning");
        let suggestions = code_spans(warning["fix"].as_str().unwrap());
        let as_pattern = &suggestions[0];
        let as_literal = &suggestions[1];
        assert_selects(as_pattern, meant, unrelated);
        assert_selects(as_literal, literal, meant);
    }

    // A value from the environment may be a secret, so the warning must not quote it.
    let from_variable = settings_that_drop("'${env:PGOUTBOX_UNSET:-hush,more}'");
    let warning = expect_one_problem(&from_variable, "warning").to_string();
    assert!(warning.contains("a comma") && !warning.contains("hush"), "{warning}");
}

/// `$NAME` is probably a mistake for `${env:NAME}`, but it could also be part of a real password.
fn a_variable_without_braces_is_reported_without_quoting_the_value() {
    let webhook = |sink| {
        valid_settings().with("sinks.events", json!({"http": sink})).with("routes", json!([{}]))
    };
    let rabbitmq = |sink| {
        let routes = json!([{"exchange": "events"}]);
        valid_settings().with("sinks.events", json!({"rabbitmq": sink})).with("routes", routes)
    };
    let postgres =
        |key: &str, value: Value| valid_settings().with(&format!("source.postgres.{key}"), value);
    for settings in [
        postgres("password", json!("$HUSH_PASSWORD")),
        postgres("password", json!("$hush")),
        postgres("password", json!("$env:HUSH")),
        postgres("url", json!("postgres://relay:$hush@127.0.0.1:1/shop")),
        postgres("password_command", json!(["cat", "$HUSH/password"])),
        valid_settings()
            .with("sinks.events.kafka.properties", json!({"client.rack": "rack-$HUSH"})),
        valid_settings().with("http.token", "$HUSH"),
        valid_settings().with("routes.0.headers.tenant", "$hush"),
        valid_settings().with("routes.0.value", json!({"region": "eu-$hush"})),
        webhook(json!({"url": "http://127.0.0.1:1/$hush_key"})),
        webhook(json!({"url": "http://127.0.0.1:1/", "headers": {"X-Key": "Bearer $HUSH"}})),
        rabbitmq(json!({"url": "amqp://relay:$HUSH@127.0.0.1:1"})),
    ] {
        let warning = expect_one_problem(&settings, "warning").to_string();
        assert!(warning.contains("`${env:NAME}`"), "{warning}");
        assert!(!warning.to_lowercase().contains("hush"), "{warning}");
    }

    // A queue's name is a template with the variable `exchange`, so the fix suggests that instead
    // of an environment variable.
    let create = json!({"queues": {"$exchange.all": "#"}});
    let queue = rabbitmq(json!({"url": "amqp://127.0.0.1:1", "create": create}));
    assert_eq!(expect_one_problem(&queue, "warning")["fix"], "write `${exchange}`");

    // Other commands, such as `init`, print the warning too, and still succeed.
    let init = Relay::command(&postgres("password", json!("$HUSH")), "init", &["--print"]);
    let warning = String::from_utf8(init.stderr).unwrap();
    assert!(init.status.success() && warning.contains("`source.postgres.password`"), "{warning}");
}

fn a_literal_dollar_sign_is_not_reported() {
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("password");
    fs::write(&file, "$HUSH").unwrap();
    for settings in [
        valid_settings().with("source.postgres.password", format!("${{file:{}}}", file.display())),
        // `${$}` is the escape for a literal dollar sign.
        valid_settings().with("source.postgres.password", "${$}HUSH"),
        // `$SWORD` is inside a word, and `$x9z` is not in upper case, so neither looks like a
        // variable.
        valid_settings().with("source.postgres.password", "pa$SWORD!$x9z#"),
        // A shell runs the next two commands, and expands their variables.
        valid_settings().with("source.postgres.password_command", "cat $HOME/password"),
        valid_settings()
            .with("source.postgres.password_command", json!(["/bin/sh", "-c", "echo $SECRET"])),
        // Azure Event Hubs requires exactly this user name.
        valid_settings().with_kafka_property("sasl.username", "$ConnectionString"),
        // In a route's template, `$$` is a literal dollar sign.
        valid_settings().with("routes.0.headers.tenant", "$$tenant_id"),
        valid_settings().with("routes.0.headers.class", "shop.Events$Paid for US$5"),
    ] {
        assert_eq!(validation_problems(&settings), Vec::<Value>::new(), "{}", settings.text());
    }
}

fn an_invalid_value_shows_what_to_write() {
    let retention = |value: Value| {
        let tables = json!([{"table": "public.outbox", "retention": value}]);
        valid_settings().with("source.postgres.tables", tables)
    };
    for (settings, advice) in [
        (
            valid_settings().with("routes.0.topic", "shop.$aggregate_type"),
            "write `${aggregate_type}`",
        ),
        (valid_settings().with("routes.0.topic", "$STAGE.orders"), "`${env:NAME}`"),
        (valid_settings().with("sinks.events.kafka.brokers", "$KAFKA_BROKERS"), "`${env:NAME}`"),
        (valid_settings().with("source.postgres.slot", "$SLOT"), "`${env:NAME}`"),
        (retention(json!("3d")), "`{keep: 3d}`"),
        (retention(json!(true)), "`{keep: 7d}`"),
        (retention(json!({"keep": "2w"})), "days or smaller units, as in `7d`"),
    ] {
        let error = expect_one_problem(&settings, "error");
        assert!(error["message"].as_str().unwrap().contains(advice), "{error}");

        // The other commands stop at the first error, and must show the same advice.
        let shown = Relay::subcommand(&settings, "config", &["show"]);
        assert!(String::from_utf8_lossy(&shown.stderr).contains(advice), "{shown:?}");
    }

    // `check` gives the advice too, here for a variable without braces as the database's URL.
    let checked = Relay::command(
        &valid_settings().with("source.postgres.url", "$DATABASE_URL"),
        "check",
        &[],
    );
    assert!(String::from_utf8_lossy(&checked.stderr).contains("`${env:NAME}`"), "{checked:?}");
}
