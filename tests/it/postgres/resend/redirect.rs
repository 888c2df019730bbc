//! Tests the options that *redirect* a resend to another destination.

use std::process::{Command, Stdio};

use serde_json::json;
use tempfile::NamedTempFile;

use super::{Fixture, RESENT_HEADER, assert_resend_exits};
use crate::support::{Rabbit, RabbitVersion, Reader, Relay, Server, Settings};

on_postgres!(a_redirect_keeps_its_plan_on_the_terminal, the_plan_shows_a_changed_routing_key);

/// The progress display clears the screen, so it must repeat the plan, which says how many events
/// go to which topic.
async fn a_redirect_keeps_its_plan_on_the_terminal(server: Server) {
    let fixture = orders_and_payments(server, "mixes").await;
    let _relay = Relay::streaming(&fixture.settings).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(3);
    let orders = fixture.topics.name("order");

    // Only the two payments change their topic, but all three events are resent.
    let screen = resend_on_terminal(&fixture.settings, &format!("--all --to-topic {orders}"));
    let (_, last_screen) = screen.rsplit_once("3 of 3 events").expect(&screen);
    assert!(last_screen.contains("2 events to"), "{screen}");

    let resent =
        reader.read_to_end().iter().filter(|record| record.header(RESENT_HEADER).is_some());
    assert_eq!(Vec::from_iter(resent.map(|record| &record.topic)), [&orders; 3]);
}

async fn the_plan_shows_a_changed_routing_key(server: Server) {
    let fixture = orders_and_payments(server, "exchange").await;
    let rabbit = Rabbit::create(RabbitVersion::Newest, "exchange");
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "exchange": "orders", "routing_key": "new"},
        {"exchange": "payments", "routing_key": "new"},
    ]);
    let settings = Settings::rabbit(&fixture.database, &rabbit).with("routes", routes);

    let arguments = "--all --to-exchange orders --routing-key old --dry-run";
    assert_resend_exits(&settings, arguments, 0, &["routing key old` instead of"]);
}

/// Creates an initialized outbox with one order and two payments, which are routed to separate
/// topics. `name_hint` becomes part of the names of the database and the topics.
async fn orders_and_payments(server: Server, name_hint: &str) -> Fixture {
    let fixture = Fixture::new(server, name_hint).await;
    // The arguments are the aggregate type, the key and the numbers of the events.
    fixture.insert_events("order", "a", 1..=1).await;
    fixture.insert_events("payment", "a", 2..=3).await;
    fixture
}

/// Runs `pgoutbox resend`, which must succeed, on the pseudo-terminal of util-linux's `script`.
/// Returns everything that it has printed.
fn resend_on_terminal(settings: &Settings, arguments: &str) -> String {
    let config = NamedTempFile::new().unwrap();
    std::fs::write(config.path(), settings.text()).unwrap();
    let line = format!(r#"exec "$PROGRAM" resend -c "$CONFIG" {arguments}"#);
    // With `-qec`, `script` runs the command line quietly and returns its exit code. The transcript
    // goes to `/dev/null`.
    let mut script = Command::new("script");
    script
        .args(["-qec", &line, "/dev/null"])
        .env("PROGRAM", &settings.program)
        .env("CONFIG", config.path())
        .env("SHELL", "/bin/sh")
        .stdin(Stdio::null());
    let output = tokio::task::block_in_place(|| script.output().unwrap());
    let screen = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{screen}");
    screen
}
