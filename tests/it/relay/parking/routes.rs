//! Tests the route settings `refused` and `dead_letter`, which decide whether a poison event halts the relay, is dropped
//! or becomes a dead letter. Also tests events that match no route. Each event is identified by the number in its payload.

use serde_json::{Value, json};

use super::{REFUSES, Scene, TAKES_SMALL, number};
use crate::support::{Relay, Server, listed, parked};

quick!(a_dead_letter_says_why_and_where_it_should_have_gone);
on_postgres!(
    a_route_that_halts_keeps_the_position_until_somebody_decides,
    a_route_that_drops_goes_on_without_what_is_refused_for_good,
    a_mistake_at_a_topic_drops_and_buries_nothing,
    what_waited_is_dropped_or_buried_once_it_is_refused_for_good,
    what_waited_is_buried_in_the_table_without_a_target,
    without_a_target_dead_letters_stay_in_the_table,
    an_event_without_a_route_waits_for_one
);

/// With `refused: halt`, nothing is parked. Skipping the event ends the halt without a restart.
async fn a_route_that_halts_keeps_the_position_until_somebody_decides(server: Server) {
    let mut fixture = Scene::new(server, "halt").await;
    fixture.topics.configure("order", &TAKES_SMALL).await;
    // The witness slot is a second slot, from which the test reads the end LSN of each transaction.
    fixture.database.create_witness().await;
    let settings = fixture.settings.clone().with("routes.0.refused", "halt");
    let mut relay = Relay::streaming(&settings).await;

    fixture.write_big("order", "a", 1).await;
    fixture.write("order", "a", 2..=2).await;
    fixture.write("order", "b", 3..=3).await;
    relay.wait_state("halted").await;
    fixture.reads("order", [3]);
    let id = fixture.database.id(1).await;
    let status = relay.status().await.unwrap();
    assert!(status["reason"].as_str().unwrap().contains(&id), "{status}");

    let end = fixture.database.commit_ends().await[0];
    let assert_unconfirmed = async || {
        let confirmed = fixture.database.confirmed().await;
        assert!(confirmed.is_none_or(|lsn| lsn < end));
    };
    fixture.database.over_replies(2, async |_| assert_unconfirmed().await).await;
    assert!(fixture.database.parked("parked").await.is_empty());

    parked(&settings, &["skip", "--id", &id, "--reason", "a test"]);
    fixture.reads("order", [3, 2]);
    relay.wait_state("streaming").await;
    fixture.all_is_confirmed().await;
}

async fn a_route_that_drops_goes_on_without_what_is_refused_for_good(server: Server) {
    let mut fixture = Scene::new(server, "drop").await;
    fixture.topics.configure("order", &TAKES_SMALL).await;
    let settings = fixture.settings.clone().with("routes.0.refused", "drop");
    let mut relay = Relay::streaming(&settings).await;
    fixture.write("order", "a", 1..=1).await;
    fixture.write_big("order", "a", 2).await;
    fixture.write("order", "a", 3..=3).await;
    fixture.reads("order", [1, 3]);
    fixture.all_is_confirmed().await;
    relay.wait_for_log(&["WARN", &fixture.database.id(2).await]).await;
    assert!(listed(&settings, &[]).is_empty());
}

/// A topic that rejects everything can be fixed, so its events are not poison events and are parked under either policy.
async fn a_mistake_at_a_topic_drops_and_buries_nothing(server: Server) {
    let mut fixture = Scene::new(server, "mistake").await;
    let topic = |topic_suffix| json!(fixture.topics.name(topic_suffix));
    let dead_letter = json!({"topic": topic("dead")});
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "topic": topic("order"), "refused": "drop"},
        {"match": {"aggregate_type": "refund"}, "topic": topic("refund"), "dead_letter": dead_letter},
    ]);
    let settings = fixture.settings.clone().with("routes", routes);
    // The topic has 1 partition and a replication factor of 1.
    fixture.topics.create("dead", 1, 1, &[]).await;
    for topic_suffix in ["order", "refund"] {
        fixture.topics.configure(topic_suffix, &REFUSES).await;
    }

    let _relay = Relay::streaming(&settings).await;
    fixture.write("order", "a", 1..=3).await;
    fixture.write("refund", "a", 4..=6).await;
    fixture.database.wait_parked(1..=6).await;

    for topic_suffix in ["order", "refund"] {
        // An empty list restores the topic's default settings, so that it accepts every event.
        fixture.topics.configure(topic_suffix, &[]).await;
    }
    parked(&settings, &["retry", "--all"]);
    fixture.reads("order", 1..=3);
    fixture.reads("refund", 4..=6);
    assert!(fixture.has("dead").is_empty());
}

/// The events are parked while their topics reject everything. Events 1 and 3 then turn out to be too large.
async fn what_waited_is_dropped_or_buried_once_it_is_refused_for_good(server: Server) {
    let mut fixture = Scene::with_short_waits(server, "late").await;
    let topic = |topic_suffix| json!(fixture.topics.name(topic_suffix));
    let dead_letter = json!({"topic": topic("dead")});
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "topic": topic("order"), "refused": "drop"},
        {"match": {"aggregate_type": "refund"}, "topic": topic("refund"), "dead_letter": dead_letter},
    ]);
    let settings = fixture.settings.clone().with("routes", routes);
    fixture.topics.create("dead", 1, 1, &[]).await;
    for topic_suffix in ["order", "refund"] {
        fixture.topics.configure(topic_suffix, &REFUSES).await;
    }

    let _relay = Relay::streaming(&settings).await;
    fixture.write_big("order", "a", 1).await;
    fixture.write("order", "a", 2..=2).await;
    fixture.write_big("refund", "a", 3).await;
    fixture.write("refund", "a", 4..=4).await;
    fixture.database.wait_parked(1..=4).await;

    for topic_suffix in ["order", "refund"] {
        fixture.topics.configure(topic_suffix, &TAKES_SMALL).await;
    }
    fixture.reads("order", [2]);
    fixture.reads("refund", [4]);
    fixture.reads("dead", [3]);
    // Wait until no event is parked.
    fixture.database.wait_parked([]).await;
}

