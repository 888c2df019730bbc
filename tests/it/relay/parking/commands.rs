//! Tests `pgoutbox parked`, which lists, retries and skips the held and parked events of a running relay.
//! The tests identify each event by the number in its payload.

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
    let mut fixture = Scene::new(server, "retry").await;
    fixture.topics.configure("refund", &REFUSES).await;
    let relay = Relay::streaming(&fixture.settings).await;
    fixture.write("refund", "a", 1..=3).await;
    fixture.write("refund", "b", 4..=5).await;

    let events = list_of(&fixture.settings, 5).await;
    let first = &events[0];
    assert_eq!(first["id"], *fixture.database.id(1).await, "{first}");
    assert_eq!(first["key"], "refund/a", "{first}");
    assert!(first["destination"].as_str().unwrap().contains(&fixture.topics.name("refund")));
    assert!(first["reason"].is_string() && first["code"].is_string(), "{first}");
    let text = parked(&fixture.settings, &["show", first["id"].as_str().unwrap()]);
    assert!(text.contains(first["reason"].as_str().unwrap()), "{text}");

    // An empty list restores the topic's default settings, so that it accepts every event.
    fixture.topics.configure("refund", &[]).await;
    let relay_pid = relay.pid();
    parked(&fixture.settings, &["retry", "--cause", first["code"].as_str().unwrap()]);
    fixture.reader.read_until("all refunds", |all| all.len() >= 5);
    let sent = fixture.has("refund");
    // Order is guaranteed only within a key: `a` has events 1 to 3, and `b` has 4 and 5.
    let sent_among = |numbers: std::ops::RangeInclusive<u32>| -> Vec<u32> {
        sent.iter().copied().filter(|n| numbers.contains(n)).collect()
    };
    assert!(sent_among(1..=3) == [1, 2, 3] && sent_among(4..=5) == [4, 5], "{sent:?}");
    // Wait until no event is parked.
    fixture.database.wait_parked([]).await;
    assert!(listed(&fixture.settings, &[]).is_empty());
    assert_eq!(relay.pid(), relay_pid);
}

async fn a_skipped_event_frees_its_key_and_is_kept_with_the_reason(server: Server) {
    let mut fixture = Scene::new(server, "skip").await;
    fixture.topics.configure("order", &TAKES_SMALL).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.write_big("order", "a", 1).await;
    fixture.write("order", "a", 2..=3).await;
    list_of(&fixture.settings, 3).await;

    // `skip` requires a reason, and changes nothing with `--dry-run`.
    let id = fixture.database.id(1).await;
    assert!(!run_parked(&fixture.settings, &["skip", "--id", &id]).status.success(), "no reason");
    let skip = ["skip", "--id", &id, "--reason", "sent by hand"];
    let shown = parked(&fixture.settings, &[&skip[..], &["--dry-run"]].concat());
    assert!(shown.contains(&id), "{shown}");
    assert!(fixture.has("order").is_empty());

    parked(&fixture.settings, &skip);
    fixture.reads("order", [2, 3]);
    fixture.all_is_confirmed().await;
    let skipped = listed(&fixture.settings, &["--skipped"]);
    let [event] = &skipped[..] else { panic!("one event, not {skipped:?}") };
    assert_eq!((&event["id"], &event["skip_reason"]), (&Value::from(id), &"sent by hand".into()));
    assert!(event["skipped_by"].is_string() && event["skipped_at"].is_string(), "{event}");

    // The event stays skipped after a restart, even though the topic would now accept it.
    relay.kill();
    fixture.topics.configure("order", &[]).await;
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.write("order", "a", 4..=4).await;
    fixture.reads("order", [2, 3, 4]);

    // An explicit retry still delivers it, after the later events.
    parked(&fixture.settings, &["retry", "--id", event["id"].as_str().unwrap()]);
    fixture.reads("order", [2, 3, 4, 1]);
}

