//! Tests the output and exit code of `pgoutbox status`, with and without `--watch`, against real
//! relays in various states.
//!
//! In the command's output, the line `held by` names the event that holds back the confirmed
//! position.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::{Value, json};

use crate::common::binary;
use crate::support::{Database, Process, Relay, Server, Settings, wait_until};

in_fast_suite!(a_relay_that_streams_is_shown_and_ready);
on_postgres!(
    a_halted_relay_is_shown_with_the_event_and_the_fix,
    a_parked_event_is_shown_and_the_relay_stays_ready,
    the_fix_for_a_replaced_table_grants_all_that_the_relay_needs,
    failures_to_mark_and_delete_rows_are_problems_until_their_fixes_are_applied,
    a_polling_relay_is_shown_as_caught_up_until_an_event_is_parked,
    a_terminal_gets_the_short_view_with_each_problem_once,
    watch_continues_through_a_relay_restart_and_exits_cleanly,
    watch_keeps_the_state_visible_on_a_small_terminal
);

/// Creates and initializes an outbox. Returns it with the settings of a relay that delivers to
/// standard output.
async fn set_up_outbox(server: Server) -> (Database, Settings) {
    let database = Database::create(server, "status").await;
    database.create_outbox().await;
    // The relay's monitor needs this role to see the details of other SQL sessions.
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    let settings = Settings::stdout(&database).with("monitor", json!({"interval": "100ms"}));
    Relay::init(&settings, &database.admin_url());
    (database, settings)
}

/// Runs `pgoutbox status`, and returns its exit code, standard output and standard error.
fn run_status(settings: &Settings, arguments: &[&str]) -> (Option<i32>, String, String) {
    let Output { status, stdout, stderr } = Relay::command(settings, "status", arguments);
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (status.code(), text(stdout), text(stderr))
}

/// Returns the rest of the line of `stdout` that starts with `label`. The command pads its labels
/// to 12 columns.
#[track_caller]
fn labeled_value<'a>(stdout: &'a str, label: &str) -> &'a str {
    let found = stdout.lines().find_map(|line| line.strip_prefix(&format!("{label:12}")));
    found.unwrap_or_else(|| panic!("no `{label}` in:\n{stdout}"))
}

async fn a_relay_that_streams_is_shown_and_ready(server: Server) {
    let (database, settings) = set_up_outbox(server).await;
    let mut relay = Relay::streaming(&settings).await;
    database.insert("order", "a", 1).await;
    relay.wait_printed(1).await;
    database.wait_confirmed(database.wal_end().await).await;
    wait_until("the status to show the walsender and the delivery", async || {
        let status = relay.status().await?;
        let has_walsender = status.pointer("/monitor/walsender/pid")?.is_u64();
        (has_walsender && status["sinks"][0]["delivered"] == 1).then_some(())
    })
    .await;

    let (code, stdout, stderr) = run_status(&settings, &[]);
    assert_eq!((code, stderr.as_str()), (Some(0), ""), "{stdout}");
    assert_eq!(labeled_value(&stdout, "state"), "streaming");
    assert!(labeled_value(&stdout, "relay").starts_with("orders, version "), "{stdout}");
    // The command measures the rates while it runs, and the only event was delivered before that.
    assert_eq!(labeled_value(&stdout, "events"), "received 0.0/s, delivered 0.0/s");
    assert_eq!(labeled_value(&stdout, "held by"), "nothing");
    assert_eq!(labeled_value(&stdout, "sinks"), "out: connected, delivered 1");
    assert_eq!(labeled_value(&stdout, "last error"), "none");
    let slot_prefix = format!("{}: active (pid ", database.name());
    assert!(labeled_value(&stdout, "slot").starts_with(&slot_prefix), "{stdout}");
    assert!(labeled_value(&stdout, "walsender").contains("async"), "{stdout}");
    assert!(!stdout.contains('\x1b'), "piped output has escape sequences: {stdout:?}");

    // `--json` prints the status document, and `--url` overrides the configured address.
    let url = format!("http://127.0.0.1:{}", settings.http_port());
    let (code, document, _) =
        run_status(&settings.with("http.listen", "off"), &["--json", "--url", &url]);
    assert_eq!(code, Some(0));
    let document: Value = serde_json::from_str(&document).unwrap();
    assert_eq!((&document["state"], &document["name"]), (&json!("streaming"), &json!("orders")));
    assert_eq!(document["events_received"], 1);
}

