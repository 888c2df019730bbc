//! Rows on their way to the brokers.

use std::time::Duration;

use serde_json::json;

use super::scene::{Scene, number, succeeds};
use crate::common::nats::NatsServer;
use crate::support::{
    EXCHANGE, Keyspace, OutboxRow, Proxy, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay,
    wait_until,
};

fn rabbit() -> Rabbit {
    let rabbit = Rabbit::create(RabbitVersion::Newest, "cassandra");
    rabbit.create_exchange(EXCHANGE, "topic", json!({}));
    rabbit.create_queue("orders", QueueKind::Classic, json!({}));
    rabbit.bind(EXCHANGE, "orders", "#");
    rabbit
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_routed_by_version_and_header_to_both_brokers() {
    let mut scene = Scene::new().await;
    let rabbit = rabbit();
    let routes = json!([
        {"match": {"payload_version": "0"}, "drop": true},
        {"match": {"headers.kind": "task"}, "sink": "tasks", "exchange": EXCHANGE, "routing_key": "${topic}"},
        {"sink": "events", "topic": scene.topics.name("${topic}")},
    ]);
    let settings = scene
        .settings
        .clone()
        .with("routes", routes)
        .with("sinks.tasks.rabbitmq.url", rabbit.relay_url());
    scene.keyspace.insert(OutboxRow { version: 0, ..OutboxRow::new(1, 0) }).await;
    scene
        .keyspace
        .insert(OutboxRow { headers: vec![("kind", "task")], ..OutboxRow::new(2, 1) })
        .await;
    let value = Some(vec![0xFF, 0, 3]);
    let headers = vec![("trace", "é")];
    let row = scene
        .keyspace
        .insert(OutboxRow { value, version: 7, headers, ..OutboxRow::new(3, 2) })
        .await;
    let tombstone = scene.keyspace.insert(OutboxRow { value: None, ..OutboxRow::new(4, 2) }).await;
    let mut relay = Relay::streaming(&settings).await;
    scene.wait_committed("billing", &tombstone).await;
    assert!(relay.terminate().await.success());

    let records = scene.reader.read_to_end();
    assert_eq!((&records[0].key, &records[0].value), (&Some(b"k2".to_vec()), &row.value));
    let headers = ["id", "payload_version", "trace"].map(|name| records[0].header(name).unwrap());
    assert_eq!(headers, [&*row.id(), "7", "é"]);
    assert_eq!((records[1].header("id"), &records[1].value), (Some(&*tombstone.id()), &None));
    assert!(records.iter().all(|it| it.key.as_deref() == Some(b"k2")));
    let mut tasks = RabbitReader::new(&rabbit, &["orders"]).await;
    let message = &tasks.read_count(1).await[0];
    assert_eq!(
        (message.text(), &*message.routing_key, message.header("kind")),
        ("2", "orders", Some("task"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offset_is_committed_only_after_the_acknowledgement() {
    let scene = Scene::new().await;
    let rabbit = rabbit();
    let url = rabbit.relay_url();
    let port = url.rsplit(':').next().unwrap().split('/').next().unwrap().parse().unwrap();
    let proxy = Proxy::start(port).await;
    let settings = scene.with("sweeps", json!(["1s", "5s", "20s"]));
    let settings = settings
        .with(
            "sinks",
            json!({"tasks": {"rabbitmq": {"url": rabbit.relay_url_through(proxy.port())}}}),
        )
        .with("routes", json!([{"exchange": EXCHANGE, "routing_key": "${topic}"}]))
        .with("source.cassandra.delay", "5s");
    let first = scene.insert(1, 0).await;
    let mut relay = Relay::streaming(&settings).await;
    scene.wait_committed("billing", &first).await;
    proxy.freeze();
    let row = scene.insert(2, 0).await;
    relay.wait_status("the second event", |it| it["events_received"].as_u64() >= Some(2)).await;
    for _ in 0..3 {
        let expiry = async || {
            scene
                .keyspace
                .rows::<(i64,)>("SELECT toUnixTimestamp(max(locked_till)) FROM $k.consumer_lock")
                .await
        };
        let before = expiry().await;
        wait_until("a renewal of the locks", async || (expiry().await != before).then_some(()))
            .await;
    }
    assert!(scene.offsets("billing").await.iter().all(|it| *it < Some(row.offset)));
    relay.kill();
    proxy.cut();
    proxy.resume();
    let _relay = Relay::streaming(&settings).await;
    scene.wait_committed("billing", &row).await;
    let mut reader = RabbitReader::new(&rabbit, &["orders"]).await;
    assert_eq!(reader.read_to_end().await.last().unwrap().text(), "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_row_is_marked_and_followed_by_its_keys_later_rows() {
    let mut scene = Scene::new().await;
    let late = OutboxRow::aged(1, 0, 90);
    scene.insert(2, 0).await;
    let last = scene.insert(3, 4).await;
    let mut relay = Relay::streaming(&scene.with("sweeps", "1h")).await;
    scene.wait_committed("billing", &last).await;
    relay.terminate().await;
    let before = scene.reader.read_to_end().len();
    scene.keyspace.insert(late).await;

    let mut relay = Relay::streaming(
        &scene.with("sweeps", json!(["1s", "2s"])).with("source.cassandra.lease", "60s"),
    )
    .await;
    relay.wait_for_log(&["sent late rows"]).await;
    let records = &scene.reader.read_count(before + 2)[before..];
    let marks: Vec<_> = records.iter().map(|it| (number(it), it.header("pgoutbox-late"))).collect();
    assert_eq!(marks, [(1, Some("true")), (2, None)]);
    assert_eq!(relay.metric("pgoutbox_late_events_total", &[]).await, Some(1.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_with_other_names_and_types_is_merged_by_offset() {
    let mut scene = Scene::on(Keyspace::create().await).await;
    let table = r#"CREATE TABLE $k."Events" (t text, p smallint, b int, o timeuuid, k bigint, v text, h text,
        PRIMARY KEY ((t, p, b), o)) WITH CLUSTERING ORDER BY (o DESC)"#;
    scene.keyspace.run(table).await;
    for n in 1..=30 {
        let offset = OutboxRow::aged(n, 0, u64::from(30 - n) * 3000).offset;
        let values = format!(r#"'orders', 1, {}, {offset}, 17, '{n}', '{{"n": {n}}}'"#, n % 3);
        scene
            .keyspace
            .run(&format!(r#"INSERT INTO $k."Events" (t, p, b, o, k, v, h) VALUES ({values})"#))
            .await;
    }
    let columns = json!({
        "topic": "t", "partition_id": "p", "bucket": "b", "offset": "o", "key": "k", "value": "v",
        "payload_version": null, "headers": "h",
    });
    let settings = scene
        .with("table", r#""Events""#)
        .with("source.cassandra.columns", columns)
        .with("source.cassandra.page_size", 2)
        .with("source.cassandra.sweeps", "1s")
        .with("source.cassandra.buckets.pool", json!([0, 1, 2]));
    succeeds(&settings, "init --create-table");
    let _relay = Relay::streaming(&settings).await;
    scene.delivers(&Vec::from_iter(1..=30));
    let first = &scene.reader.records()[0];
    assert_eq!((first.key.as_deref(), first.header("n")), (Some(&b"17"[..]), Some("1")));
    let count =
        async || scene.keyspace.rows::<(i64,)>(r#"SELECT count(*) FROM $k."Events""#).await[0].0;
    wait_until("the old rows to be deleted", async || {
        succeeds(&settings, "clean --keep 30m");
        (count().await == 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_of_many_pages_and_minutes_keeps_its_order() {
    let mut scene = Scene::without_group().await;
    let start = time::OffsetDateTime::now_utc() - time::Duration::hours(3);
    for n in 0..300 {
        // Three rows share each time, in different partitions.
        let time = start + time::Duration::seconds(i64::from(n / 3) * if n < 150 { 1 } else { 70 });
        scene.keyspace.insert(OutboxRow::at(n, n % 7, time)).await;
    }
    let settings = scene.with("page_size", 16);
    succeeds(&settings, "init");
    let _relay = Relay::streaming(&settings).await;
    let records =
        scene.reader.read_until("all rows", |it| super::scene::first_numbers(it).len() == 300);
    let numbers = super::scene::first_numbers(records);
    assert!((0..7).all(|key| numbers.iter().filter(|n| *n % 7 == key).is_sorted()), "{numbers:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_does_not_deduplicate_the_rows_that_follow_a_late_row() {
    let mut scene = Scene::new().await;
    let server = NatsServer::start("");
    let streams = server.streams().await;
    streams
        .create("orders", json!({"duplicate_window": Duration::from_secs(3600).as_nanos()}))
        .await;
    scene.settings = scene
        .settings
        .with("sinks", json!({"out": {"nats": {"servers": server.url()}}}))
        .with("routes", json!([{"subject": "orders"}]));
    let late = OutboxRow::aged(1, 0, 90);
    let last = scene.insert(2, 0).await;
    let mut relay = Relay::streaming(&scene.with("sweeps", "1h")).await;
    scene.wait_committed("billing", &last).await;
    relay.terminate().await;
    scene.keyspace.insert(late).await;

    let mut relay =
        Relay::streaming(&scene.with("sweeps", "1s").with("source.cassandra.lease", "60s")).await;
    relay.wait_for_log(&["sent late rows"]).await;
    relay
        .wait_status("both acknowledgements", |it| it["sinks"][0]["delivered"].as_u64() >= Some(2))
        .await;
    let stored = streams.read("orders", 0).await;
    assert_eq!(Vec::from_iter(stored.iter().map(|it| &*it.body)), [b"2", b"1", b"2"]);
}
