//! Tests that a found event counts as delivered, but not as an acknowledgement by the broker, and
//! that commands which repeat events on purpose still do.

use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::{Fixture, THREE_EVENTS, numbers_of, wait_for_metric};
use crate::admin::verify::{record_all_rows_as_processed, verify};
use crate::support::{KafkaProxy, Reader, Relay, Server, kafka_brokers, wait_until};

on_postgres!(
    a_found_event_gets_a_receipt_that_trace_and_verify_accept,
    found_events_raise_no_loss_alert,
    found_events_do_not_end_the_slow_start,
    a_resend_repeats_found_events,
    recover_all_repeats_events_that_kafka_has,
);

/// The first relay never gets the acknowledgement of event 2, so it cannot store its receipt.
async fn a_found_event_gets_a_receipt_that_trace_and_verify_accept(server: Server) {
    let fixture = Fixture::new(server).await;
    let proxy = KafkaProxy::start(&kafka_brokers()).await;
    let proxied =
        fixture.settings.clone().with("sinks.events.kafka.brokers", vec![proxy.address()]);
    let mut relay = Relay::streaming(&proxied).await;
    fixture.insert(&[("a", 1)]).await;
    fixture.wait_all_confirmed().await;
    proxy.hold_responses();
    fixture.insert(&[("a", 2)]).await;
    fixture.reader().read_count(2);
    relay.kill();

    let mut relay = fixture.restart().await;
    assert!(relay.terminate().await.success());
    assert_eq!(fixture.numbers(), [1, 2]);

    let id = fixture.database.event_id(2).await;
    let event = trace(&fixture, &[&id, "--record"]);
    assert_eq!(
        json!([event["destination"], event["partition"], event["offset"], event["record"]["key"]]),
        json!([fixture.topics.name("order"), 0, 1, "a"]),
        "{event:#}"
    );
    // Only the time of the lookup is known, which is not that of the delivery.
    assert!(event["at"].is_null(), "{event:#}");
    assert!(event["summary"].as_str().unwrap().contains("found it there at"), "{event:#}");

    record_all_rows_as_processed(&fixture.database).await;
    let (has_passed, report) = verify(&fixture.settings, &[]);
    assert!(has_passed, "{report:#}");
    assert_eq!(json!([report["events"], report["copies"]["count"]]), json!([2, 0]), "{report:#}");
}

/// The found offsets are not above those of the first relay's receipts, just as in a topic that was
/// recreated. The topic `canary` really is recreated, which shows when the relay has judged both.
async fn found_events_raise_no_loss_alert(server: Server) {
    let mut fixture = Fixture::new(server).await;
    fixture.settings = fixture.settings.with_short_waits();
    fixture.topics.create("canary", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let mut relay = Relay::streaming(&fixture.blocked_settings()).await;
    fixture.database.insert("canary", "a", 0).await;
    fixture.insert(&[("a", 0)]).await;
    fixture.wait_all_confirmed().await;
    fixture.insert_blockers().await;
    fixture.insert(&THREE_EVENTS).await;
    let id = fixture.database.event_id(3).await;
    let has_receipt = async || (trace(&fixture, &[&id])["state"] == "delivered").then_some(());
    wait_until("the receipt of the last event", has_receipt).await;
    relay.kill();

    fixture.topics.delete("canary").await;
    wait_until("the deletion", async || (!fixture.topics.exists("canary")).then_some(())).await;
    fixture.topics.create("canary", /* partitions */ 1, /* replicas */ 1, &[]).await;

    let mut relay = fixture.restart().await;
    fixture.insert(&[("a", 4)]).await;
    fixture.wait_all_confirmed().await;
    assert_eq!(fixture.numbers(), [0, 1, 2, 3, 4]);
    let has_loss = |status: &Value| status["sinks"][0]["recreated_topics"].is_array();
    let status = relay.wait_status("the report of a loss", has_loss).await;
    assert_eq!(status["sinks"][0]["recreated_topics"], json!([fixture.topics.name("canary")]));
}

/// Until the broker has acknowledged a record of the new producer, a second batch could overtake a
/// rejected first one.
async fn found_events_do_not_end_the_slow_start(server: Server) {
    let mut fixture = Fixture::new(server).await;
    let proxy = KafkaProxy::start(&kafka_brokers()).await;
    // The long expiry would allow several batches in flight.
    fixture.settings = fixture
        .settings
        .with("sinks.events.kafka.brokers", vec![proxy.address()])
        .with("sinks.events.kafka.producer_expiry", "1d");
    fixture.topics.create("marker", /* partitions */ 1, /* replicas */ 1, &[]).await;
    fixture.deliver_and_crash(&THREE_EVENTS).await;
    let relay = fixture.restart().await;
    wait_for_metric(&relay, "pgoutbox_events_found_total", 3).await;
    fixture.database.insert("marker", "a", 100).await;
    fixture.wait_all_confirmed().await;

    proxy.hold_responses();
    let mut reader = Reader::new(&fixture.topics);
    fixture.insert(&[("a", 4)]).await;
    reader.read_until("event 4", |records| numbers_of(records).contains(&4));
    // Once the later marker has arrived, the relay has had its chance to send event 5.
    fixture.insert(&[("a", 5)]).await;
    fixture.database.insert("marker", "a", 101).await;
    reader.read_until("the marker", |records| numbers_of(records).contains(&101));
    assert_eq!(fixture.numbers(), [1, 2, 3, 4]);

    proxy.release_responses();
    fixture.wait_all_confirmed().await;
    assert_eq!(fixture.numbers(), [1, 2, 3, 4, 5]);
}

async fn a_resend_repeats_found_events(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture.deliver_and_crash(&[("a", 1), ("a", 2)]).await;
    let _relay = fixture.restart().await;
    assert_eq!(fixture.numbers(), [1, 2]);

    Relay::run_command_line(&fixture.settings, "pgoutbox resend --key a");
    assert_eq!(numbers_of(fixture.reader().read_count(4)), [1, 2, 1, 2]);
}

async fn recover_all_repeats_events_that_kafka_has(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture.deliver_and_crash(&THREE_EVENTS).await;
    let recover = format!("pgoutbox recover --all --url {}", fixture.database.admin_url());
    Relay::run_command_line(&fixture.settings, &recover);

    let _relay = Relay::start(&fixture.settings);
    assert_eq!(numbers_of(&fixture.reader().read_count(6)[..6]), [1, 2, 3, 1, 2, 3]);
}

/// Returns what `pgoutbox trace` says about the one event that `arguments` select.
fn trace(fixture: &Fixture, arguments: &[&str]) -> Value {
    let arguments = [arguments, &["--json"]].concat();
    let output = block_in_place(|| Relay::command(&fixture.settings, "trace", &arguments));
    let traced: Value = serde_json::from_slice(&output.stdout).unwrap();
    traced["events"][0].clone()
}
