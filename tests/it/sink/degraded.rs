//! Tests destinations that hang, throttle or fail for some keys. The simulation checks the timing
//! of these cases.
//!
//! `set_up_webhook` starts a receiver, and creates an outbox with the given route to it.
//! `parked_numbers` lists the events in `pgoutbox.parked` that have the given state.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;

use super::http::{set_up_webhook, webhook_sink};
use crate::common::webhook_server::{HANG, WebhookServer};
use crate::support::sink_outbox::{
    SinkOutbox, assert_complete_and_ordered, event_number_in, run_pgoutbox,
};
use crate::support::{
    Browser, KafkaOptions, PrivateKafka, Reader, Relay, Topics, kafka_brokers, kafka_libraries,
    wait_until,
};

/// Returns the numbers of the events that the webhook has accepted, except for the first `skipped`
/// ones.
fn accepted_numbers(server: &WebhookServer, skipped: usize) -> Vec<u32> {
    server.read(skipped).iter().map(|it| event_number_in(&it.body)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_path_is_parked_with_few_attempts_and_shown_as_an_open_breaker() {
    let (server, outbox) = set_up_webhook(json!({"path": "/${aggregate_type}"})).await;
    server.respond_with(|it| if it.destination.contains("report") { HANG } else { 204 });
    let settings = outbox.settings.clone().with("sinks.out.http.timeout", "3s");
    let mut relay = Relay::streaming(&settings).await;

    let padding_bytes = 0;
    outbox.insert_with_distinct_keys("report", 0..300, padding_bytes).await;
    relay
        .wait_status("the breaker", |status| {
            status["sinks"][0]["open_breakers"][0]["destination"] == "/report"
        })
        .await;
    outbox.database.insert("order", "a", 300).await;
    outbox.wait_settled_with_parked(0..300).await;
    // The open breaker parks most of the 300 events without a request.
    assert!(server.requests() < 150, "{}", server.requests());

    assert_eq!(relay.metric("pgoutbox_sink_breaker_open", &[]).await, Some(1.0));
    let (_, status_output) = run_pgoutbox(&settings, "status", &[]);
    assert!(status_output.contains("circuit breaker open"));
    let mut browser = Browser::start().await;
    browser.open(&settings.web_ui_link()).await;
    browser.show_tab("sinks").await;
    browser.wait_for("#sinks", &["/report (circuit breaker open)"]).await;

    server.respond_with(|_| 204);
    outbox.wait_settled_with_parked([]).await;
    // These are the 300 reports and the one order.
    assert_eq!(server.read(0).len(), 301);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_web_ui_names_a_failing_webhook_and_its_check_says_what_it_has_tested() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    server.respond_with(|_| 503);
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.database.insert("order", "a", 1).await;
    let mut browser = Browser::start().await;
    browser.open(&outbox.settings.web_ui_link()).await;
    browser.wait_for("#problem", &["sink out", "503"]).await;
    browser.show_tab("sinks").await;
    browser.wait_for("#sink-list", &["/ (the sink's URL)"]).await;

    // Both clicks send a request, because the page learns of a run only with its next poll.
    browser.show_tab("system").await;
    let double_click = "for (const _ of [1, 2]) document.querySelector('#check button').click()";
    browser.evaluate(double_click).await;
    browser.wait_for("#check", &["Run again", "no request was sent"]).await;
    browser.wait_for("#check-problems", &["running relay"]).await;
    assert_eq!(browser.evaluate("document.querySelector('#notice').textContent").await, "");
    browser.assert_accessible("a check beside a problem").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rate_limited_receiver_is_shown_as_throttled_and_is_not_flooded() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    let requests_per_second = 20;
    server.limit_rate(requests_per_second);
    let mut relay = Relay::streaming(&outbox.settings).await;
    let padding_bytes = 0;
    outbox.insert_with_distinct_keys("order", 0..200, padding_bytes).await;
    relay.wait_status("the throttling", |it| it["sinks"][0]["throttled"].is_string()).await;
    outbox.wait_settled_with_parked([]).await;
    // The relay needs fewer than two attempts per event on average.
    assert!(server.requests() < 400, "{}", server.requests());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejection_counts_towards_the_attempt_limit() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    server.respond_with(|it| if event_number_in(&it.body) == 0 { 422 } else { 204 });
    let _relay = Relay::streaming(&outbox.settings.clone().with("parking.max_attempts", 1)).await;
    outbox.insert_many(0..21).await;
    outbox.wait_settled_with_parked([]).await;

    // Event 0 becomes a dead letter after one attempt, so event 20 of the same key is delivered
    // with the others.
    assert_eq!(outbox.database.parked_numbers("dead").await, [0]);
    assert_eq!(server.read(0).len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_does_not_count_towards_the_attempt_limit() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    let mut failures = [503, 404, 404, 422].into_iter();
    server.respond_with(move |_| failures.next().unwrap_or(204));
    let _relay = Relay::streaming(&outbox.settings.clone().with("parking.max_attempts", 2)).await;
    outbox.insert_many(0..1).await;
    outbox.wait_settled_with_parked([]).await;
    assert_eq!(accepted_numbers(&server, 0), [0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn huge_parked_events_are_retried_one_at_a_time_beside_small_ones() {
    let server = WebhookServer::start("client_max_body_size 0;").await;
    let outbox = SinkOutbox::create(webhook_sink(&server), json!({})).await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    server.respond_with(|_| 413);
    outbox.insert_with_distinct_keys("export", 0..4, /* padding */ 9 << 20).await;
    outbox.insert_with_distinct_keys("order", 4..8, /* padding */ 0).await;
    outbox.wait_settled_with_parked(0..8).await;
    relay.terminate().await;

    // The first huge event that the next relay sends stays in flight.
    let huge_requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&huge_requests);
    server.respond_with(move |request| {
        if request.body.len() < 1 << 20 {
            return 204;
        }
        counter.fetch_add(1, Ordering::Relaxed);
        HANG
    });
    let settings = outbox.settings.clone().with("sinks.out.http.timeout", "5m");
    let mut relay = Relay::streaming(&settings).await;
    outbox.wait_settled_with_parked(0..4).await;
    let count = || huge_requests.load(Ordering::Relaxed);
    wait_until("a huge request", async || (count() > 0).then_some(())).await;
    assert_eq!(count(), 1);
    relay.kill();

    server.respond_with(|_| 204);
    let _relay = Relay::streaming(&settings).await;
    outbox.wait_settled_with_parked([]).await;
    assert_eq!(server.read(0).len(), 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_under_load_confirms_the_events_that_it_parks() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    server.respond_with(|it| if event_number_in(&it.body) == 0 { 422 } else { 204 });
    // The outbox's settings normally park a held event after 1 s. Restore the relay's longer
    // default, so that the rejected event 0 stays in memory until the stop parks it.
    let mut settings = outbox.settings.clone();
    settings.has_short_waits = false;
    let mut relay = Relay::streaming(&settings).await;
    outbox.insert_many(0..10).await;
    let end = outbox.database.wal_end().await;
    wait_until("the healthy events", async || (server.read(0).len() == 9).then_some(())).await;

    let locker = outbox.database.connect().await;
    let sql = outbox.database.sql();
    // Event 10 commits after `end`, so its delivery shows that the relay has read the WAL that far.
    outbox.insert_many(10..11).await;
    wait_until("the next event", async || (server.read(0).len() == 10).then_some(())).await;

    // The stop parks event 0. Under load, a new event would precede that write in the WAL. To
    // imitate this, a table lock blocks the write until event 11 is committed.
    locker.run("BEGIN; LOCK pgoutbox.parked IN SHARE MODE").await;
    relay.signal("TERM");
    let blocked_write_query =
        "SELECT 1 FROM pg_locks WHERE relation = 'pgoutbox.parked'::regclass AND NOT granted";
    wait_until("the write", async || sql.value(blocked_write_query).await).await;
    outbox.insert_many(11..12).await;
    locker.run("COMMIT").await;
    assert!(relay.wait_exit().await.success());
    // The relay must still have confirmed the events 0 to 9.
    let confirmed = outbox.database.confirmed().await;
    assert!(confirmed.is_some_and(|lsn| lsn >= end), "{}", relay.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_retries_in_order_and_abandons_only_a_key_that_keeps_failing() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert_many(0..100).await;
    outbox.wait_settled_with_parked([]).await;

    // Event 20 of key 0 fails once. Event 21 of key 1 always fails, so it and that key's three
    // later events are not resent.
    let mut first_failure = Some(404);
    server.respond_with(move |request| match event_number_in(&request.body) {
        20 => first_failure.take().unwrap_or(204),
        21 => 404,
        _ => 204,
    });
    let (passed, output) = run_pgoutbox(&outbox.settings, "resend", &["--all"]);
    assert!(
        !passed
            && output.contains("1 key may end with an old event")
            && output.contains("96 of 100"),
        "{output}"
    );
    let resent_for_key =
        |key| Vec::from_iter(accepted_numbers(&server, 100).into_iter().filter(|n| n % 20 == key));
    assert_eq!([resent_for_key(0), resent_for_key(1)], [vec![0, 20, 40, 60, 80], vec![1]]);
    // There are 100 original deliveries, 96 resent events, 1 failure of event 20, and 4 failures of
    // event 21, after which a resend gives up on a key.
    assert_eq!(server.requests(), 100 + 96 + 1 + 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canceled_resend_says_so_if_it_cannot_complete_its_keys() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    outbox.insert_many(0..40).await;
    outbox.wait_settled_with_parked([]).await;
    // From now on every request fails, so the resend cannot finish the keys that it starts, even
    // when it is canceled.
    server.respond_with(|_| 401);
    Relay::run_command_line(&outbox.settings, "pgoutbox resend --all --no-wait");
    relay.wait_for_log(&["cannot resend events"]).await;
    let (_, output) = run_pgoutbox(&outbox.settings, "resend", &["--cancel"]);
    assert!(output.contains("keys in progress may end with an old event"), "{output}");
    relay.wait_for_log(&["cannot complete the keys"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_quota_is_named_and_causes_no_outage_or_duplicate() {
    let topics = Topics::new(&kafka_brokers(), "quota");
    let partitions = 24;
    let replicas = 1;
    topics.create("order", partitions, replicas, &[]).await;
    let name = topics.name("order");

    // Limit the relay to 30 kB/s. The relay uses the topic's unique name as its client ID, so that
    // no other test is affected.
    let mut quota = Command::new("java");
    quota.args(["-XX:TieredStopAtLevel=1", "-cp"]).arg(kafka_libraries() + "/*");
    quota.args([
        "org.apache.kafka.tools.ConfigCommand",
        "--bootstrap-server",
        &kafka_brokers(),
        "--alter",
    ]);
    let output = quota
        .args(["--client", &name, "--add-config", "producer_byte_rate=30000"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let sink = json!({"brokers": kafka_brokers(), "max_producers": 8, "properties": {"client.id": name, "compression.type": "none"}});
    let outbox = SinkOutbox::create(json!({"kafka": sink}), json!({"topic": name})).await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    // These 1,200 events of about 1 kB each far exceed the quota.
    let padding_bytes = 1000;
    outbox.insert_with_distinct_keys("order", 0..1200, padding_bytes).await;
    relay.wait_status("the quota", |it| it["problems"].to_string().contains("Kafka quota")).await;
    outbox.wait_settled_with_parked([]).await;
    // The relay must not report the sink as blocked, replace a producer or resize the producer
    // pool.
    assert!(
        !["blocked", "replacing", "resized"].iter().any(|it| relay.log().contains(it)),
        "{}",
        relay.log()
    );
    assert_eq!(Reader::new(&topics).read_to_end().len(), 1200);
}

/// Kafka treats `.` and `_` in topic names as colliding, so it cannot create `a.b` while `a_b`
/// exists.
#[tokio::test(flavor = "multi_thread")]
async fn a_topic_name_that_collides_is_explained() {
    let topics = Topics::new(&kafka_brokers(), "collision");
    let partitions = 1;
    let replicas = 1;
    topics.create("a_b", partitions, replicas, &[]).await;
    let sink = json!({"kafka": {"brokers": kafka_brokers()}});
    let outbox = SinkOutbox::create(sink, json!({"topic": topics.name("a.b")})).await;
    let mut relay = Relay::start(&outbox.settings);
    relay.wait_for_log(&["collides with", &topics.name("a_b")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_kafka_leader_does_not_stop_the_topics_of_another() {
    // The long session timeout keeps the controller from noticing the frozen broker. Otherwise its
    // partition would have no leader, instead of one that hangs.
    let properties = vec![("broker.session.timeout.ms", "600000".to_owned())];
    let options = KafkaOptions { more_brokers: 1, properties, ..KafkaOptions::default() };
    let kafka = PrivateKafka::start(&options).await;
    let topics = Topics::new(&kafka.brokers(), "leader");
    // The topic `order` has a partition on each broker, and `healthy` is only on the first, whose
    // node ID is 1.
    topics.create_spread("order").await;
    // The argument lists the replicas' node IDs for each partition.
    topics.create_on("healthy", &[&[1]]).await;
    let route = json!({"topic": topics.name("${aggregate_type}")});
    let outbox = SinkOutbox::create(json!({"kafka": {"brokers": kafka.brokers()}}), route).await;
    let settings = outbox.settings.clone().with("source.postgres.window", json!({"events": 200}));
    let _relay = Relay::streaming(&settings).await;
    outbox.insert_many(0..100).await;
    outbox.wait_settled_with_parked([]).await;

    // The frozen broker's events would fill the window of 200, so the relay must park them in order
    // to reach the healthy event 1000.
    // `signal` counts the brokers from 0, so this freezes the second.
    kafka.signal(1, "STOP");
    outbox.insert_many(100..1000).await;
    outbox.database.insert("healthy", "a", 1000).await;
    outbox.database.wait_confirmed(outbox.database.wal_end().await).await;
    let parked = outbox.database.parked_numbers("parked").await;
    assert!(!parked.is_empty() && !parked.contains(&1000), "{parked:?}");

    kafka.signal(1, "CONT");
    outbox.wait_settled_with_parked([]).await;
    let mut reader = Reader::new(&topics);
    let numbers =
        reader.read_to_end().iter().map(|it| event_number_in(it.value.as_deref().unwrap()));
    assert_complete_and_ordered(&Vec::from_iter(numbers.filter(|n| *n < 1000)), 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_event_does_not_stop_a_switch_to_polling() {
    let (server, outbox) = set_up_webhook(json!({})).await;
    server.respond_with(|it| if event_number_in(&it.body) == 0 { 500 } else { 204 });
    let database = &outbox.database;
    // A polling relay uses the columns `seq` and `xid` to find the new rows.
    let columns = "ALTER TABLE outbox ADD IF NOT EXISTS seq bigserial, ADD IF NOT EXISTS xid xid8 DEFAULT pg_current_xact_id()";
    database.sql().run(columns).await;

    // The failing event 0 is still in the slot when the relay switches to polling.
    database.insert("order", "bad", 0).await;
    let settings = outbox.settings.clone().with("source.postgres.mode", "table");
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::start(&settings);
    wait_until("the first attempt", async || (server.requests() > 0).then_some(())).await;
    database.insert("order", "bad", 1).await;
    database.insert("order", "good", 2).await;
    wait_until("the other key", async || (accepted_numbers(&server, 0) == [2]).then_some(())).await;
    server.respond_with(|_| 204);
    wait_until("the parked key", async || {
        (accepted_numbers(&server, 0) == [2, 0, 1]).then_some(())
    })
    .await;
}
