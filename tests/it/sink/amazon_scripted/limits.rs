//! Tests events that reach or break the limits of an SQS message. Its body must not be empty or
//! contain certain characters, such as U+FFFF. It can have ten attributes, of which the relay
//! reserves one for a resend or a dead letter, so an event may have nine headers.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::server::Answer;
use super::wire::EntryResult;
use super::{ORDERS, set_up, set_up_with_route};
use crate::common::amazon::Service;
use crate::support::{Relay, code_spans, list_parked, wait_until};

const NO_PADDING: usize = 0;

#[tokio::test(flavor = "multi_thread")]
async fn a_forbidden_character_is_parked_until_its_fix_is_applied() {
    let body = deliver_after_printed_fix("to_jsonb(chr(65535))", "sinks.out.sqs").await;
    assert_eq!(STANDARD.decode(body).unwrap(), "\"\u{FFFF}\"".as_bytes());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_null_payload_is_parked_until_its_fix_is_applied() {
    let body = deliver_after_printed_fix("NULL", "routes.0").await;
    assert_eq!(serde_json::from_str::<Value>(&body).unwrap(), json!({"payload": null}));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_with_ten_headers_is_parked_and_loses_none() {
    let route = json!({"queue": ORDERS, "headers_from": "headers"});
    let (server, outbox) = set_up_with_route(Service::Sqs, route).await;
    let relay = Relay::streaming(&outbox.settings).await;
    let headers = headers_for_total(10);
    // Event 0 has too many headers, and event 1 of the same key waits behind it. Event 2 has
    // another key, so it is delivered first.
    outbox.insert_with_padding_and_headers("a", 0, NO_PADDING, headers.clone()).await;
    outbox.database.insert("order", "a", 1).await;
    outbox.database.insert("order", "b", 2).await;
    outbox.wait_settled_with_parked([0, 1]).await;

    let parked = list_parked(&outbox.settings, &[]).remove(0);
    assert!(parked["fix"].to_string().contains("one header for the whole column"), "{parked}");
    let route = json!({"queue": ORDERS, "headers": {"all": "${headers}"}});
    relay.reload(&outbox.settings.clone().with("routes.0", route));
    outbox.wait_settled_with_parked([]).await;

    assert_eq!(server.numbers(ORDERS), [2, 0, 1]);
    let fixed = server.messages(ORDERS).remove(1);
    assert_eq!(serde_json::from_str::<Value>(&fixed.attributes["all"]).unwrap(), headers);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_and_a_dead_letter_keep_all_nine_headers() {
    let route =
        json!({"queue": ORDERS, "headers_from": "headers", "dead_letter": {"queue": "dead.fifo"}});
    let (server, outbox) = set_up_with_route(Service::Sqs, route).await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert_with_padding_and_headers("a", 0, NO_PADDING, headers_for_total(9)).await;
    outbox.wait_settled_with_parked([]).await;

    Relay::run_command_line(&outbox.settings, "pgoutbox resend --all");
    let mut resent =
        wait_until("the resend", async || server.messages(ORDERS).get(1).cloned()).await;
    let original = server.messages(ORDERS).remove(0);
    assert_eq!(original.attributes.len(), 9);
    assert!(resent.attributes.remove("pgoutbox-resent").is_some(), "{resent:?}");
    assert_eq!(resent.attributes, original.attributes);
    assert_ne!(resent.deduplication_id, original.deduplication_id);

    // From now on, the queue of orders rejects every event, so the next one becomes a dead letter.
    server.answer_with(|call| {
        if call.destination == ORDERS {
            Answer::per_entry(call, |_| EntryResult::Rejected("InvalidMessageContents"))
        } else {
            Answer::accept_all(call)
        }
    });
    outbox.insert_with_padding_and_headers("b", 1, NO_PADDING, headers_for_total(9)).await;
    let mut dead = wait_until("the dead letter", async || server.messages("dead.fifo").pop()).await;
    let cause = dead.attributes.remove("pgoutbox-dead-letter").unwrap();
    let cause: Value = serde_json::from_str(&cause).unwrap();
    assert_eq!(cause["pgoutbox-code"], "InvalidMessageContents");
    assert_eq!(cause["pgoutbox-target"], ORDERS);
    assert!(dead.attributes.keys().eq(original.attributes.keys()), "{dead:?}");
}

/// Commits an event with the payload `payload_sql`, which must be parked unsent. Adds the setting
/// in its fix to the configuration's `section`, and returns the body that is then delivered.
async fn deliver_after_printed_fix(payload_sql: &str, section: &str) -> String {
    let (server, outbox) = set_up(Service::Sqs).await;
    let relay = Relay::streaming(&outbox.settings).await;
    let insert = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         VALUES ('order', 'a', 'happened', {payload_sql})"
    );
    outbox.database.sql().run(&insert).await;
    let parked =
        wait_until("the parked event", async || list_parked(&outbox.settings, &[]).pop()).await;
    assert!(server.batches().is_empty());

    let setting = code_spans(parked["fix"].as_str().unwrap()).remove(0);
    let (key, yaml) = setting.split_once(": ").unwrap();
    let value: Value = serde_saphyr::from_str(yaml).unwrap();
    relay.reload(&outbox.settings.clone().with(&format!("{section}.{key}"), value));
    wait_until("the message", async || server.messages(ORDERS).pop()).await.body
}

/// Returns a value for the column `headers` with which an event has `total` headers, including `id`
/// and `eventType`.
fn headers_for_total(total: u32) -> Value {
    (2..total).map(|n| (format!("h{n}"), "value")).collect()
}
