//! Tests the start of a relay: invalid configurations, the defaults, `run --init`, and each
//! combination of an existing or missing slot and state row.
//!
//! The *state row* in `pgoutbox.relay` records that the slot was created, at which LSN and on which
//! server. It lets the relay distinguish a lost slot from a first start.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::binary;
use crate::common::repo_path;
use crate::support::Lsn;
use crate::support::{
    Database, PrivatePostgres, Refusal, Relay, Server, Settings, Topics, code_spans, kafka_brokers,
    wait_until,
};

in_fast_suite!(run_with_init_creates_everything_only_on_the_first_start);
on_postgres!(
    a_url_alone_prints_events_from_now_on,
    a_relay_with_a_durable_position_needs_sinks,
    a_relay_with_its_slot_and_state_row_starts,
    a_slot_without_a_state_row_is_adopted,
    a_state_row_without_its_slot_is_refused_and_no_slot_is_created,
    a_relay_without_slot_or_state_row_exits_and_suggests_init,
    a_state_row_from_another_server_is_refused,
    a_timeline_change_is_accepted_and_recorded_if_the_slot_exists,
    run_with_init_waits_for_its_server
);

/// Each file in `tests/wrong` must produce exit code 2 and a single error that starts with its
/// location.
#[test]
fn an_invalid_configuration_is_reported_with_its_location() {
    let files = fs::read_dir(repo_path("tests/wrong")).unwrap().map(|entry| entry.unwrap().path());
    let files: Vec<String> = files.map(|path| path.to_str().unwrap().to_owned()).collect();
    let commands = [&["run"][..], &["check"], &["init"], &["config", "show"], &["tail"]];
    // The commands take turns, so that each file needs only one run.
    for (file, command) in files.iter().zip(commands.into_iter().cycle()) {
        let (code, errors) = run_with_config_file(command, file);
        assert_eq!(code, Some(2), "{errors}");
        assert!(errors.starts_with(&format!("error: {file}:")), "{errors}");
        assert_eq!(errors.matches("error: ").count(), 1, "{errors}");
    }

    let (code, errors) = run_with_config_file(&["run"], "missing.yaml");
    assert_eq!(code, Some(2), "{errors}");
    assert!(errors.contains("missing.yaml"), "{errors}");
}

/// Ignoring an unknown log level would silence the relay without anyone noticing.
#[test]
fn an_invalid_log_filter_is_reported() {
    for (filter, invalid_part) in
        [("loud", "`loud`"), ("info,pgoutbox::relay=trce", "`pgoutbox::relay=trce`")]
    {
        let output = Command::new(binary::program())
            .args(["run", "-c", "nowhere.yaml"])
            .env("PGOUTBOX_LOG", filter)
            .output()
            .unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{errors}");
        assert_eq!(errors.matches("error: ").count(), 1, "{errors}");
        assert!(errors.contains("`PGOUTBOX_LOG`") && errors.contains(invalid_part), "{errors}");
    }
}

/// Writing to a closed pipe, as with `2>&1 | true`, must cause neither a panic nor a misleading
/// exit code.
#[test]
fn a_closed_output_pipe_causes_no_panic() {
    let directory = TempDir::new().unwrap();
    // This configuration is valid, but nothing listens on port 1, so `check` fails.
    let file = directory.path().join("away.yaml");
    fs::write(&file, "source: {postgres: {url: \"postgres://me@127.0.0.1:1/shop\"}}\n").unwrap();
    let file = file.to_str().unwrap();

    // Only the write end of the pipe is kept.
    let closed_pipe = || Stdio::from(std::io::pipe().unwrap().1);
    let exit_code = |arguments: &[&str], out: Stdio| {
        let mut command = Command::new(binary::program());
        command.args(arguments).env("PGOUTBOX_LOG", "trace").stdin(Stdio::null());
        command.stdout(out).stderr(closed_pipe()).status().unwrap().code()
    };

    // 141 is 128 + SIGPIPE, which shells report for a broken pipe.
    for command in [&["check"][..], &["alerts", "list"], &["init", "--print"]] {
        let arguments = [command, &["-c", file]].concat();
        assert_eq!(exit_code(&arguments, closed_pipe()), Some(141), "{command:?}");
    }

    // If only standard error is closed, the exit code still gives the cause: 1 for a failed check,
    // 2 for the configuration.
    assert_eq!(exit_code(&["check", "-c", file], Stdio::null()), Some(1));
    assert_eq!(exit_code(&["check", "-c", "nowhere.yaml"], Stdio::null()), Some(2));
}

