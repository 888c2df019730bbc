//! Tests how `parked list`, `status` and the web UI summarize parked events. They must show the
//! total and the causes, and suggest only commands that are safe to paste into a shell.
//!
//! The output shows an ordering key as `TYPE/KEY`, such as `order/a`. `browser.wait_for` waits
//! until the element with a CSS selector contains all the given texts, and `browser.call` sends a
//! command of the Chrome DevTools Protocol.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Fixture, REJECT_LARGE_EVENTS};
use crate::support::{Browser, Relay, Server, Settings, list_parked, wait_until};

/// A JavaScript expression that returns the commands that the web UI offers for copying.
const COPYABLE_COMMANDS_JS: &str = "[...document.querySelectorAll('#problem .command-text, #parked .command-text')].map((it) => it.textContent)";

#[tokio::test(flavor = "multi_thread")]
async fn every_view_gives_the_total_and_names_the_event_that_caused_it() {
    let fixture = Fixture::new(Server::Newest, "summary").await;
    let settings = &fixture.settings;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let _relay = Relay::streaming(settings).await;

    // Event 1 has an illegal topic name that looks like a shell command substitution. Event 2 is
    // too large, and 25 more events of its key wait behind it.
    fixture.write_events("gift `touch ran` card", "g", 1..=1).await;
    fixture.write_large_event("order", "a", 2).await;
    fixture.write_events("order", "a", 3..=27).await;
    wait_listed(settings, 27).await;
    let large_event_id = fixture.database.event_id(2).await;

    // On a terminal, `parked list` prints one row per key instead of one per event. The row has the
    // key, the cause, the number of events (26 for `order/a`), and the ID of the rejected
    // event.
    let table = run_on_terminal(settings, "pgoutbox parked list -c orders.yaml");
    assert!(table.starts_with("27 parked events, 2 ordering keys\n"), "{table}");
    assert!(table.lines().count() < 20, "{table}");
    assert_has_line_with(&table, &["order/a", "MSG_SIZE_TOO_LARGE", " 26 ", &large_event_id]);
    assert_has_line_with(
        &table,
        &["card/g", "illegal_topic", " 1 ", &fixture.database.event_id(1).await],
    );
    assert_has_line_with(&table, &["fix", "`kafka-configs.sh "]);
    let list = |options| {
        run_on_terminal(settings, &format!("pgoutbox parked list -c orders.yaml {options}"))
    };
    assert_has_line_with(
        &list("--cause msg_size_too_large"),
        &["26 parked events, 1 ordering key"],
    );
    // The fix is also printed to a pipe. With `-n 1`, only one of the two keys is shown.
    assert_has_line_with(&list("| cat"), &["fix", "`kafka-configs.sh "]);
    assert_has_line_with(&list("-n 1"), &["and 1 more"]);
    // These variants print one line per event.
    for (options, line_prefix) in
        [("--events", "event "), ("| cat", "event "), ("--json", "{\"id\":")]
    {
        let event_lines =
            list(options).lines().filter(|line| line.starts_with(line_prefix)).count();
        assert_eq!(event_lines, 27, "{options}");
    }

    // The web UI shows the same totals, and does not offer the text from event 1 as a command. Its
    // headline, `#sentence`, names the most frequent cause, which is the size limit. It counts
    // event 1 under "other causes".
    let mut browser = open_web_ui(settings).await;
    let headline = "27 events are parked, 1 of them for other causes";
    browser.wait_for("#sentence", &[headline]).await;
    // The problem links to the parked events.
    browser.click("#stuck a").await;
    browser.wait_for("#causes", &[&large_event_id, "touch ran"]).await;
    browser.show_tab("sinks").await;
    browser.wait_for("#sinks [data-key$='.order'] [data-label=Waiting]", &["26"]).await;
    browser.show_tab("overview").await;
    let commands = browser.evaluate(COPYABLE_COMMANDS_JS).await;
    let first = &commands[0];
    let Value::String(command) = first else { panic!("{commands}") };
    assert!(command.starts_with("kafka-configs.sh "), "{command}");
    assert_eq!(copy_without_clipboard_api(&mut browser).await, *first);
    assert!(!commands.to_string().contains("touch"), "{commands}");

    let status = run_on_terminal(settings, "pgoutbox status -c orders.yaml --verbose");
    assert_has_line_with(&status, &["27 events are parked"]);
    assert_has_line_with(&status, &["26 events", &large_event_id]);
    assert_eq!(status.matches("exceeds the size limit").count(), 1, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_does_not_attribute_an_error_to_an_event_that_only_waits() {
    let fixture = Fixture::new(Server::Newest, "blame").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    // Only one event may be parked, so the second stays in memory and holds back the confirmed
    // position.
    let settings = fixture.settings.clone().with("parking", json!({"max_events": 1}));
    let mut relay = Relay::streaming(&settings).await;
    fixture.write_large_event("order", "a", 1).await;
    wait_listed(&settings, 1).await;
    fixture.write_events("order", "a", 2..=2).await;

    let large_event_id = fixture.database.event_id(1).await;
    let small_event_id = fixture.database.event_id(2).await;
    relay
        .wait_status("the small event to wait", |it| it["blocked_by"]["event"] == *small_event_id)
        .await;
    // The line must say that the small event is only waiting, and name the large event as the
    // cause.
    let status = run_on_terminal(&settings, "pgoutbox status -c orders.yaml --verbose");
    assert_has_line_with(
        &status,
        &["held by", &small_event_id, "waiting", &format!("for event `{large_event_id}`")],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_with_backticks_stays_one_argument() {
    let fixture = Fixture::new(Server::Newest, "backticks").await;
    // This relay halts on a rejected event, and waits for an operator to skip it.
    let settings = fixture.settings.clone().halting();
    let sql = fixture.database.sql();
    sql.run("ALTER TABLE outbox ALTER id TYPE text").await;
    let _relay = Relay::streaming(&settings).await;
    // Both events have an illegal topic name. The second ID is what the first would become if its
    // backticks were lost.
    let insert = r#"INSERT INTO outbox VALUES
        ('a`echo b`', 'no topic', '1', 't', '{"n": 1}'), ('aecho b', 'no topic', '2', 't', '{"n": 2}')"#;
    sql.run(insert).await;
    wait_listed(&settings, 2).await;

    let mut browser = open_web_ui(&settings).await;
    browser.wait_for("#fix", &["pgoutbox parked skip", "Copy"]).await;
    for command in browser.evaluate(COPYABLE_COMMANDS_JS).await.as_array().unwrap() {
        assert!(command.as_str().unwrap().starts_with("pgoutbox parked "), "{command}");
    }

    // If a fix has a literal or unbalanced backtick, the web UI renders all of it as plain text
    // without a copy button.
    for fix in ["`SELECT 'a``echo b``'`", "rename a`echo b"] {
        let render_fix_js = format!(
            "import('./console/fix.js').then((module) => {{
               const block = module.fixBlock({fix:?}, 'test');
               return [block.textContent.toLowerCase(), block.querySelector('code, button')];
             }})"
        );
        assert_eq!(browser.evaluate(&render_fix_js).await, json!([fix.to_lowercase(), null]));
    }

    // With its reason filled in, the suggested command skips only the intended event.
    let shown = run_on_terminal(&settings, "pgoutbox parked show -c orders.yaml 'a`echo b`'");
    let skip = shown.lines().find(|line| line.starts_with("  pgoutbox parked skip")).unwrap();
    run_on_terminal(&settings, &skip.replace("WHY", "a test"));
    assert_eq!(fixture.database.parked_numbers("skipped").await, [1]);
}

async fn wait_listed(settings: &Settings, count: usize) {
    wait_until("parked events", async || (list_parked(settings, &[]).len() == count).then_some(()))
        .await;
}

async fn open_web_ui(settings: &Settings) -> Browser {
    let mut browser = Browser::start().await;
    browser.open(&settings.web_ui_link()).await;
    browser
}

/// Clicks the first copy button without the Clipboard API, which browsers withhold from remote
/// pages on plain HTTP. Returns the copied text, which it reads by pasting into the filter field.
async fn copy_without_clipboard_api(browser: &mut Browser) -> Value {
    let click = "delete Navigator.prototype.clipboard; document.querySelector('#problem [data-key^=copy]').click()";
    browser.call("Runtime.evaluate", json!({"expression": click, "userGesture": true})).await;
    browser.wait_for("#notice", &["Copied"]).await;
    browser.show_tab("events").await;
    browser.evaluate("document.querySelector('#filter').focus()").await;
    browser.call("Input.dispatchKeyEvent", json!({"type": "keyDown", "commands": ["paste"]})).await;
    browser.evaluate("document.querySelector('#filter').value").await
}

/// Runs a shell command line on a pseudo-terminal, using `script(1)`, and returns its output. The
/// working directory has the configuration as `orders.yaml`.
fn run_on_terminal(settings: &Settings, line: &str) -> String {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("orders.yaml"), settings.text()).unwrap();

    // A shell function makes `pgoutbox` run the binary under test.
    let line = format!("pgoutbox() {{ \"$PROGRAM\" \"$@\"; }}; {line}");
    let mut script = Command::new("script");
    script.args(["-qec", &line, "/dev/null"]).current_dir(&dir).stdin(Stdio::null());
    script.env("PROGRAM", &settings.program).env("SHELL", "/bin/sh").env("NO_COLOR", "1");
    let output = tokio::task::block_in_place(|| script.output().unwrap());
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap().replace('\r', "")
}

#[track_caller]
fn assert_has_line_with(text: &str, words: &[&str]) {
    let has_all = |line: &str| words.iter().all(|word| line.contains(word));
    assert!(text.lines().any(has_all), "no line with {words:?} in:\n{text}");
}