/// Creates and initializes an outbox whose rows the relay marks, and deletes after `keep`.
async fn set_up_maintained_outbox(server: Server, keep: &str) -> (Database, Settings) {
    let database = Database::create(server, "status").await;
    database.create_outbox().await;
    database.sql().run("ALTER TABLE outbox ADD processed_at timestamptz").await;
    let table =
        json!({"table": "public.outbox", "mark": "processed_at", "retention": {"keep": keep}});
    let settings = Settings::stdout(&database).with("source.postgres.tables", json!([table]));
    Relay::init(&settings, &database.admin_url());
    (database, settings)
}

/// Returns the SQL between the first backticks of the fix for the problem of this `kind`.
fn sql_fix<'a>(status: &'a Value, kind: &str) -> Option<&'a str> {
    let problem = status["problems"].as_array()?.iter().find(|it| it["kind"] == kind)?;
    problem["fix"].as_str()?.split('`').nth(1)
}

async fn the_fix_for_a_replaced_table_grants_all_that_the_relay_needs(server: Server) {
    let (database, settings) = set_up_maintained_outbox(server, "7d").await;
    let mut relay = Relay::streaming(&settings).await;
    let replace = "ALTER TABLE outbox RENAME TO outbox_old;
                   CREATE TABLE outbox (LIKE outbox_old INCLUDING ALL)";
    database.sql().run(replace).await;
    database.insert("order", "a", 1).await;

    let has_alert_and_fix = |status: &Value| {
        status["alerts"].to_string().contains("PgoutboxPublicationGap")
            && sql_fix(status, "halted").is_some()
            && sql_fix(status, "gap") == sql_fix(status, "halted")
    };
    let status = relay.wait_status("the alert", has_alert_and_fix).await;
    assert_eq!(status["alerts"].as_array().unwrap().len(), 1, "{status}");
    database.sql().run(sql_fix(&status, "halted").unwrap()).await;

    let may_delete =
        format!("SELECT has_table_privilege('{}', 'outbox', 'DELETE')", database.name());
    assert_eq!(database.sql().value(&may_delete).await.as_deref(), Some("t"));
    relay.wait_printed(1).await;
    wait_until("the mark", async || database.sql().value("SELECT processed_at FROM outbox").await)
        .await;
}

async fn failures_to_mark_and_delete_rows_are_problems_until_their_fixes_are_applied(
    server: Server,
) {
    let (database, settings) = set_up_maintained_outbox(server, "1m").await;
    let mut relay = Relay::streaming(&settings).await;
    database.sql().run(&format!("REVOKE UPDATE, DELETE ON outbox FROM {}", database.name())).await;
    database.insert("order", "a", 1).await;

    for kind in ["marking", "retention"] {
        let status = relay.wait_status(kind, |status| sql_fix(status, kind).is_some()).await;
        database.sql().run(sql_fix(&status, kind).unwrap()).await;
    }
    // A new row wakes the task that marks rows.
    database.insert("order", "a", 2).await;
    for kind in ["marking", "retention"] {
        relay.wait_status("the end of the problem", |status| sql_fix(status, kind).is_none()).await;
    }
}

