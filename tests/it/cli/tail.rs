//! Tests that `pgoutbox tail` shows the messages that a relay would send, without changing its slot
//! or stored state.
//!
//! The only sink of `Settings::stdout` is named `out`.
//!
//! In the JSON of `tail`, `not_sent` says why an event would not be sent, and `then` says what the
//! relay would do as a result.

use std::process::Output;

use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use crate::support::Lsn;
use crate::support::{Database, Relay, Server, Settings, wait_until};

in_fast_suite!(tail_shows_new_events_and_needs_no_broker);
on_postgres!(tail_shows_what_a_relay_has_not_confirmed_and_leaves_its_slot_alone);

/// Counts the temporary slots that are ready to stream.
const COUNT_TEMPORARY_SLOTS: &str = "SELECT count(*) FROM pg_replication_slots
                         WHERE temporary AND database = current_database()
                           AND confirmed_flush_lsn IS NOT NULL";

async fn tail_shows_what_a_relay_has_not_confirmed_and_leaves_its_slot_alone(server: Server) {
    let database = Database::create(server, "tail").await;
    database.create_outbox().await;
    let routes = json!([
        {"match": {"aggregate_type": "noise"}, "drop": true},
        {"match": {"aggregate_type": "order"}, "headers": {"n": "1"}},
    ]);
    let settings = Settings::stdout(&database).with("routes", routes).with("on_unmatched", "halt");
    Relay::init(&settings, &database.admin_url());
    // The first event matches no route, the second is dropped, and the third would be sent.
    database.insert("strange", "a", 1).await;
    database.insert("noise", "a", 3).await;
    database.insert("order", "b", 2).await;

    let state = async || {
        let relay_row = database.sql().value("SELECT to_jsonb(relay) FROM pgoutbox.relay").await;
        (relay_row, database.confirmed().await)
    };
    let before = state().await;
    // This closure checks how `tail` shows the three events, and returns the LSN of the unmatched
    // one.
    let check_tail_output = || {
        let output = Relay::command(&settings, "tail", &["--unconfirmed", "-n", "3", "--json"]);
        let [unmatched, noise, order] = &parse_printed_events(&output)[..] else {
            panic!("{output:?}")
        };
        let reason = unmatched["not_sent"].as_str().unwrap();
        assert!(reason.contains("no route matches it"), "{reason}");
        let consequence = "the relay halts, and the later events of its ordering key wait";
        assert_eq!(unmatched["then"], consequence);
        assert_eq!(noise["not_sent"], "its route drops it");
        assert_eq!((&order["sink"], &order["key"]), (&json!("out"), &json!("b")));
        assert_eq!(order["topic"], "outbox.event.order");
        assert_eq!(order["headers"]["n"], "1", "the route's constant header is missing");
        unmatched["lsn"].as_str().unwrap().parse::<Lsn>().unwrap()
    };
    check_tail_output();
    assert_eq!(state().await, before);

    // `tail` also works while a relay uses the slot. The relay halts at the unmatched event, so all
    // three stay unconfirmed.
    let mut relay = Relay::start(&settings);
    relay.wait_state("halted").await;
    let unmatched_lsn = check_tail_output();
    assert!(database.confirmed().await.unwrap() <= unmatched_lsn);
    let output = Relay::command(&settings, "tail", &["--unconfirmed", "-n", "1", "--key", "b"]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("out: topic outbox.event.order, key b\n"), "{text}");
    assert!(text.contains("payload     {\"n\": 2}\n"), "{text}");
}

async fn tail_shows_new_events_and_needs_no_broker(server: Server) {
    let database = Database::create(server, "tail").await;
    database.create_outbox().await;
    database.insert("order", "a", 1).await;
    // No broker listens at this address, and the relay's slot does not exist.
    let sinks = json!({"events": {"kafka": {"brokers": ["127.0.0.1:1"]}}});
    let settings = Settings::stdout(&database)
        .with("source.postgres.url", database.admin_url())
        .with("sinks", sinks);
    // Without `--unconfirmed`, `tail` shows only new events, and so omits event 1.
    let ended = Relay::command(&settings, "tail", &["--for", "100ms"]);
    assert!(ended.status.success() && ended.stdout.is_empty(), "{ended:?}");

    // Start `tail` again, and insert event 2 once its temporary slot is ready.
    let tail = spawn_blocking(move || Relay::command(&settings, "tail", &["-n", "1", "--json"]));
    let temporary_slot_count = async || database.sql().value(COUNT_TEMPORARY_SLOTS).await.unwrap();
    wait_until("a temporary slot", async || (temporary_slot_count().await == "1").then_some(()))
        .await;
    database.insert("order", "b", 2).await;
    let output = tail.await.unwrap();
    let [event] = &parse_printed_events(&output)[..] else { panic!("{output:?}") };
    assert_eq!((&event["sink"], &event["payload"]), (&json!("events"), &json!("{\"n\": 2}")));
    let log = String::from_utf8(output.stderr).unwrap();
    assert!(log.contains("retains WAL until the process exits"), "{log}");
    wait_until("the slot to go", async || (temporary_slot_count().await == "0").then_some(()))
        .await;
}

fn parse_printed_events(output: &Output) -> Vec<Value> {
    assert!(output.status.success(), "{output:?}");
    let lines = std::str::from_utf8(&output.stdout).unwrap().lines();
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}
