//! Tests the route settings `refused` and `dead_letter`, which decide whether a poison event halts
//! the relay, is dropped or becomes a dead letter. Also tests events that match no route.
//!
//! The poison events are those of `write_large_event`, which exceed their topic's size limit.

use serde_json::{Value, json};

use super::{Fixture, REJECT_ALL_EVENTS, REJECT_LARGE_EVENTS, event_number};
use crate::support::{Relay, Server, list_parked, run_parked_ok};

in_fast_suite!(a_dead_letter_says_why_and_where_it_should_have_gone);
on_postgres!(
    a_halting_route_confirms_nothing_until_the_event_is_skipped,
    a_dropping_route_continues_past_a_poison_event,
    a_misconfigured_topic_causes_no_drops_or_dead_letters,
    the_policy_of_a_route_also_applies_to_parked_poison_events,
    a_parked_poison_event_becomes_a_stored_dead_letter_without_a_dead_letter_topic,
    dead_letters_are_stored_if_they_have_no_topic,
    an_event_without_a_route_waits_for_one
);

/// With `refused: halt`, nothing is parked. Skipping the event ends the halt without a restart.
async fn a_halting_route_confirms_nothing_until_the_event_is_skipped(server: Server) {
    let mut fixture = Fixture::new(server, "halt").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    fixture.database.create_witness_slot().await;
    let settings = fixture.settings.clone().with("routes.0.refused", "halt");
    let mut relay = Relay::streaming(&settings).await;

    fixture.write_large_event("order", "a", 1).await;
    fixture.write_events("order", "a", 2..=2).await;
    fixture.write_events("order", "b", 3..=3).await;
    relay.wait_state("halted").await;
    fixture.assert_delivered("order", [3]);
    let id = fixture.database.event_id(1).await;
    let status = relay.status().await.unwrap();
    assert!(status["reason"].as_str().unwrap().contains(&id), "{status}");

    // The transaction of event 1 must stay unconfirmed while the relay sends two more status
    // updates to PostgreSQL.
    let end = fixture.database.commit_end_lsns().await[0];
    let assert_unconfirmed = async || {
        let confirmed = fixture.database.confirmed().await;
        assert!(confirmed.is_none_or(|lsn| lsn < end), "the halted event was confirmed");
    };
    let status_updates = 2;
    fixture
        .database
        .check_during_status_updates(status_updates, async |_| assert_unconfirmed().await)
        .await;
    assert!(fixture.database.parked_numbers("parked").await.is_empty());

    run_parked_ok(&settings, &["skip", "--id", &id, "--reason", "a test"]);
    fixture.assert_delivered("order", [3, 2]);
    relay.wait_state("streaming").await;
    fixture.wait_all_confirmed().await;
}

async fn a_dropping_route_continues_past_a_poison_event(server: Server) {
    let mut fixture = Fixture::new(server, "drop").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let settings = fixture.settings.clone().with("routes.0.refused", "drop");
    let mut relay = Relay::streaming(&settings).await;
    fixture.write_events("order", "a", 1..=1).await;
    fixture.write_large_event("order", "a", 2).await;
    fixture.write_events("order", "a", 3..=3).await;
    fixture.assert_delivered("order", [1, 3]);
    fixture.wait_all_confirmed().await;
    relay.wait_for_log(&["WARN", &fixture.database.event_id(2).await]).await;
    assert!(list_parked(&settings, &[]).is_empty());
}