async fn a_halted_relay_is_shown_with_the_event_and_the_fix(server: Server) {
    let (database, settings) = set_up_outbox(server).await;
    let routes = json!([{"sink": "out", "match": {"aggregate_type": "order"}}]);
    // The invoice matches no route, and so halts the relay.
    let settings = settings.with("routes", routes).halting();
    let mut relay = Relay::streaming(&settings).await;
    database.insert("invoice", "a", 1).await;
    let id = database.event_id(1).await;
    relay.wait_state("halted").await;
    wait_until("the relay's alert", async || {
        let status = relay.status().await?;
        status["alerts"].as_array()?.iter().find(|it| it["name"] == "PgoutboxHalted").cloned()
    })
    .await;

    let (code, stdout, stderr) = run_status(&settings, &[]);
    assert_eq!((code, stderr.as_str()), (Some(1), ""), "{stdout}");
    assert!(labeled_value(&stdout, "alerts").starts_with("critical PgoutboxHalted"), "{stdout}");
    assert_eq!(labeled_value(&stdout, "state"), "halted");
    assert!(labeled_value(&stdout, "critical").contains(&id), "{stdout}");
    let fix_command = "pgoutbox parked skip";
    assert!(stdout.lines().any(|it| it.contains("fix: ") && it.contains(fix_command)), "{stdout}");
    assert!(labeled_value(&stdout, "unsettled").starts_with("1 event ("), "{stdout}");
    assert!(labeled_value(&stdout, "held by").starts_with(&format!("event `{id}`")), "{stdout}");
    // The last error is omitted, because it would repeat the reason for the halt.
    assert!(!stdout.contains("last error"), "the last error is shown: {stdout}");
}

async fn a_parked_event_is_shown_and_the_relay_stays_ready(server: Server) {
    let (database, settings) = set_up_outbox(server).await;
    let routes = json!([{"sink": "out", "match": {"aggregate_type": "order"}}]);
    let settings = settings.with("routes", routes);
    let mut relay = Relay::streaming(&settings).await;
    database.insert("invoice", "a", 1).await;
    database.wait_parked([1]).await;
    relay.wait_status("a parked event", |it| it["parked"]["events"] == 1).await;

    let (code, stdout, stderr) = run_status(&settings, &[]);
    assert_eq!((code, stderr.as_str()), (Some(0), ""), "{stdout}");
    assert_eq!(labeled_value(&stdout, "state"), "streaming");
    assert!(
        labeled_value(&stdout, "waiting").starts_with("1 event has been parked since "),
        "{stdout}"
    );
    assert_eq!(labeled_value(&stdout, "held by"), "nothing");
}

async fn a_terminal_gets_the_short_view_with_each_problem_once(server: Server) {
    let (database, settings) = set_up_outbox(server).await;
    let settings = settings.with("routes", json!([{"match": {"aggregate_type": "order"}}]));
    let mut relay = Relay::streaming(&settings).await;

    // The shared server can add warnings, for example about its unlimited WAL, so the lines are not
    // counted.
    let short = run_status_on_terminal(&settings, "");
    assert_eq!(labeled_value(&short, "state"), "streaming");
    assert!(labeled_value(&short, "waiting").starts_with("none"), "{short}");
    let verbose = run_status_on_terminal(&settings, "--verbose");
    for label in ["\nunsettled ", "\nheld by ", "\nlast error "] {
        assert!(!short.contains(label) && verbose.contains(label), "{short}\n{verbose}");
    }

    // The invoice matches no route.
    database.insert("invoice", "a", 1).await;
    relay.wait_status("a parked event", |it| it["parked"]["obstacles"][0]["parked"] == 1).await;
    let status = relay.status().await.unwrap();
    let incident = run_status_on_terminal(&settings, "");
    for field in ["reason", "fix"] {
        let text = status["parked"]["obstacles"][0][field].as_str().unwrap();
        assert_eq!(incident.matches(text).count(), 1, "{text}\n{incident}");
    }
    assert!(incident.contains(&database.event_id(1).await), "{incident}");
    assert!(labeled_value(&incident, "web UI").contains("/#token="), "{incident}");

    let mut command = status_on_terminal(&settings, "--watch");
    let mut watch = Watch::spawn(command.stderr(Stdio::null()));
    // Only the short view has this label. It follows the escape sequence that erases the line.
    watch.wait_for_line("\x1b[Kwaiting ").await;
    watch.process.signal("TERM");
    watch.process.wait().await;
}

