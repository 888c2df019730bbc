//! A Cassandra source: a backlog beside a bare reader and producer, the rate of lightweight transactions, and empty buckets.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};
use scylla::statement::{Consistency, Statement};
use scylla::value::CqlTimeuuid;
use serde_json::json;
use time::OffsetDateTime;

use crate::report::{Report, median};
use crate::run::{Runs, reached};
use crate::support::{Keyspace, OutboxRow, Relay, Settings, Topics, kafka_brokers};

const ROWS: u32 = 500_000;
const RUNS: usize = 3;
const DELIVERED: &str = "pgoutbox_events_delivered_total";

pub(crate) async fn all(report: &mut Report) {
    if report.wants_some("cassandra/backlog") {
        backlog(report, "cassandra/backlog", &[]).await;
    }
    if report.wants_some("cassandra/headers") {
        backlog(
            report,
            "cassandra/headers",
            &[("type", "OrderPlaced"), ("region", "eu"), ("tenant", "17")],
        )
        .await;
    }
    if report.wants_some("cassandra/history") {
        history(report).await;
    }
    if report.wants_some("cassandra/transactions") {
        let (few, slow) = paxos_writes(10).await;
        let (many, fast) = paxos_writes(2000).await;
        report.figure("cassandra/transactions/events", many, "events/s", Some(few));
        report.figure("cassandra/transactions/paxos-writes", fast, "writes/s", Some(slow));
    }
    if report.wants_some("cassandra/empty-day") {
        report.figure("cassandra/empty-day", empty_day().await, "s", None);
    }
}