/// The key's next event must then be delivered, even though no other activity wakes the relay.
async fn what_waited_is_buried_in_the_table_without_a_target(server: Server) {
    let mut fixture = Scene::with_short_waits(server, "grave").await;
    fixture.topics.configure("order", &REFUSES).await;
    let settings = fixture.settings.clone().with("routes.0.refused", "dead_letter");
    let _relay = Relay::streaming(&settings).await;
    fixture.write_big("order", "a", 1).await;
    fixture.write("order", "a", 2..=2).await;
    fixture.database.wait_parked(1..=2).await;

    fixture.topics.configure("order", &TAKES_SMALL).await;
    fixture.reads("order", [2]);
    fixture.database.wait_parked([]).await;
    assert_eq!(fixture.database.parked("dead").await, [1]);
}

async fn a_dead_letter_says_why_and_where_it_should_have_gone(server: Server) {
    let mut fixture = Scene::new(server, "letter").await;
    fixture.topics.configure("order", &TAKES_SMALL).await;
    fixture.topics.create("dead", 1, 1, &[]).await;
    let dead_letter_topic = fixture.topics.name("dead");
    let settings =
        fixture.settings.clone().with("routes.0.dead_letter", json!({"topic": dead_letter_topic}));
    let _relay = Relay::streaming(&settings).await;
    fixture.write_big("order", "a", 1).await;
    fixture.write("order", "a", 2..=2).await;
    fixture.reads("order", [2]);
    fixture.reads("dead", [1]);
    fixture.all_is_confirmed().await;

    let id = fixture.database.id(1).await;
    let records = fixture.reader.records();
    let letter = records.iter().find(|record| record.topic == dead_letter_topic).unwrap();
    assert_eq!(letter.key.as_deref(), Some(b"a".as_slice()));
    assert_eq!(letter.header("id"), Some(&*id));
    assert_eq!(letter.header("eventType"), Some("happened"));
    let header = |name| letter.header(name).unwrap_or_else(|| panic!("{name} in {letter:?}"));
    assert!(header("pgoutbox-code").contains("MSG_SIZE_TOO_LARGE"), "{letter:?}");
    assert!(header("pgoutbox-reason").contains("2000 bytes"), "{letter:?}");
    assert!(header("pgoutbox-target").contains(&fixture.topics.name("order")), "{letter:?}");
    assert!(header("pgoutbox-lsn").contains('/'), "{letter:?}");
    assert!(header("pgoutbox-attempts").parse::<u32>().unwrap() >= 1, "{letter:?}");
}

/// The dead letter stays in `pgoutbox.parked` until an operator retries it.
async fn without_a_target_dead_letters_stay_in_the_table(server: Server) {
    let mut fixture = Scene::new(server, "dead").await;
    fixture.topics.configure("order", &TAKES_SMALL).await;
    let settings = fixture.settings.clone().with("routes.0.refused", "dead_letter");
    let _relay = Relay::streaming(&settings).await;
    fixture.write_big("order", "a", 1).await;
    fixture.write("order", "a", 2..=2).await;
    fixture.reads("order", [2]);
    fixture.all_is_confirmed().await;
    assert_eq!(fixture.database.parked("dead").await, [1]);

    fixture.topics.configure("order", &[]).await;
    parked(&settings, &["retry", "--id", &fixture.database.id(1).await]);
    fixture.reads("order", [2, 1]);
    crate::support::wait_until("an empty table", async || {
        fixture.database.parked("dead").await.is_empty().then_some(())
    })
    .await;
}

/// The relay parks the row rather than a routed message, so a route that is added later applies to it.
async fn an_event_without_a_route_waits_for_one(server: Server) {
    let mut fixture = Scene::with_short_waits(server, "route").await;
    let route = |topic_suffix| json!({"match": {"aggregate_type": topic_suffix}, "topic": fixture.topics.name(topic_suffix)});
    let settings = fixture.settings.clone().with("routes", json!([route("order")]));
    let with_both_routes =
        fixture.settings.clone().with("routes", json!([route("order"), route("refund")]));

    let mut relay = Relay::streaming(&settings).await;
    fixture.write("refund", "a", 1..=2).await;
    fixture.write("order", "a", 3..=3).await;
    fixture.reads("order", [3]);
    fixture.database.wait_parked([1, 2]).await;
    fixture.all_is_confirmed().await;
    assert_eq!(relay.state().await.as_deref(), Some("streaming"));
    let is_unrouted = |status: &Value| status["parked"]["obstacles"][0]["code"] == "unmatched";
    relay.wait_status("the missing route", is_unrouted).await;

    relay.reload(&with_both_routes);
    fixture.write("refund", "a", 4..=4).await;
    fixture.reads("refund", [1, 2, 4]);
    assert_eq!(number(fixture.reader.records()[0].text()), 3);
}
