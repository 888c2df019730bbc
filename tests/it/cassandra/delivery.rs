//! Tests the delivery of Cassandra rows to brokers: their routing, their order, and when their
//! offsets are committed.

use std::time::Duration;

use serde_json::json;

use super::fixture::{Fixture, event_number_of, run_successfully};
use crate::common::nats::NatsServer;
use crate::support::{
    EXCHANGE, Keyspace, OutboxRow, Proxy, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay,
    list_parked, wait_until,
};

/// Creates a virtual host in which the queue `orders` receives everything that is published to
/// [`EXCHANGE`].
fn rabbit_with_orders_queue() -> Rabbit {
    let rabbit = Rabbit::create(RabbitVersion::Newest, "cassandra");
    rabbit.create_exchange(EXCHANGE, "topic", json!({}));
    rabbit.create_queue("orders", QueueKind::Classic, json!({}));
    rabbit.bind(EXCHANGE, "orders", "#");
    rabbit
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_routed_by_version_and_header_to_both_brokers() {
    let mut fixture = Fixture::new().await;
    let rabbit = rabbit_with_orders_queue();
    let routes = json!([
        {"match": {"payload_version": "0"}, "drop": true},
        {"match": {"headers.kind": "task"}, "sink": "tasks", "exchange": EXCHANGE, "routing_key": "${topic}"},
        {"sink": "events", "topic": fixture.topics.name("${topic}")},
    ]);
    let settings = fixture
        .settings
        .clone()
        .with("routes", routes)
        .with("sinks.tasks.rabbitmq.url", rabbit.relay_url());

    // Event 1 is dropped, and event 2 goes to RabbitMQ. Kafka gets the binary event 3 and the
    // tombstone 4.
    fixture.keyspace.insert(OutboxRow { version: 0, ..OutboxRow::new(1, 0) }).await;
    fixture
        .keyspace
        .insert(OutboxRow { headers: vec![("kind", "task")], ..OutboxRow::new(2, 1) })
        .await;
    let value = Some(vec![0xFF, 0, 3]);
    let headers = vec![("trace", "é")];
    let row = fixture
        .keyspace
        .insert(OutboxRow { value, version: 7, headers, ..OutboxRow::new(3, 2) })
        .await;
    let tombstone =
        fixture.keyspace.insert(OutboxRow { value: None, ..OutboxRow::new(4, 2) }).await;

    let mut relay = Relay::streaming(&settings).await;
    fixture.wait_committed("billing", &tombstone).await;
    assert!(relay.terminate().await.success());

    let records = fixture.reader.read_to_end();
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
    let fixture = Fixture::new().await;
    let rabbit = rabbit_with_orders_queue();
    let url = rabbit.relay_url();
    // Extract the broker's port from a URL of the form `amqp://user:password@host:port/vhost`.
    let port = url.rsplit(':').next().unwrap().split('/').next().unwrap().parse().unwrap();
    let proxy = Proxy::start(port).await;
    // Event 2 is inserted while the relay runs. With the long `delay` and these sweeps, the relay
    // finds it even if that insert is slow.
    let settings = fixture.settings_with_source_option("sweeps", json!(["1s", "5s", "20s"]));
    let settings = settings
        .with(
            "sinks",
            json!({"tasks": {"rabbitmq": {"url": rabbit.relay_url_through(proxy.port())}}}),
        )
        .with("routes", json!([{"exchange": EXCHANGE, "routing_key": "${topic}"}]))
        .with("source.cassandra.delay", "5s");

    let first = fixture.insert(1, 0).await;
    let mut relay = Relay::streaming(&settings).await;
    fixture.wait_committed("billing", &first).await;

    // With the proxy frozen, the broker cannot acknowledge event 2. Wait until the relay has
    // renewed its locks in `consumer_lock` three times, which gives it ample opportunity to
    // commit offsets. All offsets must still precede event 2.
    proxy.freeze();
    let row = fixture.insert(2, 0).await;
    relay
        .wait_status("the second event", |status| {
            status["events_received"].as_u64().is_some_and(|count| count >= 2)
        })
        .await;
    for _ in 0..3 {
        let expiry = async || {
            fixture
                .keyspace
                .rows::<(i64,)>("SELECT toUnixTimestamp(max(locked_till)) FROM $k.consumer_lock")
                .await
        };
        let before = expiry().await;
        wait_until("a renewal of the locks", async || (expiry().await != before).then_some(()))
            .await;
    }
    let committed = fixture.offsets("billing").await;
    assert!(committed.iter().flatten().all(|offset| *offset < row.offset));

    // After a crash, the next relay delivers the event.
    relay.kill();
    // Discard the frozen connections with their data, and then accept new ones.
    proxy.cut();
    proxy.resume();
    let _relay = Relay::streaming(&settings).await;
    fixture.wait_committed("billing", &row).await;
    let mut reader = RabbitReader::new(&rabbit, &["orders"]).await;
    assert_eq!(reader.read_to_end().await.last().unwrap().text(), "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_row_gets_a_header_and_is_followed_by_its_keys_later_rows() {
    let mut fixture = Fixture::new().await;
    // Event 1 is inserted only after 2 and 3 are delivered. Event 2 has the same key as event 1,
    // and event 3 only shares their partition. The first relay stops before any sweep.
    let late = OutboxRow::aged(1, 0, 90);
    fixture.insert(2, 0).await;
    let last = fixture.insert(3, 4).await;
    let mut relay = Relay::streaming(&fixture.settings_with_source_option("sweeps", "1h")).await;
    fixture.wait_committed("billing", &last).await;
    relay.terminate().await;
    let before = fixture.reader.read_to_end().len();
    fixture.keyspace.insert(late).await;

    // This relay's sweeps are due within 2 s, so it sends event 1 and then repeats event 2. The
    // lease is long so that it does not expire on a busy machine. That would start a new
    // session, which could send both events again.
    let mut relay = Relay::streaming(
        &fixture
            .settings_with_source_option("sweeps", json!(["1s", "2s"]))
            .with("source.cassandra.lease", "60s"),
    )
    .await;
    relay.wait_for_log(&["sent late rows"]).await;
    let records = &fixture.reader.read_count(before + 2)[before..];
    let late_headers: Vec<_> =
        records.iter().map(|it| (event_number_of(it), it.header("pgoutbox-late"))).collect();
    assert_eq!(late_headers, [(1, Some("true")), (2, None)]);
    assert_eq!(relay.metric("pgoutbox_late_events_total", &[]).await, Some(1.0));
}

/// With `buckets.pool`, writers spread rows over a fixed set of buckets instead of using one per
/// minute. The relay must merge those buckets by offset, also in a table with custom column names,
/// types and clustering order.
#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_pool_in_a_custom_table_is_merged_by_offset() {
    let mut fixture = Fixture::for_keyspace(Keyspace::create().await).await;
    let table = r#"CREATE TABLE $k."Events" (t text, p smallint, b int, o timeuuid, k bigint, v text, h text,
        PRIMARY KEY ((t, p, b), o)) WITH CLUSTERING ORDER BY (o DESC)"#;
    fixture.keyspace.run(table).await;
    // The rows are 50 minutes apart, end at the present, and rotate through three buckets.
    for n in 1..=30 {
        let age_seconds = u64::from(30 - n) * 50 * 60;
        let offset = OutboxRow::aged(n, 0, age_seconds).offset;
        // The values are the topic, the partition, the bucket, the offset, the key, the payload and
        // the headers as JSON.
        let values = format!(r#"'orders', 1, {}, {offset}, 17, '{n}', '{{"n": {n}}}'"#, n % 3);
        fixture
            .keyspace
            .run(&format!(r#"INSERT INTO $k."Events" (t, p, b, o, k, v, h) VALUES ({values})"#))
            .await;
    }

    let columns = json!({
        "topic": "t", "partition_id": "p", "bucket": "b", "offset": "o", "key": "k", "value": "v",
        "payload_version": null, "headers": "h",
    });
    let settings = fixture
        .settings_with_source_option("table", r#""Events""#)
        .with("source.cassandra.columns", columns)
        .with("source.cassandra.page_size", 2)
        .with("source.cassandra.sweeps", "1s")
        .with("source.cassandra.buckets.pool", json!([0, 1, 2]));
    run_successfully(&settings, "init --create-table");
    let _relay = Relay::streaming(&settings).await;
    fixture.assert_delivered(&Vec::from_iter(1..=30));
    let first = &fixture.reader.records()[0];
    assert_eq!((first.key.as_deref(), first.header("n")), (Some(&b"17"[..]), Some("1")));

    // `clean` must also work on this table. Only the newest row is younger than 30 minutes.
    let count = async || {
        let (row_count,) =
            fixture.keyspace.rows::<(i64,)>(r#"SELECT count(*) FROM $k."Events""#).await[0];
        row_count
    };
    wait_until("the old rows to be deleted", async || {
        run_successfully(&settings, "clean --keep 30m");
        (count().await == 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_of_many_pages_and_minutes_keeps_its_order() {
    let mut fixture = Fixture::without_group().await;
    let start = time::OffsetDateTime::now_utc() - time::Duration::hours(3);
    for n in 0..300 {
        // Three rows of different keys share each time. The first half is dense, so that a minute
        // takes several pages, and the second half is spread over many minutes.
        let step_seconds = if n < 150 { 1 } else { 70 };
        let time = start + time::Duration::seconds(i64::from(n / 3) * step_seconds);
        fixture.keyspace.insert(OutboxRow::at(n, n % 7, time)).await;
    }

    let settings = fixture.settings_with_source_option("page_size", 16);
    run_successfully(&settings, "init");
    let _relay = Relay::streaming(&settings).await;
    let records = fixture
        .reader
        .read_until("all rows", |it| super::fixture::deduplicated_numbers(it).len() == 300);
    let numbers = super::fixture::deduplicated_numbers(records);
    for key in 0..7 {
        assert!(numbers.iter().filter(|n| *n % 7 == key).is_sorted(), "{numbers:?}");
    }
}

/// After the late event 1, the relay repeats event 2, so that their key ends with its newest event.
/// JetStream must not drop that repetition as a duplicate.
#[tokio::test(flavor = "multi_thread")]
async fn nats_does_not_deduplicate_the_rows_that_follow_a_late_row() {
    let mut fixture = Fixture::new().await;
    let extra_config = "";
    let server = NatsServer::start(extra_config);
    let streams = server.streams().await;
    streams
        .create("orders", json!({"duplicate_window": Duration::from_secs(3600).as_nanos()}))
        .await;
    fixture.settings = fixture
        .settings
        .with("sinks", json!({"out": {"nats": {"servers": server.url()}}}))
        .with("routes", json!([{"subject": "orders"}]));

    // The first relay delivers event 2, and stops before any sweep. Event 1 is then inserted, for
    // the second relay's sweep to find.
    let late = OutboxRow::aged(1, 0, 90);
    let last = fixture.insert(2, 0).await;
    let mut relay = Relay::streaming(&fixture.settings_with_source_option("sweeps", "1h")).await;
    fixture.wait_committed("billing", &last).await;
    relay.terminate().await;
    fixture.keyspace.insert(late).await;

    // The lease is long so that it does not expire on a busy machine, which would start a new
    // session.
    let mut relay = Relay::streaming(
        &fixture.settings_with_source_option("sweeps", "1s").with("source.cassandra.lease", "60s"),
    )
    .await;
    relay.wait_for_log(&["sent late rows"]).await;
    relay
        .wait_status("both acknowledgements", |status| {
            status["sinks"][0]["delivered"].as_u64().is_some_and(|count| count >= 2)
        })
        .await;
    let messages_to_skip = 0;
    let stored = streams.read("orders", messages_to_skip).await;
    assert_eq!(Vec::from_iter(stored.iter().map(|it| &*it.body)), [b"2", b"1", b"2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_and_resends_lack_the_omitted_members() {
    let mut fixture = Fixture::new().await;
    let row_with_value = |n, value: &str| OutboxRow {
        value: Some(value.as_bytes().to_vec()),
        ..OutboxRow::new(n, /* key */ n)
    };
    let not_json = fixture.keyspace.insert(row_with_value(1, "email=secret")).await;
    let payload = r#"{"z": 1.10, "email": "secret", "a": 1}"#;
    let row = fixture.keyspace.insert(row_with_value(2, payload)).await;
    let settings = fixture.settings.clone().with("routes.0.omit", "payload.email");
    let relay = Relay::streaming(&settings).await;
    fixture.wait_committed("billing", &row).await;

    let parked = list_parked(&settings, &[]);
    let parked = Vec::from_iter(parked.iter().map(|it| json!([it["id"], it["code"]])));
    assert_eq!(parked, [json!([not_json.id(), "not_json"])]);

    run_successfully(&settings, &format!("resend --id {}", row.id()));
    let records = fixture.reader.read_to_end();
    assert!(records.iter().any(|it| it.header("pgoutbox-resent").is_none()), "{records:?}");
    assert!(records.iter().any(|it| it.header("pgoutbox-resent").is_some()), "{records:?}");
    for record in records {
        assert_eq!(record.text(), r#"{"z": 1.10, "a": 1}"#);
    }
    assert!(!relay.log().contains("secret"), "{}", relay.log());
}