/// Runs `command` with the configuration `file`, and returns its exit code and standard error.
fn run_with_config_file(command: &[&str], file: &str) -> (Option<i32>, String) {
    let output = Command::new(binary::program())
        .args(command)
        .args(["-c", file])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// With only a URL, the relay uses the default table and publication and a temporary slot, and
/// prints one line per event.
async fn a_url_alone_prints_events_from_now_on(server: Server) {
    let database = Database::create(server, "bare").await;
    let settings = Settings::bare(&database);
    // The default table does not exist before `init`.
    let refusal = Refusal::from_run(&settings, /* arguments */ &[])
        .await
        .assert_error(/* exit code */ 1, &["`public.outbox`", "does not exist"]);
    assert!(refusal.fix.contains("`pgoutbox init"), "{refusal:?}");
    let output =
        Relay::command(&settings, "init", &["--url", &database.admin_url(), "--create-table"]);
    assert!(output.status.success(), "{output:?}");
    insert(&database, "before").await;

    let mut relay = Relay::streaming(&settings).await;
    relay.wait_for_log(&["temporary"]).await;
    let slots = "SELECT count(*) FROM pg_replication_slots
                 WHERE temporary AND database = current_database()";
    assert_eq!(database.sql().value(slots).await.as_deref(), Some("1"));

    let id = insert(&database, "after").await;
    let [event] = &relay.wait_printed(1).await[..] else { panic!("{}", relay.log()) };
    let mut names: Vec<&str> = event.as_object().unwrap().keys().map(String::as_str).collect();
    names.sort_unstable();
    let expected = [
        "aggregate_id",
        "aggregate_type",
        "commit_time",
        "event_type",
        "headers",
        "id",
        "key",
        "lsn",
        "payload",
        "topic",
    ];
    assert_eq!(names, expected);
    for (name, value) in [
        ("id", json!(id)),
        ("aggregate_type", json!("order")),
        ("aggregate_id", json!("a")),
        ("event_type", json!("after")),
        ("topic", json!("outbox.event.order")),
        ("key", json!("a")),
        ("headers", json!({"id": id, "eventType": "after"})),
        ("payload", json!("{\"n\": 1}")),
    ] {
        assert_eq!(event[name], value, "{name}");
    }
    let lsn: crate::support::Lsn = event["lsn"].as_str().unwrap().parse().unwrap();
    assert!(lsn <= database.wal_end().await);

    assert!(relay.terminate().await.success());
    wait_until("the temporary slot to go", async || {
        (database.sql().value(slots).await.as_deref() == Some("0")).then_some(())
    })
    .await;
}

/// Inserts an event into the table that `init --create-table` creates, and returns its ID.
async fn insert(database: &Database, event_type: &str) -> String {
    let sql = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         VALUES ('order', 'a', '{event_type}', '{{\"n\": 1}}') RETURNING id"
    );
    database.sql().value(&sql).await.unwrap()
}

async fn a_relay_with_its_slot_and_state_row_starts(server: Server) {
    let fixture = Fixture::new(server).await;
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    let before = fixture.state_row().await;
    fixture.start_and_deliver_event().await;
    assert_eq!(fixture.state_row().await["created_lsn"], before["created_lsn"]);
}

/// Parses an LSN from a JSON string. The tests cannot compare LSNs as text, because newer servers
/// pad them with zeros.
fn parse_lsn(value: &Value) -> Lsn {
    value.as_str().unwrap().parse().unwrap()
}

/// The relay *adopts* a slot that it has no record of: it creates a state row that starts at the
/// slot's current position.
async fn a_slot_without_a_state_row_is_adopted(server: Server) {
    let fixture = Fixture::new(server).await;
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    fixture.database.sql().run("DELETE FROM pgoutbox.relay").await;
    let position = fixture.database.confirmed().await.unwrap();
    let mut relay = fixture.start_and_deliver_event().await;
    relay.wait_for_log(&["adopting", fixture.database.name()]).await;
    let state_row = fixture.state_row().await;
    assert_eq!(parse_lsn(&state_row["created_lsn"]), position);
    // The creation time of an adopted slot is unknown.
    assert_eq!(state_row["created_at"], Value::Null);
}

