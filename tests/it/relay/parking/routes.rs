//! What becomes of a refused event is each route's choice.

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

/// As every relay did before it could park; the way out needs no restart.
async fn a_route_that_halts_keeps_the_position_until_somebody_decides(server: Server) {
    let mut scene = Scene::new(server, "halt").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    scene.database.create_witness().await;
    let settings = scene.settings.clone().with("routes.0.refused", "halt");
    let mut relay = Relay::streaming(&settings).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=2).await;
    scene.write("order", "b", 3..=3).await;
    relay.wait_state("halted").await;
    scene.reads("order", [3]);
    let id = scene.database.id(1).await;
    let status = relay.status().await.unwrap();
    assert!(status["reason"].as_str().unwrap().contains(&id), "{status}");
    let end = scene.database.commit_ends().await[0];
    scene
        .database
        .over_replies(2, async |_| assert!(scene.database.confirmed().await < Some(end)))
        .await;
    assert!(scene.database.parked("parked").await.is_empty());

    parked(&settings, &["skip", "--id", &id, "--reason", "a test"]);
    scene.reads("order", [3, 2]);
    relay.wait_state("streaming").await;
    scene.all_is_confirmed().await;
}

async fn a_route_that_drops_goes_on_without_what_is_refused_for_good(server: Server) {
    let mut scene = Scene::new(server, "drop").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let settings = scene.settings.clone().with("routes.0.refused", "drop");
    let mut relay = Relay::streaming(&settings).await;
    scene.write("order", "a", 1..=1).await;
    scene.write_big("order", "a", 2).await;
    scene.write("order", "a", 3..=3).await;
    scene.reads("order", [1, 3]);
    scene.all_is_confirmed().await;
    relay.wait_for_log(&["WARN", &scene.database.id(2).await]).await;
    assert!(listed(&settings, &[]).is_empty());
}

/// Only an event can be at fault for good; a topic that takes nothing will be mended.
async fn a_mistake_at_a_topic_drops_and_buries_nothing(server: Server) {
    let mut scene = Scene::new(server, "mistake").await;
    let topic = |word| json!(scene.topics.name(word));
    let dead = json!({"topic": topic("dead")});
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "topic": topic("order"), "refused": "drop"},
        {"match": {"aggregate_type": "refund"}, "topic": topic("refund"), "dead_letter": dead},
    ]);
    let settings = scene.settings.clone().with("routes", routes);
    scene.topics.create("dead", 1, 1, &[]).await;
    for word in ["order", "refund"] {
        scene.topics.configure(word, &REFUSES).await;
    }
    let _relay = Relay::streaming(&settings).await;
    scene.write("order", "a", 1..=3).await;
    scene.write("refund", "a", 4..=6).await;
    scene.database.wait_parked(1..=6).await;
    for word in ["order", "refund"] {
        scene.topics.configure(word, &[]).await;
    }
    parked(&settings, &["retry", "--all"]);
    scene.reads("order", 1..=3);
    scene.reads("refund", 4..=6);
    assert!(scene.has("dead").is_empty());
}

/// The route's choice holds for events from the table as well.
async fn what_waited_is_dropped_or_buried_once_it_is_refused_for_good(server: Server) {
    let mut scene = Scene::with_short_waits(server, "late").await;
    let topic = |word| json!(scene.topics.name(word));
    let dead = json!({"topic": topic("dead")});
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "topic": topic("order"), "refused": "drop"},
        {"match": {"aggregate_type": "refund"}, "topic": topic("refund"), "dead_letter": dead},
    ]);
    let settings = scene.settings.clone().with("routes", routes);
    scene.topics.create("dead", 1, 1, &[]).await;
    for word in ["order", "refund"] {
        scene.topics.configure(word, &REFUSES).await;
    }
    let _relay = Relay::streaming(&settings).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=2).await;
    scene.write_big("refund", "a", 3).await;
    scene.write("refund", "a", 4..=4).await;
    scene.database.wait_parked(1..=4).await;
    for word in ["order", "refund"] {
        scene.topics.configure(word, &TAKES_SMALL).await;
    }
    scene.reads("order", [2]);
    scene.reads("refund", [4]);
    scene.reads("dead", [3]);
    scene.database.wait_parked([]).await;
}

