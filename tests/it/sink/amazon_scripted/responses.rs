//! Tests that no response to a batch loses or reorders an event.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::server::{Answer, ScriptedServer};
use super::wire::EntryResult;
use super::{ORDERS, set_up, set_up_with_route};
use crate::common::amazon::Service;
use crate::support::sink_outbox::assert_complete_and_ordered;
use crate::support::{Relay, list_parked};

const BACKLOG_EVENTS: u32 = 100;

#[tokio::test(flavor = "multi_thread")]
async fn throttled_and_failed_calls_are_repeated() {
    for (service, throttled) in [(Service::Sqs, "RequestThrottled"), (Service::Sns, "Throttling")] {
        let (server, outbox) = set_up(service).await;
        let mut failures = [
            Answer::Error(400, throttled),
            Answer::Error(500, "InternalFailure"),
            Answer::Unreadable,
        ]
        .into_iter();
        server.answer_with(move |call| failures.next().unwrap_or_else(|| Answer::accept_all(call)));
        outbox.insert_many(0..BACKLOG_EVENTS).await;

        // With `refused: drop`, the test loses an event if the sink wrongly blames it for the
        // failed call.
        let _relay = Relay::start(&outbox.settings.clone().with("routes.0.refused", "drop"));
        outbox.wait_settled_with_parked([]).await;
        assert_backlog_delivered_once(&server);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_failed_and_missing_entries_of_a_batch_are_repeated() {
    for service in [Service::Sqs, Service::Sns] {
        let (server, outbox) = set_up(service).await;
        // These events fail at their first attempt only. With `InBothLists`, the response lists the
        // event as both successful and failed.
        let mut first_results = BTreeMap::from([
            (3, EntryResult::InternalError),
            (17, EntryResult::Missing),
            (25, EntryResult::InBothLists),
            (48, EntryResult::Rejected("ThrottlingException")),
        ]);
        server.answer_with(move |call| {
            Answer::per_entry(call, |entry| {
                first_results.remove(&entry.number()).unwrap_or(EntryResult::Accepted)
            })
        });
        outbox.insert_many(0..BACKLOG_EVENTS).await;

        let _relay = Relay::start(&outbox.settings);
        outbox.wait_settled_with_parked([]).await;
        assert_backlog_delivered_once(&server);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_is_refused_whole_is_sent_entry_by_entry() {
    let (server, outbox) = set_up(Service::Sqs).await;
    server.answer_with(|call| match call.entries.as_slice() {
        [entry] if entry.number() != 65 => Answer::accept_all(call),
        _ => Answer::Error(400, "BatchRequestTooLong"),
    });
    outbox.insert_many(0..BACKLOG_EVENTS).await;

    // Event 65 is refused even alone, and is parked. Event 85 has the same key, and waits behind
    // it.
    let _relay = Relay::start(&outbox.settings);
    outbox.wait_settled_with_parked([65, 85]).await;

    server.answer_with(Answer::accept_all);
    outbox.wait_settled_with_parked([]).await;
    assert_backlog_delivered_once(&server);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_queue_does_not_hold_back_a_healthy_one() {
    // A missing queue must park its events, even under `refused: drop`.
    let route = json!({"queue": "${aggregate_type}.fifo", "refused": "drop"});
    let (server, outbox) = set_up_with_route(Service::Sqs, route).await;
    server.fail("mail.fifo", "QueueDoesNotExist");
    let _relay = Relay::streaming(&outbox.settings).await;

    outbox.database.insert("mail", "a", 0).await;
    outbox.database.insert("mail", "a", 1).await;
    outbox.database.insert("order", "b", 2).await;
    outbox.wait_settled_with_parked([0, 1]).await;
    assert_eq!(server.numbers(ORDERS), [2]);
    let parked = list_parked(&outbox.settings, &[]).remove(0);
    assert!(parked["fix"].to_string().contains("create the queue"), "{parked}");

    server.stop_failing();
    outbox.wait_settled_with_parked([]).await;
    assert_eq!(server.numbers("mail.fifo"), [0, 1]);
}

/// Asserts that each event was accepted once and in order, in valid batches, and that all its
/// attempts had one deduplication ID.
fn assert_backlog_delivered_once(server: &ScriptedServer) {
    let numbers = server.numbers(ORDERS);
    assert_complete_and_ordered(&numbers, BACKLOG_EVENTS);
    assert_eq!(numbers.len(), BACKLOG_EVENTS as usize, "an accepted event was sent again");

    let batches = server.batches();
    let largest_batch = batches.iter().map(|batch| batch.entries.len()).max().unwrap();
    // Both services allow ten entries per batch.
    assert!((2..=10).contains(&largest_batch), "the largest batch has {largest_batch} entries");

    let mut deduplication_ids = BTreeSet::new();
    for batch in &batches {
        let groups = BTreeSet::from_iter(batch.entries.iter().map(|entry| &entry.group));
        assert_eq!(groups.len(), batch.entries.len(), "a batch repeats a key");
        deduplication_ids.extend(batch.entries.iter().map(|entry| &entry.deduplication_id));
    }
    assert_eq!(deduplication_ids.len(), numbers.len(), "not one deduplication ID per event");
}