/// If a topic rejects every event, the fault lies with the topic, and the events are not poison
/// events. They must be parked, even on a route that drops poison events or sends them to a
/// dead-letter topic.
async fn a_misconfigured_topic_causes_no_drops_or_dead_letters(server: Server) {
    let mut fixture = Fixture::new(server, "mistake").await;
    let topic = |topic_suffix| json!(fixture.topics.name(topic_suffix));
    let dead_letter = json!({"topic": topic("dead")});
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "topic": topic("order"), "refused": "drop"},
        {"match": {"aggregate_type": "refund"}, "topic": topic("refund"), "dead_letter": dead_letter},
    ]);
    let settings = fixture.settings.clone().with("routes", routes);
    fixture.topics.create("dead", /* partitions */ 1, /* replicas */ 1, &[]).await;
    for topic_suffix in ["order", "refund"] {
        fixture.topics.configure(topic_suffix, &REJECT_ALL_EVENTS).await;
    }

    let _relay = Relay::streaming(&settings).await;
    fixture.write_events("order", "a", 1..=3).await;
    fixture.write_events("refund", "a", 4..=6).await;
    fixture.database.wait_parked(1..=6).await;

    for topic_suffix in ["order", "refund"] {
        fixture.topics.configure(topic_suffix, &[]).await;
    }
    run_parked_ok(&settings, &["retry", "--all"]);
    fixture.assert_delivered("order", 1..=3);
    fixture.assert_delivered("refund", 4..=6);
    assert!(fixture.delivered_numbers("dead").is_empty());
}

/// The events are parked while their topics reject everything. Events 1 and 3 then turn out to be
/// too large.
async fn the_policy_of_a_route_also_applies_to_parked_poison_events(server: Server) {
    let mut fixture = Fixture::with_short_waits(server, "late").await;
    let topic = |topic_suffix| json!(fixture.topics.name(topic_suffix));
    let dead_letter = json!({"topic": topic("dead")});
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "topic": topic("order"), "refused": "drop"},
        {"match": {"aggregate_type": "refund"}, "topic": topic("refund"), "dead_letter": dead_letter},
    ]);
    let settings = fixture.settings.clone().with("routes", routes);
    fixture.topics.create("dead", /* partitions */ 1, /* replicas */ 1, &[]).await;
    for topic_suffix in ["order", "refund"] {
        fixture.topics.configure(topic_suffix, &REJECT_ALL_EVENTS).await;
    }

    let _relay = Relay::streaming(&settings).await;
    fixture.write_large_event("order", "a", 1).await;
    fixture.write_events("order", "a", 2..=2).await;
    fixture.write_large_event("refund", "a", 3).await;
    fixture.write_events("refund", "a", 4..=4).await;
    fixture.database.wait_parked(1..=4).await;

    for topic_suffix in ["order", "refund"] {
        fixture.topics.configure(topic_suffix, &REJECT_LARGE_EVENTS).await;
    }
    fixture.assert_delivered("order", [2]);
    fixture.assert_delivered("refund", [4]);
    fixture.assert_delivered("dead", [3]);
    fixture.database.wait_parked([]).await;
}

/// The parked event 1 turns out to be too large, and stays in `pgoutbox.parked` as a dead letter.
/// The key's next event must then be delivered, even though no other activity wakes the relay.
async fn a_parked_poison_event_becomes_a_stored_dead_letter_without_a_dead_letter_topic(
    server: Server,
) {
    let mut fixture = Fixture::with_short_waits(server, "grave").await;
    fixture.topics.configure("order", &REJECT_ALL_EVENTS).await;
    let settings = fixture.settings.clone().with("routes.0.refused", "dead_letter");
    let _relay = Relay::streaming(&settings).await;
    fixture.write_large_event("order", "a", 1).await;
    fixture.write_events("order", "a", 2..=2).await;
    fixture.database.wait_parked(1..=2).await;

    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    fixture.assert_delivered("order", [2]);
    fixture.database.wait_parked([]).await;
    assert_eq!(fixture.database.parked_numbers("dead").await, [1]);
}

