//! Tests the delivery of alerts to their receivers, Alertmanager and a webhook: repetition,
//! resolution, retries, TLS and the redaction of secrets. It also tests the commands `alerts test`
//! and `alerts list`.
//!
//! `Relay::start_with` takes the settings, extra command-line arguments and environment variables.

use serde_json::{Value, json};

use super::AlertWatcher;
use crate::support::{
    Certificates, Database, PASSWORD, PrivateAlertmanager, Relay, Server, Settings, USER, Webhook,
    wait_until,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_firing_alert_is_repeated_and_its_resolution_is_sent_once() {
    let fixture = Fixture::new().await;
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.cause_publication_gap().await;
    let firing_count = || fixture.webhook_notifications("firing", "PgoutboxPublicationGap").len();
    wait_until("an alert that is sent again", async || (firing_count() >= 3).then_some(())).await;
    fixture.watcher.wait_for_alert("PgoutboxPublicationGap", &["public.outbox"]).await;

    fixture.repair_publication().await;
    fixture.watcher.wait_until_resolved("PgoutboxPublicationGap").await;
    let resolved = wait_until("the end", async || {
        fixture.webhook_notifications("resolved", "PgoutboxPublicationGap").pop()
    })
    .await;
    // RFC 3339 timestamps sort chronologically as strings.
    assert!(
        resolved["ends_at"].as_str().unwrap() > resolved["starts_at"].as_str().unwrap(),
        "{resolved}"
    );

    // Make the alert fire again. Its notification must not repeat the earlier resolution.
    let requests_before = fixture.webhook.requests().len();
    fixture.cause_publication_gap().await;
    wait_until("the next one", async || {
        (fixture.webhook.requests().len() > requests_before).then_some(())
    })
    .await;
    assert_eq!(fixture.webhook_notifications("resolved", "PgoutboxPublicationGap").len(), 1);
}

/// A firing alert continues through a reload, and is resolved by the reload that removes its rule.
#[tokio::test(flavor = "multi_thread")]
async fn an_alert_survives_a_reload_until_its_rule_is_removed() {
    let fixture = Fixture::new().await;
    let with_rules = |rules: Value| fixture.settings.clone().with("alerts.rules", rules);
    // This custom rule fires for as long as the relay reads its slot.
    let rule = json!({"above": 0, "name": "SomebodyReads"});
    let mut relay = Relay::streaming(&with_rules(json!([{"slot_active": rule}]))).await;
    let firing = || fixture.webhook_notifications("firing", "SomebodyReads");
    let first = wait_until("the alert", async || firing().pop()).await;

    relay.reload(&with_rules(json!([{"slot_active": rule}, {"halted": {"for": "1s"}}])));
    relay.wait_for_log(&["configuration reloaded"]).await;
    let before = firing().len();
    wait_until("the alert again", async || (firing().len() > before).then_some(())).await;
    assert!(firing().iter().all(|alert| alert["starts_at"] == first["starts_at"]));
    assert!(fixture.webhook_notifications("resolved", "SomebodyReads").is_empty());

    relay.reload(&with_rules(json!([])));
    let resolved = || fixture.webhook_notifications("resolved", "SomebodyReads");
    wait_until("its end", async || resolved().pop()).await;
    fixture.watcher.wait_until_resolved("SomebodyReads").await;
}

/// A receiver that is unavailable or returns errors affects neither the other receivers nor the
/// relay. The relay retries, and sends the current alerts once the receiver has recovered.
#[tokio::test(flavor = "multi_thread")]
async fn a_failing_receiver_is_retried() {
    let mut fixture = Fixture::new().await;
    fixture.watcher.alertmanager.kill();
    fixture.webhook.set_response_status(500);
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.cause_publication_gap().await;
    for target in ["alertmanager", "webhook"] {
        let label = format!("target=\"{target}\"");
        wait_until("failures that are counted", async || {
            let failed =
                relay.metric("pgoutbox_alert_notification_failures_total", &[&label]).await;
            failed.filter(|failed| *failed >= 2.0)
        })
        .await;
    }

    fixture.webhook.set_response_status(200);
    fixture.watcher.alertmanager.start_again().await;
    fixture.watcher.wait_for_alert("PgoutboxPublicationGap", &["public.outbox"]).await;
    relay.wait_for_log(&["alert delivery has recovered", "webhook"]).await;
    relay.wait_for_log(&["alert delivery has recovered", "alertmanager"]).await;
    let lines = relay.log().matches("cannot deliver alerts").count();
    assert_eq!(lines, 2, "each receiver's failure must be logged once: {}", relay.log());
}

/// The path, query, user, password and token of a receiver are sent to it, but appear in no log,
/// response or command output. Every secret in this test contains `hush`.
#[tokio::test(flavor = "multi_thread")]
async fn secrets_of_a_receiver_are_sent_and_never_shown() {
    let fixture = Fixture::new().await;
    let url = format!("http://127.0.0.1:{}/hush-path?key=hush-key", fixture.webhook.port());
    let webhook = json!({"url": url, "bearer_token": "hush-token"});
    let unreachable_url = "http://hush-user:hush-password@127.0.0.1:1/hush-path";
    let settings = fixture
        .settings
        .clone()
        .with("alerts.webhook", webhook)
        .with("alerts.alertmanager", json!([fixture.watcher.alertmanager.url(), unreachable_url]));
    let mut relay = Relay::start_with(&settings, &[], &[("RUST_LOG", "trace")]);
    relay.wait_state("streaming").await;
    fixture.cause_publication_gap().await;
    let request = wait_until("a request", async || fixture.webhook.requests().pop()).await;
    assert!(request.head.starts_with("POST /hush-path?key=hush-key "), "{}", request.head);
    assert!(request.head.to_lowercase().contains("authorization: bearer hush-token"));
    fixture.watcher.wait_for_alert("PgoutboxPublicationGap", &[]).await;
    relay.wait_for_log(&["cannot deliver alerts", "http://127.0.0.1:1"]).await;

    let mut outputs = vec![relay.log()];
    for path in ["/status", "/alerts", "/metrics"] {
        let (_status_code, body) = relay.get(path).await.unwrap();
        outputs.push(body);
    }
    for command in [["list", "--json"].as_slice(), &["list"], &["test"]] {
        let output = run_alerts_command(&settings, command);
        outputs
            .extend([&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it).into()));
    }
    for text in outputs {
        assert!(!text.contains("hush"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn alerts_test_sends_to_every_receiver_and_prints_the_results() {
    let fixture = Fixture::new().await;
    let output = run_alerts_command(&fixture.settings, &["test"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("ok     alertmanager at http://127.0.0.1:"), "{text}");
    assert!(text.contains("ok     webhook at http://127.0.0.1:"), "{text}");
    for status in ["firing", "resolved"] {
        assert_eq!(fixture.webhook_notifications(status, "PgoutboxTest").len(), 1);
    }

    fixture.webhook.set_response_status(503);
    let output = run_alerts_command(&fixture.settings, &["test"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("error  webhook at ") && text.contains("503"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alertmanager_with_tls_and_a_login_gets_alerts() {
    let certificates = Certificates::new(/* CA name */ "alerts", /* host */ "localhost");
    // This Alertmanager also requires a login as `USER` with `PASSWORD`.
    let alertmanager = PrivateAlertmanager::start_with_tls(&certificates).await;
    let fixture = Fixture::new().await;
    let run_alerts_test = |password: &str, tls: Value| {
        let url = format!("https://localhost:{}", alertmanager.port());
        let target = json!({"url": url, "username": USER, "password": password, "tls": tls});
        let settings = fixture.settings.clone().with("alerts.alertmanager", target);
        String::from_utf8_lossy(&run_alerts_command(&settings, &["test"]).stdout).into_owned()
    };
    let trust = json!({"ca_file": certificates.ca_certificate().to_str().unwrap()});
    let text = run_alerts_test(PASSWORD, trust.clone());
    assert!(text.contains("ok     alertmanager at https://localhost:"), "{text}");
    let text = run_alerts_test("another", trust);
    assert!(text.contains("error  alertmanager at") && text.contains("401"), "{text}");
    // Without `ca_file`, the test's CA is not trusted.
    let text = run_alerts_test(PASSWORD, json!({}));
    assert!(text.contains("TLS handshake failed with alertmanager at `localhost`"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn alerts_list_shows_the_state_of_each_rule() {
    let fixture = Fixture::new().await;
    let list = || -> Value {
        let output = run_alerts_command(&fixture.settings, &["list", "--json"]);
        serde_json::from_slice(&output.stdout).unwrap()
    };
    let gap_alert_state = |list: &Value| {
        let rules = list["alerts"].as_array().unwrap();
        let gap = rules.iter().find(|rule| rule["name"] == "PgoutboxPublicationGap").unwrap();
        gap["state"].as_str().unwrap().to_owned()
    };
    // The state is unknown until a relay runs and has evaluated the rule.
    assert_eq!(gap_alert_state(&list()), "unknown");

    let relay = Relay::streaming(&fixture.settings).await;
    wait_until("a first look", async || (gap_alert_state(&list()) == "inactive").then_some(()))
        .await;
    fixture.cause_publication_gap().await;
    wait_until("the alert", async || (gap_alert_state(&list()) == "firing").then_some(())).await;

    let output = run_alerts_command(&fixture.settings, &["list"]);
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().find(|line| line.contains("PgoutboxPublicationGap")).unwrap();
    assert!(line.starts_with("firing   critical"), "{text}");
    let status = relay.status().await.unwrap();
    let firing = status["alerts"].as_array().unwrap();
    assert!(firing.iter().all(|alert| alert["state"] == "firing"), "{status}");
    let is_gap = |alert: &Value| alert["name"] == "PgoutboxPublicationGap";
    assert!(firing.iter().any(is_gap), "{status}");
}

/// Runs `pgoutbox alerts ARGUMENTS` with the configuration `settings`.
fn run_alerts_command(settings: &Settings, arguments: &[&str]) -> std::process::Output {
    Relay::subcommand(settings, "alerts", arguments)
}

/// An initialized outbox, and the settings of a relay that sends its alerts to both an Alertmanager
/// and a webhook.
struct Fixture {
    watcher: AlertWatcher,
    webhook: Webhook,
    settings: Settings,
    database: Database,
}

impl Fixture {
    /// The tests use the alert `PgoutboxPublicationGap`, because it can fire without any events.
    async fn new() -> Self {
        let watcher = AlertWatcher::new().await;
        let webhook = Webhook::start().await;
        let database = Database::create(Server::Newest, "alerts").await;
        database.create_outbox().await;
        let settings = watcher
            .configure_alerts(Settings::stdout(&database), &[("publication_gap", json!({}))]);
        let settings =
            settings.with("alerts.webhook", format!("http://127.0.0.1:{}/hook", webhook.port()));
        Relay::init(&settings, &database.admin_url());
        Self { watcher, webhook, settings, database }
    }

    /// Removes the outbox from the publication, which makes `PgoutboxPublicationGap` fire.
    async fn cause_publication_gap(&self) {
        let alter = format!("ALTER PUBLICATION {} DROP TABLE outbox", self.database.name());
        self.database.sql().run(&alter).await;
    }

    async fn repair_publication(&self) {
        let alter = format!("ALTER PUBLICATION {} ADD TABLE outbox", self.database.name());
        self.database.sql().run(&alter).await;
    }

    /// Returns every notification of the alert `name` that the webhook has received with `status`:
    /// `firing` or `resolved`.
    fn webhook_notifications(&self, status: &str, name: &str) -> Vec<Value> {
        let requests = self.webhook.requests();
        let alerts = requests.iter().flat_map(|request| request.body["alerts"].as_array().unwrap());
        let wanted = |alert: &&Value| alert["name"] == name && alert["status"] == status;
        alerts.filter(wanted).cloned().collect()
    }
}