/// Its key goes on, though nothing else is under way.
async fn what_waited_is_buried_in_the_table_without_a_target(server: Server) {
    let mut scene = Scene::with_short_waits(server, "grave").await;
    scene.topics.configure("order", &REFUSES).await;
    let settings = scene.settings.clone().with("routes.0.refused", "dead_letter");
    let _relay = Relay::streaming(&settings).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=2).await;
    scene.database.wait_parked(1..=2).await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    scene.reads("order", [2]);
    scene.database.wait_parked([]).await;
    assert_eq!(scene.database.parked("dead").await, [1]);
}

async fn a_dead_letter_says_why_and_where_it_should_have_gone(server: Server) {
    let mut scene = Scene::new(server, "letter").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    scene.topics.create("dead", 1, 1, &[]).await;
    let dead = scene.topics.name("dead");
    let settings = scene.settings.clone().with("routes.0.dead_letter", json!({"topic": dead}));
    let _relay = Relay::streaming(&settings).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=2).await;
    scene.reads("order", [2]);
    scene.reads("dead", [1]);
    scene.all_is_confirmed().await;

    let id = scene.database.id(1).await;
    let records = scene.reader.records();
    let letter = records.iter().find(|record| record.topic == dead).unwrap();
    assert_eq!(letter.key.as_deref(), Some(b"a".as_slice()));
    assert_eq!(letter.header("id"), Some(&*id));
    assert_eq!(letter.header("eventType"), Some("happened"));
    let header = |name| letter.header(name).unwrap_or_else(|| panic!("{name} in {letter:?}"));
    assert!(header("pgoutbox-code").contains("MSG_SIZE_TOO_LARGE"), "{letter:?}");
    assert!(header("pgoutbox-reason").contains("2000 bytes"), "{letter:?}");
    assert!(header("pgoutbox-target").contains(&scene.topics.name("order")), "{letter:?}");
    assert!(header("pgoutbox-lsn").contains('/'), "{letter:?}");
    assert!(header("pgoutbox-attempts").parse::<u32>().unwrap() >= 1, "{letter:?}");
}

/// They are sent if somebody asks for that.
async fn without_a_target_dead_letters_stay_in_the_table(server: Server) {
    let mut scene = Scene::new(server, "dead").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let settings = scene.settings.clone().with("routes.0.refused", "dead_letter");
    let _relay = Relay::streaming(&settings).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=2).await;
    scene.reads("order", [2]);
    scene.all_is_confirmed().await;
    assert_eq!(scene.database.parked("dead").await, [1]);

    scene.topics.configure("order", &[]).await;
    parked(&settings, &["retry", "--id", &scene.database.id(1).await]);
    scene.reads("order", [2, 1]);
    crate::support::wait_until("an empty table", async || {
        scene.database.parked("dead").await.is_empty().then_some(())
    })
    .await;
}

/// What is kept is the row, so a route that is added helps it.
async fn an_event_without_a_route_waits_for_one(server: Server) {
    let mut scene = Scene::with_short_waits(server, "route").await;
    let route = |word| json!({"match": {"aggregate_type": word}, "topic": scene.topics.name(word)});
    let settings = scene.settings.clone().with("routes", json!([route("order")]));
    let all = scene.settings.clone().with("routes", json!([route("order"), route("refund")]));
    let mut relay = Relay::streaming(&settings).await;
    scene.write("refund", "a", 1..=2).await;
    scene.write("order", "a", 3..=3).await;
    scene.reads("order", [3]);
    scene.database.wait_parked([1, 2]).await;
    scene.all_is_confirmed().await;
    assert_eq!(relay.state().await.as_deref(), Some("streaming"));
    let is_unrouted = |it: &Value| it["parked"]["obstacles"][0]["code"] == "unmatched";
    relay.wait_status("the missing route", is_unrouted).await;

    relay.reload(&all);
    scene.write("refund", "a", 4..=4).await;
    scene.reads("refund", [1, 2, 4]);
    assert_eq!(number(scene.reader.records()[0].text()), 3);
}