fn row(n: u32, time: OffsetDateTime) -> OutboxRow {
    let value = Some(format!(r#"{{"n": {n}, "text": "{n:0>380}"}}"#).into());
    OutboxRow { value, ..OutboxRow::at(n, n % 10_000, time) }
}

/// A new group with the default timers, and a topic of six partitions.
async fn new_group(keyspace: &Keyspace) -> (Settings, Topics) {
    let topics = Topics::new(&kafka_brokers(), "bench");
    topics.create("orders", 6, 1, &[]).await;
    let defaults = [
        ("sweeps", json!(["1m", "10m", "1h"])),
        ("poll_interval", json!("1s")),
        ("lease", json!("15s")),
    ];
    let settings = defaults.into_iter().chain([("group", json!(topics.prefix()))]);
    let settings = settings.fold(keyspace.settings(&topics), |all, (key, value)| {
        all.with(&format!("source.cassandra.{key}"), value)
    });
    let output = Relay::command(&settings, "init", &["--create-table"]);
    assert!(output.status.success(), "{output:?}");
    (settings, topics)
}

async fn backlog(report: &mut Report, name: &str, headers: &[(&'static str, &'static str)]) {
    let keyspace = Keyspace::create().await;
    let start = OffsetDateTime::now_utc() - Duration::from_secs(600);
    new_group(&keyspace).await;
    let rows = || (0..ROWS).map(|n| row(n, start + Duration::from_millis(n.into())));
    stream::iter(rows())
        .for_each_concurrent(256, async |row| {
            drop(keyspace.insert(OutboxRow { headers: headers.to_vec(), ..row }).await);
        })
        .await;
    let buckets: BTreeSet<_> = rows().map(|row| (row.bucket, row.partition)).collect();
    let mut bare = Vec::new();
    let mut runs = Runs::none();
    let build = new_group(&keyspace).await.0;
    for turn in 0..=RUNS {
        bare.push(f64::from(ROWS) / bare_seconds(&keyspace, &buckets).await);
        runs.measure(&build, async |build| drain(&keyspace, build).await).await;
        // The first turn warms up the servers.
        if turn == 0 {
            bare = Vec::new();
            runs = Runs::none();
        }
    }
    report.note(&format!("rows/s and MiB of each run: {:.0?}, old {:.0?}", runs.new, runs.old));
    let of = |runs: &[[f64; 2]], index: usize| median(runs.iter().map(|run| run[index]).collect());
    // The bare reader sends no headers of the row.
    let bare = headers.is_empty().then(|| median(bare));
    for (index, (suffix, unit, reference)) in
        [("", "rows/s", bare), ("/memory", "MiB", None)].into_iter().enumerate()
    {
        report.figure(&format!("{name}{suffix}"), of(&runs.new, index), unit, reference);
        if !runs.old.is_empty() {
            report.figure(
                &format!("{name}{suffix}/beside-old"),
                of(&runs.new, index),
                unit,
                Some(of(&runs.old, index)),
            );
        }
    }
}

/// The rows per second and the peak MiB of a new group, with the program of `build`.
async fn drain(keyspace: &Keyspace, build: &Settings) -> [f64; 2] {
    let (mut settings, topics) = new_group(keyspace).await;
    settings.program.clone_from(&build.program);
    let mut relay = Relay::start(&settings);
    let begun = reached(&relay, "pgoutbox_source_connected", 1.0).await;
    let seconds = (reached(&relay, DELIVERED, ROWS.into()).await - begun).as_secs_f64();
    let memory = relay.peak_memory();
    relay.terminate().await;
    topics.delete("orders").await;
    [f64::from(ROWS) / seconds, memory as f64 / f64::from(1 << 20)]
}

/// The seconds that commands and the first delivery take behind expired rows, with offsets from 1970.
async fn history(report: &mut Report) {
    let keyspace = Keyspace::create().await;
    let start = OffsetDateTime::now_utc() - Duration::from_secs(3600);
    let (settings, _topics) = new_group(&keyspace).await;
    let settings = settings.with("source.cassandra.group", "migrated");
    let mut rows = Vec::from_iter(
        (0..ROWS).map(|n| OutboxRow::at(n, n, start + Duration::from_millis(6) * n)),
    );
    rows.sort_by_key(|row| row.partition);
    keyspace.insert_expired(&rows).await;
    keyspace.commit("migrated", ["minTimeuuid(0)"; 4]).await;
    let time = |report: &mut Report, command: &str, arguments: &[&str]| {
        let begun = Instant::now();
        let output = Relay::command(&settings, command, arguments);
        assert!(output.status.success(), "{output:?}");
        report.figure(
            &format!("cassandra/history/{command}"),
            begun.elapsed().as_secs_f64(),
            "s",
            None,
        );
    };
    time(report, "init", &[]);
    time(report, "check", &[]);
    keyspace.insert(OutboxRow::new(0, 0)).await;
    let begun = Instant::now();
    let relay = Relay::start(&settings);
    report.figure(
        "cassandra/history/first-row",
        (reached(&relay, DELIVERED, 1.0).await - begun).as_secs_f64(),
        "s",
        None,
    );
    Relay::follow(&settings, "pgoutbox wait");
    time(report, "resend", &["--all"]);
    time(report, "clean", &["--keep", "1m"]);
}

/// Reads each bucket in prefetched pages and produces the same records. It neither merges nor stores anything.
async fn bare_seconds(keyspace: &Keyspace, buckets: &BTreeSet<(String, i32)>) -> f64 {
    let topics = Topics::new(&kafka_brokers(), "bare");
    topics.create("orders", 6, 1, &[]).await;
    let producer: ThreadedProducer<DefaultProducerContext> = ClientConfig::new()
        .set("bootstrap.servers", topics.brokers())
        .set("enable.idempotence", "true")
        .set("linger.ms", "5")
        .set("queue.buffering.max.messages", ROWS.to_string())
        .create()
        .unwrap();
    let select = format!(
        "SELECT offset, key, value, payload_version FROM {}.outbox_events WHERE topic = 'orders' AND bucket = ? AND partition_id = ?",
        keyspace.name
    );
    let mut select = Statement::new(select).with_page_size(5000);
    select.set_consistency(Consistency::EachQuorum);
    let topic = topics.name("orders");
    let begun = Instant::now();
    let mut count = 0;
    for bucket in buckets {
        let pages = Box::pin(keyspace.session.execute_iter(select.clone(), bucket)).await.unwrap();
        let mut rows = pages.rows_stream::<(CqlTimeuuid, Vec<u8>, Vec<u8>, i32)>().unwrap();
        while let Some((offset, key, value, version)) = rows.try_next().await.unwrap() {
            let headers = OwnedHeaders::new_with_capacity(2)
                .insert(Header { key: "id", value: Some(&offset.to_string()) })
                .insert(Header { key: "payload_version", value: Some(&version.to_string()) });
            let record = BaseRecord::to(&topic).key(&key).payload(&value).headers(headers);
            producer.send(record).map_err(|(error, _)| error).unwrap();
            count += 1;
        }
    }
    producer.flush(Duration::from_secs(60)).unwrap();
    let seconds = begun.elapsed().as_secs_f64();
    assert_eq!(count, ROWS);
    topics.delete("orders").await;
    seconds
}

/// Delivered events and the node's writes to `system.paxos`, per second, while `rate` rows per second are inserted.
async fn paxos_writes(rate: u32) -> (f64, f64) {
    let keyspace = Keyspace::create().await;
    let mut relay = Relay::streaming(&new_group(&keyspace).await.0).await;
    let query = "SELECT count FROM system_views.local_write_latency WHERE keyspace_name = 'system' AND table_name = 'paxos'";
    let writes = async || keyspace.rows::<(i64,)>(query).await[0].0;
    let before = writes().await;
    let begun = Instant::now();
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    for tick in 0..200 {
        ticks.tick().await;
        let rows =
            stream::iter(0..rate / 10).map(|n| row(tick * rate + n, OffsetDateTime::now_utc()));
        rows.for_each_concurrent(64, async |row| drop(keyspace.insert(row).await)).await;
    }
    let written = writes().await - before;
    let seconds = begun.elapsed().as_secs_f64();
    let delivered = relay.metric(DELIVERED, &[]).await.unwrap();
    relay.terminate().await;
    (delivered / seconds, written as f64 / seconds)
}

/// The seconds from connecting until two rows that are a day apart are delivered.
async fn empty_day() -> f64 {
    let keyspace = Keyspace::create().await;
    new_group(&keyspace).await;
    keyspace.insert(OutboxRow::aged(1, 0, 86_400)).await;
    keyspace.insert(OutboxRow::aged(2, 0, 1)).await;
    let relay = Relay::start(&new_group(&keyspace).await.0);
    let begun = reached(&relay, "pgoutbox_source_connected", 1.0).await;
    (reached(&relay, DELIVERED, 2.0).await - begun).as_secs_f64()
}
