//! Bad input, and what an operator sees.

use regex::Regex;
use serde_json::{Value, json};

use super::scene::{Scene, command, fails, has_words, succeeds};
use crate::support::{Browser, OutboxRow, Relay, Settings, free_port};

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_setting_gets_one_error_with_a_fix() {
    let scene = Scene::new().await;
    scene.insert(1, 3).await;
    succeeds(&scene.settings, "check");
    let closed = json!(format!("127.0.0.1:{}", free_port()));
    for (key, value, words) in [
        ("contact_points", closed, ["connecting to Cassandra", "nodetool status"]),
        ("datacenter", json!("eu"), ["no data center `eu`", "`dc1`"]),
        ("keyspace", json!("missing"), ["keyspace `missing` does not exist", "CREATE KEYSPACE"]),
        ("table", json!("missing"), ["does not exist", "--create-table"]),
        ("columns.value", json!("valeu"), ["no column `valeu`", "`value`"]),
        ("columns.offset", json!("key"), ["unsupported type `blob`", "timeuuid"]),
        ("group", json!("other"), ["has no relay state", "pgoutbox init"]),
        ("partitions", json!(2), ["partition 3", "at least 4"]),
        ("buckets.time_zone", json!("+03:00"), ["do not match", "time_zone: '+00:00'"]),
        ("buckets.minutes", json!("%Y%m%d%H%M"), ["do not match", "'%Y-%m-%dT%H:%M'"]),
    ] {
        let text = fails(&scene.with(key, value), "check", &words);
        assert_eq!(text.lines().filter(|line| line.starts_with("error")).count(), 1, "{text}");
    }
    fails(&scene.with("partitions", 2), "run", &["partition 3"]);
    fails(&scene.with("buckets.time_zone", "+03:00"), "run", &["do not match"]);
    assert!(
        !fails(&scene.with("contact_points", "me:secret@a"), "check", &["`user`"])
            .contains("secret")
    );
}

#[test]
fn other_commands_need_postgresql() {
    let source = json!({"contact_points": "127.0.0.1:1", "keyspace": "k", "group": "g", "topics": "t", "partitions": 1});
    let settings = Settings::from(json!({"source": {"cassandra": source}}));
    for line in ["recover", "verify", "tail", "init --inbox", "init --notify"] {
        assert_eq!(fails(&settings, line, &["needs PostgreSQL"]).lines().count(), 1, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn monitoring_excludes_the_delay_and_mentions_no_slot() {
    let scene = Scene::new().await;
    scene.keyspace.insert(OutboxRow { version: 2, ..OutboxRow::aged(1, 0, 1800) }).await;
    let settings = scene.with("delay", "20m").with("routes.0.match.payload_version", "1");
    let mut relay = Relay::streaming(&settings).await;
    let is_current =
        |it: &Value| it["monitor"]["lag_seconds"].as_f64().is_some_and(|lag| lag < 60.0);
    let status = relay
        .wait_status("a parked event", |it| {
            is_current(it) && it.to_string().contains("PgoutboxParked")
        })
        .await;
    assert!(relay.metric("pgoutbox_lag_seconds", &[]).await.unwrap() < 600.0);
    let mut browser = Browser::start().await;
    browser.open(&format!("http://127.0.0.1:{}/", settings.http_port())).await;
    let page = browser.wait_for("body", &["not counting the delay", "no route"]).await;
    let visible = browser.evaluate("document.body.innerText").await;
    has_words(&page, &["1 event"]);
    let postgres = Regex::new(r"(?i).*(slot|\bwal\b|_wal_|lsn|postgres|publication).*").unwrap();
    let metrics = relay.get("/metrics").await.unwrap().1;
    let lines = command(&settings, "status").1;
    let texts = [
        format!("{status:#}"),
        visible.as_str().unwrap().to_owned(),
        metrics,
        lines,
        relay.log(),
        succeeds(&settings, "parked list"),
    ];
    let found: Vec<_> =
        texts.iter().flat_map(|text| postgres.find_iter(text)).map(|it| it.as_str()).collect();
    assert!(found.is_empty(), "{found:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_delivers_a_row() {
    let mut scene = Scene::on(crate::support::Keyspace::create().await).await;
    let example = include_str!("../../../connectors/cassandra.yaml")
        .replace("keyspace: shop", &format!("keyspace: {}", scene.keyspace.name))
        .replace("outbox.event.", &scene.topics.name(""));
    let settings = Settings::written(example.split("\nhttp:").next().unwrap());
    succeeds(&settings, "init --create-table");
    scene.keyspace.insert(OutboxRow::aged(1, 0, 60)).await;
    succeeds(&settings, "check");
    let _relay = Relay::streaming(&settings).await;
    scene.delivers(&[1]);
}