async fn a_state_row_without_its_slot_is_refused_and_no_slot_is_created(server: Server) {
    let fixture = Fixture::new(server).await;
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    let state_row = fixture.state_row().await;
    let name = fixture.database.name();
    fixture.database.sql().value(&format!("SELECT pg_drop_replication_slot('{name}')")).await;

    let position = &parse_lsn(&state_row["created_lsn"]).to_string();
    for arguments in [&[][..], &["--init"]] {
        let refusal = Refusal::from_run(&fixture.settings, arguments).await;
        let refusal =
            refusal.assert_error(/* exit code */ 1, &[name, "no longer exists", position]);
        assert!(refusal.fix.contains("`pgoutbox recover -c "), "{refusal:?}");
    }
    assert_eq!(fixture.database.confirmed().await, None);
    assert_eq!(fixture.state_row().await["created_lsn"], state_row["created_lsn"]);
}

async fn a_relay_without_slot_or_state_row_exits_and_suggests_init(server: Server) {
    let fixture = Fixture::new(server).await;
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    let name = fixture.database.name();
    fixture.database.sql().value(&format!("SELECT pg_drop_replication_slot('{name}')")).await;
    fixture.database.sql().run("DELETE FROM pgoutbox.relay").await;
    let refusal = Refusal::from_run(&fixture.settings, &[])
        .await
        .assert_error(/* exit code */ 1, &[name, "does not exist"]);
    for part in ["`pgoutbox init -c ", "`pgoutbox run -c ", " --init`"] {
        assert!(refusal.fix.contains(part), "{refusal:?}");
    }
    assert_eq!(fixture.database.confirmed().await, None);

    // The suggested `--init` works, because only the slot is missing and the relay's role may
    // create one.
    let mut relay = Relay::start_with(&fixture.settings, &["--init"], &[]);
    relay.wait_state("streaming").await;
    assert!(fixture.database.confirmed().await.is_some());
    assert_ne!(fixture.state_row().await["created_at"], Value::Null);
}

async fn a_state_row_from_another_server_is_refused(server: Server) {
    let fixture = Fixture::new(server).await;
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    let before = fixture.database.confirmed().await;
    // Imitate a dump that was restored on another server. `home` records the OID of the table
    // `pgoutbox.relay`, which a restore changes. If only the system identifier differed, the
    // relay would assume a `pg_upgrade`, which preserves that OID.
    fixture
        .database
        .sql()
        .run("UPDATE pgoutbox.relay SET system_identifier = '42', home = 1")
        .await;
    for arguments in [&[][..], &["--init"]] {
        let refusal = Refusal::from_run(&fixture.settings, arguments).await;
        refusal.assert_error(/* exit code */ 1, &[fixture.database.name(), "system 42"]);
    }
    assert_eq!(fixture.database.confirmed().await, before);
}

async fn a_timeline_change_is_accepted_and_recorded_if_the_slot_exists(server: Server) {
    let fixture = Fixture::new(server).await;
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    let before = fixture.state_row().await;

    // Make the stored timeline differ from the server's, as it does after a promotion.
    fixture
        .database
        .sql()
        .run("UPDATE pgoutbox.relay SET timeline = timeline + 1 WHERE slot = current_database()")
        .await;
    let mut relay = fixture.start_and_deliver_event().await;
    relay.wait_for_log(&["promoted"]).await;

    // The relay has stored the server's timeline again.
    let after = fixture.state_row().await;
    for column in ["timeline", "created_lsn", "created_at"] {
        assert_eq!(after[column], before[column], "{column}");
    }
}

/// A container runs `run --init` at every start. Here it connects as an administrator, who may
/// create everything.
async fn run_with_init_creates_everything_only_on_the_first_start(server: Server) {
    let database = Database::create(server, "runinit").await;
    let settings = Settings::stdout(&database).with("source.postgres.url", database.admin_url());
    let arguments = ["--init", "--create-table"];
    let mut relay = Relay::start_with(&settings, &arguments, &[]);
    relay.wait_state("streaming").await;
    insert(&database, "first").await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());
    insert(&database, "second").await;

    let mut relay = Relay::start_with(&settings, &arguments, &[]);
    let [event] = &relay.wait_printed(1).await[..] else { panic!("{}", relay.log()) };
    assert_eq!(event["event_type"], "second");
    let log = relay.log();
    for object in ["table public.outbox", "publication", "table pgoutbox.relay", "slot"] {
        assert!(log.contains(&format!("exists   {object}")), "{object} in {log}");
    }
    assert!(!log.contains("\ncreated "), "{log}");
}