/// Returns a command that runs `pgoutbox status` with `options` on a pseudo-terminal, which
/// `script` provides.
fn status_on_terminal(settings: &Settings, options: &str) -> Command {
    let file = std::env::temp_dir().join(format!("status-{}.yaml", settings.http_port()));
    std::fs::write(&file, settings.text()).unwrap();
    let file = file.display();
    let program = binary::program();
    let shell =
        format!("stty columns 120 rows 60 && exec '{program}' status -c '{file}' {options}");
    let mut script = Command::new("script");
    script.args(["--quiet", "--flush", "--return", "--command", &shell, "/dev/null"]);
    script.env("NO_COLOR", "1").stdin(Stdio::null());
    script
}

fn run_status_on_terminal(settings: &Settings, options: &str) -> String {
    let output = status_on_terminal(settings, options).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().replace('\r', "")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_relay_is_reported_with_one_error_and_a_fix() {
    let (_database, settings) = set_up_outbox(Server::Newest).await;
    let url = format!("http://127.0.0.1:{}", settings.http_port());
    for arguments in [&[][..], &["--json"]] {
        let (code, stdout, stderr) = run_status(&settings, arguments);
        assert_eq!(code, Some(1));
        // The command prints a line about the slot, an error and a fix. The slot's line normally
        // goes to standard output, but with `--json` all three go to standard error.
        let is_json = arguments == ["--json"];
        let text = if is_json {
            let document: Value = serde_json::from_str(&stdout).unwrap();
            assert_eq!(document["state"], "unreachable");
            assert_eq!(document["problems"][0]["severity"], "critical");
            assert!(stderr.contains(document["reason"].as_str().unwrap()), "{document}");
            stderr
        } else {
            assert!(!stdout.is_empty(), "{stderr}");
            stdout + &stderr
        };
        let [slot, error, fix] = Vec::from_iter(text.lines())[..] else { panic!("{text}") };
        assert!(slot.contains("of WAL retained"), "{slot}");
        assert!(
            error.starts_with(&format!("error: the relay at `{url}` is not running")),
            "{error}"
        );
        assert!(fix.starts_with("  fix: ") && fix.contains("`pgoutbox run -c "), "{fix}");
    }

    // A disabled HTTP endpoint is a configuration error, which has exit code 2.
    let (code, _, stderr) = run_status(&settings.with("http.listen", "off"), &[]);
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("`http.listen` is `off`"), "{stderr}");
}

async fn watch_continues_through_a_relay_restart_and_exits_cleanly(server: Server) {
    let (_database, settings) = set_up_outbox(server).await;
    let mut relay = Relay::streaming(&settings).await;
    let mut watch = Watch::start(&settings);
    watch.wait_for_line("state       streaming").await;

    assert!(relay.terminate().await.success());
    let url = format!("http://127.0.0.1:{}", settings.http_port());
    watch.wait_for_line(&format!("error: the relay at `{url}` is not running")).await;
    let mut relay = Relay::streaming(&settings).await;
    watch.wait_for_line("state       streaming").await;

    watch.process.signal("INT");
    let exit_status = watch.process.wait().await;
    assert_eq!(exit_status.code(), Some(0));
    assert!(!watch.lines.lock().unwrap().concat().contains('\x1b'), "piped output has escapes");
    assert!(relay.terminate().await.success());
}

