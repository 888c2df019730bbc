//! Measures the relay with a Cassandra source: the delivery of a backlog, the cost of expired rows
//! and of empty buckets, and the rate of lightweight transactions. These are the benchmarks
//! `cassandra/…`.
//!
//! A relay stores its offsets under the name of its group, so a new group reads the same rows
//! again. The backlog's reference is a bare reader, which copies the rows to Kafka.
//!
//! A `Keyspace` is a new keyspace whose outbox has the topic `orders` with four partitions. The
//! constructors of `OutboxRow` take the row's number and then its key's number.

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
use crate::run::{Runs, wait_for_metric};
use crate::support::{Keyspace, OutboxRow, Relay, Settings, Topics, kafka_brokers};

const ROWS: u32 = 500_000;
const RUNS: usize = 3;
const DELIVERED_METRIC: &str = "pgoutbox_events_delivered_total";
const KEY_COUNT: u32 = 10_000;
const TOPIC_PARTITIONS: i32 = 6;
const REPLICATION_FACTOR: i32 = 1;

pub(crate) async fn run_selected(report: &mut Report) {
    if report.selects_any_in("cassandra/backlog") {
        let no_headers = [];
        measure_backlog(report, "cassandra/backlog", &no_headers).await;
    }
    if report.selects_any_in("cassandra/headers") {
        measure_backlog(
            report,
            "cassandra/headers",
            &[("type", "OrderPlaced"), ("region", "eu"), ("tenant", "17")],
        )
        .await;
    }
    if report.selects_any_in("cassandra/history") {
        measure_expired_history(report).await;
    }
    if report.selects_any_in("cassandra/transactions") {
        // Compare 2,000 rows per second with 10, to show whether lightweight transactions grow with
        // the load.
        let (quiet_event_rate, quiet_paxos_rate) = measure_paxos_writes(10).await;
        let (busy_event_rate, busy_paxos_rate) = measure_paxos_writes(2000).await;
        report.record(
            "cassandra/transactions/events",
            busy_event_rate,
            "events/s",
            Some(quiet_event_rate),
        );
        report.record(
            "cassandra/transactions/paxos-writes",
            busy_paxos_rate,
            "writes/s",
            Some(quiet_paxos_rate),
        );
    }
    if report.selects_any_in("cassandra/empty-day") {
        report.record_absolute("cassandra/empty-day", time_empty_day().await, "s");
    }
}