/// A container may come up before its server does.
async fn run_with_init_waits_for_its_server(server: Server) {
    let mut postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let mut database = Database::create_on(&postgres.cluster(), "runinit").await;
    let settings = Settings::stdout(&database).with("source.postgres.url", database.admin_url());
    assert!(postgres.stop("fast").has_stopped);
    let mut relay = Relay::start_with(&settings, &["--init", "--create-table"], &[]);
    relay.wait_for_log(&["WARN", "cannot start yet"]).await;
    assert_eq!(relay.state().await.as_deref(), Some("starting"));
    postgres.start_again().await;
    database.reconnect().await;
    relay.wait_state("streaming").await;

    // The relay can also be stopped while it waits.
    assert!(relay.terminate().await.success());
    assert!(postgres.stop("fast").has_stopped);
    let mut relay = Relay::start_with(&settings, &["--init"], &[]);
    relay.wait_for_log(&["WARN", "cannot start yet"]).await;
    assert!(relay.terminate().await.success());
}

/// Without a permanent slot, a broker would miss the events that are written while the relay is
/// stopped. Exit code 2 means an invalid configuration.
#[tokio::test(flavor = "multi_thread")]
async fn a_broker_without_a_slot_is_a_wrong_configuration() {
    let database = Database::create(Server::Newest, "noslot").await;
    let settings = Settings::new(&database, &Topics::new(&kafka_brokers(), "noslot"))
        .with("source.postgres.slot", Value::Null);
    Refusal::from_run(&settings, &[])
        .await
        .assert_error(/* exit code */ 2, &["source.postgres.slot"]);
}

struct Fixture {
    settings: Settings,
    database: Database,
}

impl Fixture {
    /// Creates an outbox table and the settings for a stdout sink, but does not run `init`.
    async fn new(server: Server) -> Self {
        let database = Database::create(server, "start").await;
        database.create_outbox().await;
        Self { settings: Settings::stdout(&database), database }
    }

    /// Starts a relay, and returns it once it has printed a new event.
    async fn start_and_deliver_event(&self) -> Relay {
        let mut relay = Relay::streaming(&self.settings).await;
        self.database.insert("order", "a", /* event number */ 1).await;
        relay.wait_printed(1).await;
        relay
    }

    /// Returns the state row as a JSON object. The slot has the same name as the database.
    async fn state_row(&self) -> Value {
        let query = "SELECT to_jsonb(relay) FROM pgoutbox.relay WHERE slot = current_database()";
        serde_json::from_str(&self.database.sql().value(query).await.unwrap()).unwrap()
    }
}

/// A file that has lost its `sinks` must not consume the slot by printing the events. Commands that
/// deliver nothing still accept it.
async fn a_relay_with_a_durable_position_needs_sinks(server: Server) {
    const ERROR: &str = "`sinks` is missing";

    let database = Database::create(server, "no_sinks").await;
    database.create_outbox().await;
    let admin_url = database.admin_url();
    let without_sinks = Settings::bare(&database)
        .with("source.postgres.slot", database.name())
        .with("source.postgres.publication", database.name());
    let assert_refused = |command: &str, arguments: &[&str]| {
        let output = Relay::command(&without_sinks, command, arguments);
        let text = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it)).concat();
        assert!(!output.status.success() && text.contains(ERROR), "{command}: {text}");
    };

    assert_refused("init", &["--url", &admin_url]);
    assert_eq!(database.confirmed().await, None, "`init` has created a slot");

    Relay::init(&Settings::stdout(&database), &admin_url);
    database.insert("order", "a", 1).await;
    for command in ["check", "config validate", "config show"] {
        assert_refused(command, &[]);
    }
    let refusal = Refusal::from_run(&without_sinks, /* arguments */ &[])
        .await
        .assert_error(/* exit code */ 2, &[ERROR]);

    // The fix ends with the setting that prints the events deliberately.
    let setting: Value = serde_saphyr::from_str(&code_spans(&refusal.fix).pop().unwrap()).unwrap();
    let mut relay =
        Relay::streaming(&without_sinks.clone().with("sinks", setting["sinks"].clone())).await;
    relay.wait_printed(1).await;

    relay.reload(&without_sinks);
    relay.wait_for_log(&["not reloaded", ERROR]).await;

    assert!(relay.terminate().await.success());
    Relay::run_command_line(&without_sinks, &format!("pgoutbox drop --force --url {admin_url}"));
    assert_eq!(database.confirmed().await, None);
}
