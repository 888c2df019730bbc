//! Tests the graceful stop on SIGTERM or SIGINT. The relay finishes the current transaction, waits
//! up to `grace_period` for acknowledgements, and confirms only what has been delivered.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Fixture, assert_state_and_readiness, payloads};
use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::support::{
    Database, PrivateKafka, Reader, Relay, Server, Settings, Topics, deduplicated_texts,
};

on_postgres!(
    a_stop_under_load_leaves_nothing_to_send_twice,
    a_stop_within_a_transaction_leaves_the_next_one_to_the_next_relay,
    a_stop_does_not_wait_for_a_transaction_that_cannot_be_read,
    a_stop_with_a_hanging_broker_ends_after_the_grace_period_or_a_second_signal
);

/// The relay waits for its acknowledgements and confirms them before it exits, so a restart causes
/// no duplicates.
async fn a_stop_under_load_leaves_nothing_to_send_twice(server: Server) {
    let mut fixture = Fixture::new(server, "stop").await;
    // An event that is left unconfirmed must show as a duplicate.
    fixture.settings = fixture.settings.without_duplicate_prevention();
    let workload = Workload::endless();
    let load = workload.start(&fixture.database).await;
    let mut reader = Reader::new(&fixture.topics);
    for signal in ["TERM", "INT", "TERM"] {
        let mut relay = Relay::streaming(&fixture.settings).await;
        // Wait for 200 more records, so that the signal arrives while the relay is delivering.
        reader.read_count(reader.records().len() + 200);
        relay.signal(signal);
        assert_eq!(relay.wait_exit().await.code(), Some(0));
    }

    let history = load.stop().await;
    let _relay = Relay::streaming(&fixture.settings).await;
    let report = judge_topics(&history, read_all_committed(&history, &mut reader), &fixture.topics);
    report.assert_clean();
    assert_eq!(report.duplicates, 0);
}

/// The relay is stopped within a transaction of 3,000 events, which it finishes. By then it may
/// have read the next transaction too, but it does not send that one. It must therefore not confirm
/// the end of the WAL, as it otherwise does when the server is idle.
async fn a_stop_within_a_transaction_leaves_the_next_one_to_the_next_relay(server: Server) {
    let database = Database::create(server, "within").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    for series_bounds in ["1, 3000", "3001, 3001"] {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', 'a', 'happened', json_build_object('n', n)
             FROM generate_series({series_bounds}) n"
        );
        database.sql().run(&insert).await;
    }

    // The rate limit and the small window keep the relay within the first transaction for about
    // three seconds.
    let slow = settings.clone().with("max_rate", 1000);
    let mut relay = Relay::start(&slow.with("source.postgres.window", json!({"events": 10})));
    relay.wait_printed(1).await;
    assert_eq!(relay.terminate().await.code(), Some(0));
    // This waits until all output of the process has been collected.
    relay.whole_log();
    assert_eq!(relay.printed().len(), 3000);

    // The next relay prints only the one event of the second transaction.
    let mut relay = Relay::start(&settings);
    assert_eq!(relay.wait_printed(1).await.len(), 1);
}

/// While the only broker hangs, a stop ends after the grace period and logs how many events will be
/// redelivered. A second signal ends the relay immediately. Neither loses an event.
async fn a_stop_with_a_hanging_broker_ends_after_the_grace_period_or_a_second_signal(
    server: Server,
) {
    let kafka = PrivateKafka::from_pool().await;
    let broker = 0;
    let topics = Topics::new(&kafka.brokers(), "grace");
    let fixture = Fixture::from_parts(Database::create(server, "grace").await, topics).await;

    let short_grace = fixture.settings.clone().with("grace_period", "2s");
    let mut relay = Relay::streaming(&short_grace).await;
    kafka.signal(broker, "STOP");
    fixture.write_events(1..=3).await;
    wait_received(&relay, 3.0).await;

    let begin = Instant::now();
    relay.signal("TERM");
    assert_eq!(relay.wait_exit().await.code(), Some(0));
    let took = begin.elapsed();
    assert!(took >= Duration::from_secs(2), "stopped after {took:?}, within the grace period");
    let log = relay.whole_log();
    assert!(log.contains("\"redeliveries\":3"), "{log}");

    // Resume the broker only for as long as the next relay needs to start.
    kafka.signal(broker, "CONT");
    let mut relay = Relay::streaming(&fixture.settings).await;
    kafka.signal(broker, "STOP");
    fixture.write_events(4..=4).await;
    // Wait until the relay has read event 4, after the three redelivered ones. Without an
    // unacknowledged event, it would exit at once.
    let has_read_all =
        |status: &Value| status["events_received"].as_u64().is_some_and(|count| count >= 4);
    relay.wait_status("the fourth event", has_read_all).await;
    relay.signal("TERM");
    relay.wait_state("stopping").await;
    let readyz_status = 503;
    assert_state_and_readiness(&relay, "stopping", readyz_status).await;
    relay.signal("INT");
    // Exit code 1 shows that the second signal ended the relay. After the grace period, the code
    // would be 0.
    assert_eq!(relay.wait_exit().await.code(), Some(1));

    kafka.signal(broker, "CONT");
    let _relay = Relay::streaming(&fixture.settings).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_until("all events", |all| deduplicated_texts(all).len() == 4);
    assert_eq!(deduplicated_texts(reader.records()), payloads(1..=4));
}

/// Waits until the relay has read exactly this many events from PostgreSQL.
async fn wait_received(relay: &Relay, events: f64) {
    super::wait_metric(relay, "pgoutbox_events_received_total", &[], events).await;
}

/// A dropped payload column halts the relay within a transaction, whose commit it therefore never
/// reaches. The relay must stop without waiting for it, and must log that the transaction is
/// unfinished.
async fn a_stop_does_not_wait_for_a_transaction_that_cannot_be_read(server: Server) {
    let fixture = Fixture::new(server, "within").await;
    let long_grace = fixture.settings.clone().with("grace_period", "1h");

    let sql = fixture.database.sql();
    sql.run("BEGIN").await;
    fixture.write_events(1..=1).await;
    sql.run("ALTER TABLE outbox DROP payload, ADD body jsonb").await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, body)
                  VALUES ('order', 'a', 'happened', '{}')";
    sql.run(insert).await;
    sql.run("COMMIT").await;

    // The relay starts only after the migration. A running one would open a new session when it
    // noticed the migration, so the stop could come between two sessions instead of within the
    // transaction.
    let mut relay = Relay::start(&long_grace);
    // Waiting for event 1 ensures that the relay is really within the transaction.
    wait_received(&relay, 1.0).await;
    relay.wait_state("halted").await;
    assert!(relay.terminate().await.success());
    let log = relay.whole_log();
    assert!(log.contains("stopped within a transaction"), "{log}");
}
