//! `pgoutbox parked` acts on the running relay, at once.

use serde_json::Value;

use super::{REFUSES, Scene, TAKES_SMALL};
use crate::support::{Relay, Server, Settings, listed, parked, run_parked, wait_until};

on_postgres!(
    what_only_waits_in_memory_is_listed_and_sent_by_retry,
    a_skipped_event_frees_its_key_and_is_kept_with_the_reason,
    events_are_chosen_by_key_target_and_cause,
    without_a_relay_the_table_is_shown_and_nothing_changed,
    a_relay_with_a_token_obeys_nobody_without_it,
);

async fn what_only_waits_in_memory_is_listed_and_sent_by_retry(server: Server) {
    let mut scene = Scene::new(server, "retry").await;
    scene.topics.configure("refund", &REFUSES).await;
    let relay = Relay::streaming(&scene.settings).await;
    scene.write("refund", "a", 1..=3).await;
    scene.write("refund", "b", 4..=5).await;
    let events = list_of(&scene.settings, 5).await;
    let first = &events[0];
    assert_eq!(first["id"], *scene.database.id(1).await, "{first}");
    assert_eq!(first["key"], "refund/a", "{first}");
    assert!(first["destination"].as_str().unwrap().contains(&scene.topics.name("refund")));
    assert!(first["reason"].is_string() && first["code"].is_string(), "{first}");
    let text = parked(&scene.settings, &["show", first["id"].as_str().unwrap()]);
    assert!(text.contains(first["reason"].as_str().unwrap()), "{text}");

    scene.topics.configure("refund", &[]).await;
    let before = relay.pid();
    parked(&scene.settings, &["retry", "--cause", first["code"].as_str().unwrap()]);
    scene.reader.read_until("all refunds", |all| all.len() >= 5);
    let sent = scene.has("refund");
    let of = |key: std::ops::RangeInclusive<u32>| sent.iter().filter(move |n| key.contains(n));
    assert!(of(1..=3).eq(&[1, 2, 3]) && of(4..=5).eq(&[4, 5]), "{sent:?}");
    scene.database.wait_parked([]).await;
    assert!(listed(&scene.settings, &[]).is_empty());
    assert_eq!(relay.pid(), before);
}

async fn a_skipped_event_frees_its_key_and_is_kept_with_the_reason(server: Server) {
    let mut scene = Scene::new(server, "skip").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=3).await;
    list_of(&scene.settings, 3).await;
    let id = scene.database.id(1).await;
    assert!(!run_parked(&scene.settings, &["skip", "--id", &id]).status.success(), "no reason");
    let skip = ["skip", "--id", &id, "--reason", "sent by hand"];
    let shown = parked(&scene.settings, &[&skip[..], &["--dry-run"]].concat());
    assert!(shown.contains(&id), "{shown}");
    assert!(scene.has("order").is_empty());

    parked(&scene.settings, &skip);
    scene.reads("order", [2, 3]);
    scene.all_is_confirmed().await;
    let skipped = listed(&scene.settings, &["--skipped"]);
    let [event] = &skipped[..] else { panic!("one event, not {skipped:?}") };
    assert_eq!((&event["id"], &event["skip_reason"]), (&Value::from(id), &"sent by hand".into()));
    assert!(event["skipped_by"].is_string() && event["skipped_at"].is_string(), "{event}");

    // It stays skipped when the next relay reads it again, and when the topic would take it.
    relay.kill();
    scene.topics.configure("order", &[]).await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.write("order", "a", 4..=4).await;
    scene.reads("order", [2, 3, 4]);
    // Somebody may think better of it.
    parked(&scene.settings, &["retry", "--id", event["id"].as_str().unwrap()]);
    scene.reads("order", [2, 3, 4, 1]);
}

/// Several conditions hold together, and without any nothing is done.
async fn events_are_chosen_by_key_target_and_cause(server: Server) {
    let scene = Scene::new(server, "choose").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    scene.topics.configure("refund", &REFUSES).await;
    let _relay = Relay::streaming(&scene.settings).await;
    for (n, kind, key) in [(1, "order", "a"), (2, "order", "b"), (3, "refund", "a")] {
        scene.write_big(kind, key, n).await;
    }
    let events = list_of(&scene.settings, 3).await;
    let causes: Vec<&str> = events.iter().map(|event| event["code"].as_str().unwrap()).collect();
    assert_eq!(causes[0], causes[1]);
    assert_ne!(causes[0], causes[2]);
    let order = scene.topics.name("order");
    let refund = scene.topics.name("refund");
    for (options, expected) in [
        (&["--key", "a"][..], &[1, 3][..]),
        (&["--to", &order], &[1, 2]),
        (&["--to", "events"], &[1, 2, 3]),
        (&["--cause", causes[2]], &[3]),
        (&["--key", "a", "--to", &refund], &[3]),
        (&["--key", "b", "--to", &refund], &[]),
    ] {
        let mut ids = Vec::new();
        for n in expected {
            ids.push(scene.database.id(*n).await);
        }
        let found = listed(&scene.settings, options);
        let found: Vec<&str> = found.iter().map(|event| event["id"].as_str().unwrap()).collect();
        assert_eq!(found, ids, "{options:?}");
    }
    let ids = |events: &[Value]| events.iter().map(|it| it["id"].clone()).collect::<Vec<_>>();
    assert_eq!(ids(&listed(&scene.settings, &["-n", "2"])), ids(&events[..2]));

    for words in [&["retry"][..], &["skip", "--reason", "none"]] {
        let output = run_parked(&scene.settings, words);
        assert!(!output.status.success(), "{words:?} chose something");
        assert!(String::from_utf8_lossy(&output.stderr).contains("--all"), "{output:?}");
    }
    parked(&scene.settings, &["skip", "--key", "a", "--to", &order, "--reason", "a test"]);
    assert_eq!(ids(&listed(&scene.settings, &[])), ids(&events[1..]));
}

async fn without_a_relay_the_table_is_shown_and_nothing_changed(server: Server) {
    let scene = Scene::new(server, "alone").await;
    scene.topics.configure("refund", &REFUSES).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.write("refund", "a", 1..=2).await;
    list_of(&scene.settings, 2).await;
    assert!(relay.terminate().await.success());
    let output = run_parked(&scene.settings, &["list"]);
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains(&scene.database.id(1).await));
    assert!(!output.stderr.is_empty(), "it does not say that no relay answers");
    let output = run_parked(&scene.settings, &["skip", "--all", "--reason", "a test"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(scene.database.parked("parked").await, [1, 2]);
}

async fn a_relay_with_a_token_obeys_nobody_without_it(server: Server) {
    let mut scene = Scene::new(server, "token").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let knows = scene.settings.clone().with("http.token", "open-sesame");
    let _relay = Relay::streaming(&knows).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=2).await;
    list_of(&knows, 2).await;
    let skip = ["skip", "--all", "--reason", "a test"];
    let wrong = scene.settings.clone().with("http.token", "open-barley");
    for settings in [&scene.settings, &wrong] {
        let output = run_parked(settings, &skip);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
    }
    assert_eq!(scene.database.parked("parked").await, [1, 2]);
    parked(&knows, &["skip", "--id", &scene.database.id(1).await, "--reason", "a test"]);
    scene.reads("order", [2]);
}

/// Lists events until there are so many: the relay may not have met them all yet.
async fn list_of(settings: &Settings, count: usize) -> Vec<Value> {
    wait_until(&format!("{count} events in the list"), async || {
        let events = listed(settings, &[]);
        (events.len() >= count).then_some(events)
    })
    .await
}
