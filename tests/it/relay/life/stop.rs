//! A stop that is asked for.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Scene, assert_state, payloads};
use crate::checker::{Workload, judge_topics, read_all};
use crate::support::{
    Database, PrivateKafka, Reader, Relay, Server, Settings, Topics, first_texts,
};

on_postgres!(
    a_stop_under_load_leaves_nothing_to_send_twice,
    a_stop_within_a_transaction_leaves_the_next_one_to_the_next_relay,
    a_stop_does_not_wait_for_a_transaction_that_cannot_be_read,
    a_stop_without_a_broker_ends_in_time_and_says_what_is_sent_again
);

/// SIGTERM and SIGINT wait for acknowledgements and confirm them: a restart repeats nothing.
async fn a_stop_under_load_leaves_nothing_to_send_twice(server: Server) {
    let scene = Scene::new(server, "stop").await;
    let workload = Workload::endless();
    let load = workload.start(&scene.database).await;
    let mut reader = Reader::new(&scene.topics);
    for signal in ["TERM", "INT", "TERM"] {
        let mut relay = Relay::streaming(&scene.settings).await;
        reader.read_count(reader.records().len() + 200);
        relay.signal(signal);
        assert_eq!(relay.wait_exit().await.code(), Some(0));
    }
    let history = load.stop().await;
    let _relay = Relay::streaming(&scene.settings).await;
    let report = judge_topics(&history, read_all(&history, &mut reader), &scene.topics);
    report.assert_clean();
    assert_eq!(report.duplicates, 0);
}

/// What was read in one piece with the open transaction's end is not sent any more, and so nothing past it
/// is confirmed, however idle the server is.
async fn a_stop_within_a_transaction_leaves_the_next_one_to_the_next_relay(server: Server) {
    let database = Database::create(server, "within").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    for numbers in ["1, 3000", "3001, 3001"] {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', 'a', 'happened', json_build_object('n', n)
             FROM generate_series({numbers}) n"
        );
        database.sql().run(&insert).await;
    }

    let slow = settings.clone().with("max_rate", 1000);
    let mut relay = Relay::start(&slow.with("source.postgres.window", json!({"events": 10})));
    relay.wait_printed(1).await;
    assert_eq!(relay.terminate().await.code(), Some(0));
    relay.whole_log();
    assert_eq!(relay.printed().len(), 3000);
    let mut relay = Relay::start(&settings);
    assert_eq!(relay.wait_printed(1).await.len(), 1);
}

/// A broker that acknowledges nothing: the stop ends with the grace period and says how many events
/// will be sent again; a second signal does not even wait for that; and nothing is lost.
async fn a_stop_without_a_broker_ends_in_time_and_says_what_is_sent_again(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let topics = Topics::new(&kafka.brokers(), "grace");
    let scene = Scene::with(Database::create(server, "grace").await, topics).await;

    let patient = scene.settings.clone().with("grace_period", "2s");
    let mut relay = Relay::streaming(&patient).await;
    kafka.signal(0, "STOP");
    scene.write(1..=3).await;
    received(&relay, 3.0).await;
    let begin = Instant::now();
    relay.signal("TERM");
    assert_eq!(relay.wait_exit().await.code(), Some(0));
    let took = begin.elapsed();
    assert!(took >= Duration::from_secs(2), "gave up after {took:?}");
    let log = relay.whole_log();
    assert!(log.contains("\"again\":3"), "{log}");

    // The broker must be there for the start alone.
    kafka.signal(0, "CONT");
    let mut relay = Relay::streaming(&scene.settings).await;
    kafka.signal(0, "STOP");
    scene.write(4..=4).await;
    // Without an unacknowledged event, the relay would exit at once.
    let has_read_all =
        |status: &Value| status["events_received"].as_u64().is_some_and(|count| count >= 4);
    relay.wait_status("the fourth event", has_read_all).await;
    relay.signal("TERM");
    relay.wait_state("stopping").await;
    assert_state(&relay, "stopping", 503).await;
    relay.signal("INT");
    // 0 would be the end of the grace period.
    assert_eq!(relay.wait_exit().await.code(), Some(1));

    kafka.signal(0, "CONT");
    let _relay = Relay::streaming(&scene.settings).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_until("all events", |all| first_texts(all).len() == 4);
    assert_eq!(first_texts(reader.records()), payloads(1..=4));
}

async fn received(relay: &Relay, events: f64) {
    super::wait_metric(relay, "pgoutbox_events_received_total", &[], events).await;
}

/// The rest of it never comes, so there is nothing to wait for; and nobody is told that all is confirmed.
async fn a_stop_does_not_wait_for_a_transaction_that_cannot_be_read(server: Server) {
    let scene = Scene::new(server, "within").await;
    let patient = scene.settings.clone().with("grace_period", "1h");
    let mut relay = Relay::streaming(&patient).await;
    let sql = scene.database.sql();
    sql.run("BEGIN").await;
    scene.write(1..=1).await;
    sql.run("ALTER TABLE outbox RENAME payload TO body").await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, body)
                  VALUES ('order', 'a', 'happened', '{}')";
    sql.run(insert).await;
    sql.run("COMMIT").await;
    // The publication check may halt the relay before the transaction arrives.
    received(&relay, 1.0).await;
    relay.wait_state("halted").await;
    assert!(relay.terminate().await.success());
    let log = relay.whole_log();
    assert!(log.contains("stopped within a transaction"), "{log}");
}