async fn a_dead_letter_says_why_and_where_it_should_have_gone(server: Server) {
    let mut fixture = Fixture::new(server, "letter").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    fixture.topics.create("dead", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let dead_letter_topic = fixture.topics.name("dead");
    let settings =
        fixture.settings.clone().with("routes.0.dead_letter", json!({"topic": dead_letter_topic}));
    let _relay = Relay::streaming(&settings).await;
    fixture.write_large_event("order", "a", 1).await;
    fixture.write_events("order", "a", 2..=2).await;
    fixture.assert_delivered("order", [2]);
    fixture.assert_delivered("dead", [1]);
    fixture.wait_all_confirmed().await;

    let id = fixture.database.event_id(1).await;
    let records = fixture.reader.records();
    let letter = records.iter().find(|record| record.topic == dead_letter_topic).unwrap();
    assert_eq!(letter.key.as_deref(), Some(b"a".as_slice()));
    assert_eq!(letter.header("id"), Some(&*id));
    assert_eq!(letter.header("eventType"), Some("happened"));
    let header = |name| letter.header(name).unwrap_or_else(|| panic!("{name} in {letter:?}"));
    assert!(header("pgoutbox-code").contains("MSG_SIZE_TOO_LARGE"), "{letter:?}");
    // The reason names the size limit that `REJECT_LARGE_EVENTS` sets.
    assert!(header("pgoutbox-reason").contains("2000 bytes"), "{letter:?}");
    assert!(header("pgoutbox-target").contains(&fixture.topics.name("order")), "{letter:?}");
    // An LSN is written with a slash, as in `0/1B50E58`.
    assert!(header("pgoutbox-lsn").contains('/'), "{letter:?}");
    assert!(header("pgoutbox-attempts").parse::<u32>().unwrap() >= 1, "{letter:?}");
}

/// The dead letter stays in `pgoutbox.parked` until an operator retries it.
async fn dead_letters_are_stored_if_they_have_no_topic(server: Server) {
    let mut fixture = Fixture::new(server, "dead").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let settings = fixture.settings.clone().with("routes.0.refused", "dead_letter");
    let _relay = Relay::streaming(&settings).await;
    fixture.write_large_event("order", "a", 1).await;
    fixture.write_events("order", "a", 2..=2).await;
    fixture.assert_delivered("order", [2]);
    fixture.wait_all_confirmed().await;
    assert_eq!(fixture.database.parked_numbers("dead").await, [1]);

    fixture.topics.configure("order", &[]).await;
    run_parked_ok(&settings, &["retry", "--id", &fixture.database.event_id(1).await]);
    fixture.assert_delivered("order", [2, 1]);
    crate::support::wait_until("an empty table", async || {
        fixture.database.parked_numbers("dead").await.is_empty().then_some(())
    })
    .await;
}

/// The relay parks the row rather than a routed message, so a route that is added later applies to
/// it.
async fn an_event_without_a_route_waits_for_one(server: Server) {
    let mut fixture = Fixture::with_short_waits(server, "route").await;
    let route = |topic_suffix| json!({"match": {"aggregate_type": topic_suffix}, "topic": fixture.topics.name(topic_suffix)});
    let settings = fixture.settings.clone().with("routes", json!([route("order")]));
    let with_both_routes =
        fixture.settings.clone().with("routes", json!([route("order"), route("refund")]));

    let mut relay = Relay::streaming(&settings).await;
    fixture.write_events("refund", "a", 1..=2).await;
    fixture.write_events("order", "a", 3..=3).await;
    fixture.assert_delivered("order", [3]);
    fixture.database.wait_parked([1, 2]).await;
    fixture.wait_all_confirmed().await;
    assert_eq!(relay.state().await.as_deref(), Some("streaming"));
    let is_unrouted = |status: &Value| status["parked"]["obstacles"][0]["code"] == "unmatched";
    relay.wait_status("the missing route", is_unrouted).await;

    relay.reload(&with_both_routes);
    fixture.write_events("refund", "a", 4..=4).await;
    fixture.assert_delivered("refund", [1, 2, 4]);
    // Event 3 was the first record overall, so it did not wait for the earlier events without a
    // route.
    assert_eq!(event_number(fixture.reader.records()[0].text()), 3);
}