/// An event must match all given filters. Without a filter, `retry` and `skip` fail and suggest `--all`.
async fn events_are_chosen_by_key_target_and_cause(server: Server) {
    let fixture = Scene::new(server, "choose").await;
    fixture.topics.configure("order", &TAKES_SMALL).await;
    fixture.topics.configure("refund", &REFUSES).await;
    let _relay = Relay::streaming(&fixture.settings).await;
    for (n, aggregate_type, key) in [(1, "order", "a"), (2, "order", "b"), (3, "refund", "a")] {
        fixture.write_big(aggregate_type, key, n).await;
    }

    let events = list_of(&fixture.settings, 3).await;
    let causes: Vec<&str> = events.iter().map(|event| event["code"].as_str().unwrap()).collect();
    assert_eq!(causes[0], causes[1]);
    assert_ne!(causes[0], causes[2]);

    let order = fixture.topics.name("order");
    let refund = fixture.topics.name("refund");
    // Each case gives the options and the numbers of the matching events. `--to` takes a topic, or the sink `events`.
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
            ids.push(fixture.database.id(*n).await);
        }
        let found = listed(&fixture.settings, options);
        let found: Vec<&str> = found.iter().map(|event| event["id"].as_str().unwrap()).collect();
        assert_eq!(found, ids, "{options:?}");
    }

    let ids = |events: &[Value]| events.iter().map(|it| it["id"].clone()).collect::<Vec<_>>();
    assert_eq!(ids(&listed(&fixture.settings, &["-n", "2"])), ids(&events[..2]));

    for arguments in [&["retry"][..], &["skip", "--reason", "none"]] {
        let output = run_parked(&fixture.settings, arguments);
        assert!(!output.status.success(), "{arguments:?} chose something");
        assert!(String::from_utf8_lossy(&output.stderr).contains("--all"), "{output:?}");
    }
    parked(&fixture.settings, &["skip", "--key", "a", "--to", &order, "--reason", "a test"]);
    assert_eq!(ids(&listed(&fixture.settings, &[])), ids(&events[1..]));
}

async fn without_a_relay_the_table_is_shown_and_nothing_changed(server: Server) {
    let fixture = Scene::new(server, "alone").await;
    fixture.topics.configure("refund", &REFUSES).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.write("refund", "a", 1..=2).await;
    list_of(&fixture.settings, 2).await;
    assert!(relay.terminate().await.success());

    let output = run_parked(&fixture.settings, &["list"]);
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains(&fixture.database.id(1).await));
    assert!(!output.stderr.is_empty(), "it does not say that no relay answers");

    let output = run_parked(&fixture.settings, &["skip", "--all", "--reason", "a test"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(fixture.database.parked("parked").await, [1, 2]);
}

async fn a_relay_with_a_token_obeys_nobody_without_it(server: Server) {
    let mut fixture = Scene::new(server, "token").await;
    fixture.topics.configure("order", &TAKES_SMALL).await;
    let right_token = fixture.settings.clone().with("http.token", "open-sesame");
    let _relay = Relay::streaming(&right_token).await;
    fixture.write_big("order", "a", 1).await;
    fixture.write("order", "a", 2..=2).await;
    list_of(&right_token, 2).await;

    let skip = ["skip", "--all", "--reason", "a test"];
    let wrong_token = fixture.settings.clone().with("http.token", "open-barley");
    for settings in [&fixture.settings, &wrong_token] {
        let output = run_parked(settings, &skip);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
    }
    assert_eq!(fixture.database.parked("parked").await, [1, 2]);

    parked(&right_token, &["skip", "--id", &fixture.database.id(1).await, "--reason", "a test"]);
    fixture.reads("order", [2]);
}

/// Waits until `parked list` shows at least `count` events, and returns them. The relay may still be reading them.
async fn list_of(settings: &Settings, count: usize) -> Vec<Value> {
    wait_until(&format!("{count} events in the list"), async || {
        let events = listed(settings, &[]);
        (events.len() >= count).then_some(events)
    })
    .await
}
