//! Tests that `status` and the web UI report faults that raise no error of their own, and that they
//! stay quiet during ordinary operations.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::postgres::polling::PolledOutbox;
use crate::support::{
    Browser, Database, PrivatePostgres, Relay, Server, Settings, Topics, Webhook, kafka_brokers,
    run_to_end, wait_until,
};

/// A topic with this setting rejects the events of [`insert_large_event`].
const REJECT_LARGE_EVENTS: [(&str, &str); 1] = [("max.message.bytes", "2000")];

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_replication_connection_is_reported_until_it_recovers() {
    let server = PrivatePostgres::start(Server::Newest, &[]).await;
    let database = Database::create_on(&server.cluster(), "frozen").await;
    // After this timeout the relay would reconnect, and report its held slot instead of the stall.
    let settings =
        init_stdout_relay(&database).await.with("source.postgres.wal_sender_timeout", "1h");
    let mut relay = Relay::streaming(&settings).await;
    let mut browser = open_web_ui(&settings).await;

    let walsender = wait_until("the walsender", async || database.walsender().await).await;
    let frozen = FrozenProcess::new(walsender.pid.to_string());
    let frozen_at = Instant::now();

    // A stall is reported only if the WAL grows between two samples, so the traffic must continue.
    let cause = "receives nothing from the database";
    wait_until("the web UI to show the stall", async || {
        database.insert("order", "a", 1).await;
        let summary = browser.text("#overview").await?;
        (summary.contains("No events are arriving") && summary.contains(cause)).then_some(())
    })
    .await;
    // The time until the stall is shown is only printed, because a busy host would lengthen it.
    // Unit tests check that time.
    eprintln!("the web UI showed the stall after {:?}", frozen_at.elapsed());
    assert_each_view_has_once(&mut browser, &settings, "stalled", &[cause]).await;

    drop(frozen);
    relay.wait_printed(1).await;
    relay.wait_status("the stall to end", |it| it["problems"] == json!([])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_is_not_a_standby_of_its_own_frozen_walsender() {
    let server = PrivatePostgres::start(Server::Newest, &[]).await;
    let database = Database::create_on(&server.cluster(), "own").await;
    let settings =
        init_stdout_relay(&database).await.with("source.postgres.wal_sender_timeout", "10s");
    let mut relay = Relay::streaming(&settings).await;

    let walsender = wait_until("the walsender", async || database.walsender().await).await;
    let frozen = FrozenProcess::new(walsender.pid.to_string());
    let waits_for_slot = |it: &Value| it["state"] == "standby" || it["state"] == "blocked";
    let status = relay.wait_status("the relay to wait for its slot", waits_for_slot).await;
    assert_eq!(status["state"], "blocked", "{status}");
    assert!(status["problems"].to_string().contains("own previous connection"), "{status}");

    drop(frozen);
    database.insert("order", "a", 1).await;
    relay.wait_printed(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_an_idle_database_nor_an_open_transaction_is_a_stall() {
    let server = PrivatePostgres::start(Server::Newest, &[]).await;
    let database = Database::create_on(&server.cluster(), "quiet").await;
    let settings = init_stdout_relay(&database).await;
    let mut relay = Relay::streaming(&settings).await;
    assert_no_problem_in_four_samples(&mut relay).await;

    let transaction = database.connect().await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  SELECT 'order', 'a', 'happened', '{}' FROM generate_series(1, 1000)";
    transaction.run(&format!("BEGIN; {insert}")).await;
    assert_no_problem_in_four_samples(&mut relay).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_that_cannot_be_sent_raises_an_alert() {
    let (database, topics, settings) = init_kafka_relay("dead").await;
    topics.create("dead", /* partitions */ 1, /* replicas */ 1, &REJECT_LARGE_EVENTS).await;
    let settings = settings.with("routes.0.dead_letter", json!({"topic": topics.name("dead")}));
    let mut relay = Relay::streaming(&settings).await;
    insert_large_event(&database, "a").await;

    let has_alert = |it: &Value| it["problems"][0]["alerts"] == json!(["PgoutboxDeadEvents"]);
    relay.wait_status("the alert", has_alert).await;
    let mut browser = open_web_ui(&settings).await;
    assert_each_view_has_once(&mut browser, &settings, "dead", &["no dead-letter destination"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_alert_receiver_is_a_problem_until_it_recovers() {
    let database = Database::create(Server::Newest, "receiver").await;
    let webhook = Webhook::start().await;
    webhook.set_response_status(503);
    // This rule fires for a healthy relay, so that there is a notification to send.
    let rule = json!({"name": "SomebodyReads", "above": 0, "for": "0s", "severity": "info"});
    let settings = init_stdout_relay(&database)
        .await
        .with("alerts.webhook", format!("http://127.0.0.1:{}", webhook.port()))
        .with("alerts.rules", json!([{"slot_active": rule}]));
    let mut relay = Relay::streaming(&settings).await;

    let mut browser = open_web_ui(&settings).await;
    assert_each_view_has_once(&mut browser, &settings, "receiver", &["cannot be sent to the"])
        .await;

    webhook.set_response_status(200);
    let has_recovered = |it: &Value| !it["problems"].to_string().contains("alert_receiver");
    relay.wait_status("the receiver to recover", has_recovered).await;
}

/// One event's key contains U+202E, the right-to-left override. The web UI must escape it, or the
/// text after the key would be displayed backwards.
#[tokio::test(flavor = "multi_thread")]
async fn each_of_two_causes_is_stated_once_and_a_key_cannot_reverse_text() {
    let (database, _topics, settings) = init_kafka_relay("causes").await;
    let mut relay = Relay::streaming(&settings).await;
    // The first event is too large, and the second has an illegal topic name.
    insert_large_event(&database, "a\u{202e}b").await;
    database.insert("no topic", "c", 2).await;
    let status = relay.wait_status("two parked events", |it| it["parked"]["events"] == 2).await;

    // The web UI shows no backticks and capitalizes its headline, so each reason is split at its
    // backticks, and only the longest part is compared, without its first letter.
    let mut errors: Vec<&str> = Vec::new();
    for obstacle in status["parked"]["obstacles"].as_array().unwrap() {
        let reason = obstacle["reason"].as_str().unwrap();
        let longest_part = reason.split('`').max_by_key(|part| part.len()).unwrap();
        errors.push(&longest_part[1..]);
    }
    let mut browser = open_web_ui(&settings).await;
    browser.show_tab("parked").await;
    browser.wait_for("#parked", &[r"a\u{202e}b"]).await;
    assert_each_view_has_once(&mut browser, &settings, "causes", &errors).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_activity_log_has_a_pause_and_its_end() {
    let database = Database::create(Server::Newest, "logged").await;
    let settings = init_stdout_relay(&database).await;
    let _relay = Relay::streaming(&settings).await;
    let mut browser = open_web_ui(&settings).await;
    browser.show_tab("system").await;

    Relay::run_command_line(&settings, "pgoutbox pause --sink out --reason maintenance");
    browser.wait_for("#happened", &["is paused", "maintenance"]).await;
    Relay::run_command_line(&settings, "pgoutbox resume --sink out");
    browser.wait_for("#happened", &["is paused", "has resumed"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_locks_a_polled_table_needs_no_operator() {
    let outbox = PolledOutbox::create(Server::Newest, "locked").await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    let migration = outbox.database.connect().await;
    migration.run("BEGIN; LOCK TABLE outbox").await;

    let status = wait_until("polling to be suspended", async || {
        // Commit an empty transaction, because the poller reads no table while the database is
        // idle.
        outbox.database.sql().run("SELECT txid_current()").await;
        relay.status().await.filter(|it| it["monitor"]["gaps"][0].is_object())
    })
    .await;
    assert_eq!(status["monitor"]["gaps"][0]["fix"], Value::Null, "{status}");
    assert!(!status["problems"].to_string().contains("critical"), "{status}");

    // Other programs may rely on the field `gaps` of `/page.json`, so it must list this gap
    // although a problem describes it too.
    let (_code, page) = relay.get("/page.json").await.unwrap();
    let page: Value = serde_json::from_str(&page).unwrap();
    assert_eq!(page["gaps"][0]["tone"], "warning", "{page}");

    migration.run("COMMIT").await;
    relay.wait_status("polling to continue", |it| it["problems"] == json!([])).await;
}

/// Keeps the process with this ID suspended until the value is dropped.
struct FrozenProcess(String);

impl FrozenProcess {
    fn new(pid: String) -> Self {
        let process = Self(pid);
        process.signal("STOP");
        process
    }

    fn signal(&self, name: &str) {
        run_to_end(Command::new("sh").args(["-c", r#"kill -s "$0" "$1""#, name, &self.0]));
    }
}

impl Drop for FrozenProcess {
    fn drop(&mut self) {
        self.signal("CONT");
    }
}

async fn init_stdout_relay(database: &Database) -> Settings {
    database.create_outbox().await;
    let settings = Settings::stdout(database);
    Relay::init(&settings, &database.admin_url());
    settings
}

/// Creates an outbox, and the topic `order`, which rejects large events.
async fn init_kafka_relay(name_hint: &str) -> (Database, Topics, Settings) {
    let database = Database::create(Server::Newest, name_hint).await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), name_hint);
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &REJECT_LARGE_EVENTS).await;
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    (database, topics, settings)
}

async fn insert_large_event(database: &Database, key: &str) {
    let insert = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         VALUES ('order', '{key}', 'happened', jsonb_build_object('p', repeat('p', 3000)))"
    );
    database.sql().run(&insert).await;
}

async fn open_web_ui(settings: &Settings) -> Browser {
    let mut browser = Browser::start().await;
    browser.open(&settings.web_ui_link()).await;
    browser
}

/// Waits until the relay has measured its slot four times, which is long enough to detect a stall.
async fn assert_no_problem_in_four_samples(relay: &mut Relay) {
    let mut sampled_at = Value::Null;
    for _ in 0..4 {
        let status =
            relay.wait_status("a sample", |it| it["monitor"]["looked_at"] != sampled_at).await;
        assert_eq!(status["problems"], json!([]), "{status}");
        sampled_at = status["monitor"]["looked_at"].clone();
    }
}

/// Asserts that the web UI and `status` each have `texts`, and that neither `status` nor any tab
/// repeats one. If the environment variable `SCREENSHOTS` names a directory, this saves the
/// Overview and the output of `status` there under `name`.
async fn assert_each_view_has_once(
    browser: &mut Browser,
    settings: &Settings,
    name: &str,
    texts: &[&str],
) {
    for text in texts {
        browser.assert_no_tab_repeats(text).await;
    }
    let status = String::from_utf8(Relay::command(settings, "status", &[]).stdout).unwrap();
    if let Some(directory) = std::env::var_os("SCREENSHOTS") {
        let path = Path::new(&directory).join(name);
        fs::write(path.with_extension("png"), browser.screenshot().await).unwrap();
        fs::write(path.with_extension("txt"), &status).unwrap();
    }
    for text in texts {
        assert_eq!(status.matches(text).count(), 1, "`{text}` is not exactly once in:\n{status}");
    }
}
