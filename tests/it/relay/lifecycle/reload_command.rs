//! Tests `pgoutbox reload`, the endpoint `/reload`, and how the status reports a refused reload.
//!
//! The relay and each command have their own configuration file. `relay.rewrite_config` changes the
//! relay's file.

use serde_json::{Value, json};

use crate::common::http;
use crate::support::{Database, Relay, Server, Settings};

on_postgres!(
    a_refused_reload_is_reported_until_one_succeeds,
    a_changed_token_is_reloaded_by_process_id,
    another_file_or_relay_is_not_reported_as_reloaded
);

async fn a_refused_reload_is_reported_until_one_succeeds(server: Server) {
    let (database, settings, mut relay) = start_relay(server).await;

    let misspelled = settings.clone().with("rotues", json!([]));
    relay.rewrite_config(&misspelled);
    assert_reload(&misspelled, &[], /* exit code */ 2, "unknown key `rotues`");
    let status = relay.wait_status("the problem", |status| refusal(status).is_some()).await;
    assert_eq!(status["reload"]["outcome"], "invalid");
    assert!(status["reload"]["line"].is_u64(), "{status}");
    assert!(!status.to_string().contains("rotues"), "the public status quotes the file: {status}");

    let unusable = settings.clone().with("source.postgres.publication", "nothing");
    relay.rewrite_config(&unusable);
    assert_reload(&unusable, &[], /* exit code */ 1, "`nothing`");
    // After both refusals, the relay still delivers with its old configuration.
    database.insert("order", "a", 1).await;
    relay.wait_printed(1).await;

    // After the file is corrected, the command in the problem's fix resolves the problem.
    let fix = refusal(&status).unwrap()["fix"].as_str().unwrap();
    let command = fix.split('`').find(|part| part.starts_with("pgoutbox reload")).expect(fix);
    relay.rewrite_config(&settings);
    Relay::run_command_line(&settings, command);
    relay.wait_status("the problem's end", |status| refusal(status).is_none()).await;
    database.insert("order", "a", 2).await;
    relay.wait_printed(2).await;
}

/// Once the file has a new `http.token`, the relay rejects the command's request, because it still
/// expects the old token. With `--pid`, the command sends SIGHUP instead.
async fn a_changed_token_is_reloaded_by_process_id(server: Server) {
    let (_database, settings, relay) = start_relay(server).await;
    let protected = settings.clone().with("http.token", "first");
    relay.rewrite_config(&protected);
    assert_reload(&protected, &[], /* exit code */ 0, "reloaded");
    // The endpoint now refuses requests that lack the token.
    assert_eq!(relay.get("/reload").await.unwrap().0, 401);
    assert_eq!(http::post(settings.http_port(), "/reload", "{}").await.unwrap().0, 401);

    let pid = relay.pid().to_string();
    let rotated = settings.with("http.token", "second");
    let misspelled = rotated.clone().with("rotues", json!([]));
    relay.rewrite_config(&misspelled);
    assert_reload(&misspelled, &["--pid", &pid], /* exit code */ 2, "log has the error");

    relay.rewrite_config(&rotated);
    assert_reload(&rotated, &[], /* exit code */ 1, "add `--pid`");
    assert_reload(&rotated, &["--pid", &pid], /* exit code */ 0, "reloaded");
}

async fn another_file_or_relay_is_not_reported_as_reloaded(server: Server) {
    let (_database, settings, mut relay) = start_relay(server).await;

    // The command's file describes another relay, so this relay must not be asked to reload.
    let other_relay = settings.clone().with("source.postgres.slot", "other");
    assert_reload(&other_relay, &[], /* exit code */ 1, "but the file has `other`");
    relay.wait_status("no attempt", |status| status["reload"]["attempt"] == 0).await;

    // The edit has not reached the relay's file, as with a stale ConfigMap.
    let edited = settings.with("max_rate", 1000);
    assert_reload(&edited, &[], /* exit code */ 1, "applied a file that differs");
}

/// Starts a relay that prints the events of a new outbox.
async fn start_relay(server: Server) -> (Database, Settings, Relay) {
    let database = Database::create(server, "reload_command").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;
    (database, settings, relay)
}

/// Runs `pgoutbox reload`, and asserts its exit code and that its output contains `expected`.
#[track_caller]
fn assert_reload(settings: &Settings, arguments: &[&str], exit_code: i32, expected: &str) {
    let output = Relay::command(settings, "reload", arguments);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "{text}");
    assert!(text.contains(expected), "{text}");
}

/// Returns the problem `reload_refused`, if the status lists it.
fn refusal(status: &Value) -> Option<&Value> {
    status["problems"].as_array()?.iter().find(|problem| problem["kind"] == "reload_refused")
}