/// Returns row number `n`, with an offset at `time` and a value of about 400 bytes.
fn padded_row(n: u32, time: OffsetDateTime) -> OutboxRow {
    let value = Some(format!(r#"{{"n": {n}, "text": "{n:0>380}"}}"#).into());
    OutboxRow { value, ..OutboxRow::at(n, n % KEY_COUNT, time) }
}

/// Creates a Kafka topic, and runs `pgoutbox init` for a new group. The first call also creates the
/// outbox table.
async fn init_new_group(keyspace: &Keyspace) -> (Settings, Topics) {
    let topics = Topics::new(&kafka_brokers(), "bench");
    topics.create("orders", TOPIC_PARTITIONS, REPLICATION_FACTOR, /* topic_settings */ &[]).await;
    // Restore the defaults of these three timers, which `keyspace.settings` shortens for the tests.
    let defaults = [
        ("sweeps", json!(["1m", "10m", "1h"])),
        ("poll_interval", json!("1s")),
        ("lease", json!("15s")),
    ];
    let mut settings = keyspace.settings(&topics);
    for (key, value) in defaults.into_iter().chain([("group", json!(topics.prefix()))]) {
        settings = settings.with(&format!("source.cassandra.{key}"), value);
    }

    let output = Relay::command(&settings, "init", &["--create-table"]);
    assert!(output.status.success(), "{output:?}");
    (settings, topics)
}

/// Writes a backlog whose rows have these `headers`, and reports the relay's rate and peak memory
/// while it delivers them.
async fn measure_backlog(
    report: &mut Report,
    name: &str,
    headers: &[(&'static str, &'static str)],
) {
    let keyspace = Keyspace::create().await;
    // The rows are a millisecond apart and span 500 s, so even the last one is in the past.
    let start = OffsetDateTime::now_utc() - Duration::from_secs(600);
    // This call only serves to create the outbox table.
    init_new_group(&keyspace).await;
    let rows = || (0..ROWS).map(|n| padded_row(n, start + Duration::from_millis(n.into())));
    stream::iter(rows())
        .for_each_concurrent(256, async |row| {
            drop(keyspace.insert(OutboxRow { headers: headers.to_vec(), ..row }).await);
        })
        .await;
    let buckets: BTreeSet<_> = rows().map(|row| (row.bucket, row.partition)).collect();

    let mut bare_rates = Vec::new();
    let mut runs = Runs::empty();
    // `measure_each_build` needs settings to name the executable. `drain` uses nothing else of
    // them.
    let (settings, _) = init_new_group(&keyspace).await;
    for round in 0..=RUNS {
        bare_rates.push(f64::from(ROWS) / time_bare_reader(&keyspace, &buckets).await);
        runs.measure_each_build(&settings, async |build| drain(&keyspace, build).await).await;
        // The first round only warms up the servers.
        if round == 0 {
            bare_rates = Vec::new();
            runs = Runs::empty();
        }
    }

    report.note(&format!(
        "rows/s and MiB of each run: {:.0?}, old {:.0?}",
        runs.current_build, runs.old_build
    ));
    // The bare reader does not send a row's headers, so it is no reference for rows that have some.
    let bare_rate = headers.is_empty().then(|| median(bare_rates));
    report.record_median(name, "rows/s", bare_rate, &runs, |[rate, _]| *rate);
    report
        .record_absolute_median(&format!("{name}/memory"), "MiB", &runs, |[_, peak_mib]| *peak_mib);
}

/// Delivers the backlog in a new group, with the executable that `build` names. Returns the rows
/// per second and the peak memory in MiB.
async fn drain(keyspace: &Keyspace, build: &Settings) -> [f64; 2] {
    let (mut settings, topics) = init_new_group(keyspace).await;
    settings.program.clone_from(&build.program);
    let mut relay = Relay::start(&settings);
    let started_at = wait_for_metric(&relay, "pgoutbox_source_connected", 1.0).await;
    let seconds =
        (wait_for_metric(&relay, DELIVERED_METRIC, ROWS.into()).await - started_at).as_secs_f64();
    let memory = relay.peak_memory();
    relay.terminate().await;
    topics.delete("orders").await;
    [f64::from(ROWS) / seconds, memory as f64 / f64::from(1 << 20)]
}

/// Times several commands and the first delivery in a table full of expired rows, which Cassandra
/// reads as tombstones. The group `migrated` has stored offsets from 1970, so it must read past all
/// expired rows.
async fn measure_expired_history(report: &mut Report) {
    let keyspace = Keyspace::create().await;
    let start = OffsetDateTime::now_utc() - Duration::from_secs(3600);
    let (settings, _topics) = init_new_group(&keyspace).await;
    let settings = settings.with("source.cassandra.group", "migrated");
    // Each row has its own key. At intervals of 6 ms, the rows span 50 minutes of the past hour.
    let mut rows = Vec::from_iter(
        (0..ROWS).map(|n| OutboxRow::at(n, n, start + Duration::from_millis(6) * n)),
    );
    // `insert_expired` batches only adjacent rows of the same Cassandra partition.
    rows.sort_by_key(|row| row.partition);
    keyspace.insert_expired(&rows).await;
    // Store an offset for each of the four partitions.
    keyspace.commit_offsets("migrated", ["minTimeuuid(0)"; 4]).await;

    let time_command = |report: &mut Report, command: &str, arguments: &[&str]| {
        let started_at = Instant::now();
        let output = Relay::command(&settings, command, arguments);
        assert!(output.status.success(), "{output:?}");
        report.record_absolute(
            &format!("cassandra/history/{command}"),
            started_at.elapsed().as_secs_f64(),
            "s",
        );
    };
    time_command(report, "init", &[]);
    time_command(report, "check", &[]);

    // The only unexpired row has number 0 and key 0.
    keyspace.insert(OutboxRow::new(0, 0)).await;
    let started_at = Instant::now();
    let relay = Relay::start(&settings);
    report.record_absolute(
        "cassandra/history/first-row",
        (wait_for_metric(&relay, DELIVERED_METRIC, 1.0).await - started_at).as_secs_f64(),
        "s",
    );

    Relay::run_command_line(&settings, "pgoutbox wait");
    time_command(report, "resend", &["--all"]);
    time_command(report, "clean", &["--keep", "1m"]);
}

/// Runs the bare reader, and returns its duration in seconds. `buckets` has the name and partition
/// of each bucket. The reader reads them in prefetched pages and produces the same records as the
/// relay, but neither merges partitions nor stores offsets.
async fn time_bare_reader(keyspace: &Keyspace, buckets: &BTreeSet<(String, i32)>) -> f64 {
    let topics = Topics::new(&kafka_brokers(), "bare");
    topics.create("orders", TOPIC_PARTITIONS, REPLICATION_FACTOR, /* topic_settings */ &[]).await;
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
    let started_at = Instant::now();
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
    let seconds = started_at.elapsed().as_secs_f64();
    assert_eq!(count, ROWS);
    topics.delete("orders").await;
    seconds
}

/// Inserts `rate` rows per second for 20 s, in ten bursts per second. Returns the delivered events
/// per second, and the node's writes to `system.paxos` per second.
async fn measure_paxos_writes(rate: u32) -> (f64, f64) {
    let keyspace = Keyspace::create().await;
    let (settings, _) = init_new_group(&keyspace).await;
    let mut relay = Relay::streaming(&settings).await;
    let query = "SELECT count FROM system_views.local_write_latency WHERE keyspace_name = 'system' AND table_name = 'paxos'";
    let paxos_write_count = async || {
        let (count,) = keyspace.rows::<(i64,)>(query).await[0];
        count
    };

    let before = paxos_write_count().await;
    let started_at = Instant::now();
    let bursts_per_second = 10;
    let load_seconds = 20;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / bursts_per_second);
    for tick in 0..load_seconds * bursts_per_second {
        ticks.tick().await;
        // The row numbers only need to be unique, not consecutive.
        let rows = stream::iter(0..rate / bursts_per_second)
            .map(|n| padded_row(tick * rate + n, OffsetDateTime::now_utc()));
        rows.for_each_concurrent(64, async |row| drop(keyspace.insert(row).await)).await;
    }

    let written = paxos_write_count().await - before;
    let seconds = started_at.elapsed().as_secs_f64();
    let delivered = relay.metric(DELIVERED_METRIC, &[]).await.unwrap();
    relay.terminate().await;
    (delivered / seconds, written as f64 / seconds)
}

/// Returns the seconds from connecting until two rows are delivered that have a day of empty
/// buckets between them.
async fn time_empty_day() -> f64 {
    let keyspace = Keyspace::create().await;
    // This call only serves to create the outbox table.
    init_new_group(&keyspace).await;
    // Both rows have key 0. The last argument is the row's age in seconds: a day for row 1, and a
    // second for row 2.
    keyspace.insert(OutboxRow::aged(1, 0, 86_400)).await;
    keyspace.insert(OutboxRow::aged(2, 0, 1)).await;
    let (settings, _) = init_new_group(&keyspace).await;
    let relay = Relay::start(&settings);
    let started_at = wait_for_metric(&relay, "pgoutbox_source_connected", 1.0).await;
    (wait_for_metric(&relay, DELIVERED_METRIC, 2.0).await - started_at).as_secs_f64()
}