/// On a terminal of 30 columns and 5 rows, a frame has only the first lines, truncated to that
/// width, and a last line that says how many were omitted.
async fn watch_keeps_the_state_visible_on_a_small_terminal(server: Server) {
    let (_database, settings) = set_up_outbox(server).await;
    let mut relay = Relay::streaming(&settings).await;
    let url = format!("http://127.0.0.1:{}", settings.http_port());
    let program = binary::program();
    let shell =
        format!("stty columns 30 rows 5 && exec '{program}' status --watch --verbose --url {url}");
    let mut terminal = Command::new("script");
    terminal.args(["--quiet", "--flush", "--command", &shell, "/dev/null"]).env("NO_COLOR", "1");
    // `script` provides the terminal. It would report on standard error that it was terminated.
    terminal.stderr(Stdio::null());
    let mut watch = Watch::spawn(&mut terminal);

    // The text of each line follows the escape sequence that erases the line, and a frame's last
    // line starts with `…`. Wait for two such lines, so that a whole frame is collected between
    // them.
    watch.wait_for_line("\x1b[K… ").await;
    watch.wait_for_line("\x1b[K… ").await;
    let lines = watch.lines.lock().unwrap().clone();
    let frame_end = lines.iter().rposition(|line| line.starts_with("\x1b[K… ")).unwrap();
    // Keep only the visible text of each line, which follows its last erase sequence.
    let texts: Vec<_> = lines[..=frame_end]
        .iter()
        .map(|line| line.trim_end().rsplit_once("\x1b[K").unwrap().1)
        .collect();
    let [.., relay_line, state, events, more] = texts[..] else { panic!("{lines:?}") };
    assert!(relay_line.starts_with("relay       orders, version"), "{lines:?}");
    assert_eq!((relay_line.chars().count(), relay_line.chars().last()), (30, Some('…')));
    assert_eq!(state, "state       streaming");
    assert!(events.starts_with("events      received "), "{lines:?}");
    assert!(more.contains(" more lines; `pgoutbox") && more.ends_with('…'), "{lines:?}");
    watch.process.signal("TERM");
    watch.process.wait().await;
    assert!(relay.terminate().await.success());
}

/// A running `pgoutbox status --watch`, whose output a background thread collects.
struct Watch {
    process: Process,
    /// The lines printed since the latest call of `wait_for_line` began.
    lines: Arc<Mutex<Vec<String>>>,
}

impl Watch {
    /// Starts the command with a pipe as its standard output.
    fn start(settings: &Settings) -> Self {
        let url = format!("http://127.0.0.1:{}", settings.http_port());
        let mut command = Command::new(binary::program());
        Self::spawn(command.args(["status", "--watch", "--url", &url]))
    }

    fn spawn(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let lines = Arc::new(Mutex::new(Vec::new()));
        let collected = Arc::clone(&lines);
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                collected.lock().unwrap().push(line);
            }
        });
        Self { process: Process::new(child), lines }
    }

    /// Discards the lines collected so far, and waits for a new one that starts with `prefix`.
    async fn wait_for_line(&mut self, prefix: &str) {
        self.lines.lock().unwrap().clear();
        wait_until(&format!("a line `{prefix}`"), async || {
            self.lines.lock().unwrap().iter().any(|line| line.starts_with(prefix)).then_some(())
        })
        .await;
    }
}

async fn a_polling_relay_is_shown_as_caught_up_until_an_event_is_parked(server: Server) {
    let database = Database::create(server, "status").await;
    database.create_outbox().await;
    // The table has no `xid` column, so it needs a status column to be polled.
    database.sql().run("ALTER TABLE outbox ADD seq bigserial, ADD processed_at timestamptz").await;
    let settings = Settings::stdout(&database)
        .with("source.postgres.mode", "table")
        .with("monitor.interval", "100ms")
        .with("routes", json!([{"match": {"aggregate_type": "order"}}]));
    Relay::init(&settings, &database.admin_url());
    let status_output =
        || String::from_utf8(Relay::command(&settings, "status", &[]).stdout).unwrap();
    database.insert("order", "a", 1).await;
    let mut relay = Relay::start(&settings);
    relay.wait_printed(1).await;
    wait_until("the relay to be shown as caught up", async || {
        status_output().contains("; caught up ").then_some(())
    })
    .await;

    database.insert("unmatched", "b", 2).await;
    relay.wait_status("a parked event", |status| status["parked"]["events"] == 1).await;
    let stdout = status_output();
    assert!(stdout.contains("parked") && !stdout.contains("caught up"), "{stdout}");
}
