//! Measures how fast the relay drains a backlog from a slot, with `pg_recvlogical` as the reference. These are the
//! benchmarks `null/…`, `null-unix/…` and `kafka/…`, and several others reuse [`run_relay`] and [`relay_settings`].
//!
//! A [`Workload`] is a table of rows and a slot that precedes them. Each run reads its own copy of that slot.

use std::process::Stdio;
use std::time::Instant;

use serde_json::json;

use crate::load::{Bench, Workload, create_topic};
use crate::report::{Report, median};
use crate::run::{Runs, copy_slot, drop_slot, new_slot, reached};
use crate::support::{Relay, Settings, Topics, postgres_client};
use crate::usage::{self, Meter};

/// How the reader connects to PostgreSQL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Socket {
    Tcp,
    Unix,
}

/// The relay's sink. The `null` sink discards its events.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Null,
    Kafka,
}

/// Where the relay finds the rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Slot,
    /// The rows are older than the slot, so the relay backfills them.
    Table,
}

/// The measurements of one drain.
pub(crate) struct Run {
    pub(crate) rows_a_second: f64,
    /// The CPU time of the relay or of `pg_recvlogical`.
    pub(crate) reader_cpu_seconds: f64,
    /// The CPU time of the PostgreSQL processes that serve the reader.
    pub(crate) server_cpu_seconds: f64,
    broker_cpu_seconds: f64,
    pub(crate) peak_memory: f64,
}

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    for workload in &bench.workloads {
        let size = workload.size;
        let tcp = [("null", Target::Null), ("kafka", Target::Kafka)];
        compare(bench, report, workload, Socket::Tcp, &tcp).await;
        let unix = [("null-unix", Target::Null)];
        compare(bench, report, workload, Socket::Unix, &unix).await;
        report.note(&format!("{size} rows a transaction done"));
    }
}

/// Drains the workload alternately with `pg_recvlogical` and with the relay. `targets` has each sink's name in the report.
async fn compare(
    bench: &Bench,
    report: &mut Report,
    workload: &Workload,
    socket: Socket,
    targets: &[(&str, Target)],
) {
    let name = |kind: &str| format!("{kind}/{}", workload.size);
    let targets: Vec<_> = targets.iter().filter(|(kind, _)| report.wants(&name(kind))).collect();
    if targets.is_empty() {
        return;
    }

    let mut reference = Runs::none();
    let mut runs: Vec<Runs<Run>> = targets.iter().map(|_| Runs::none()).collect();
    for _ in 0..bench.runs {
        reference.new.push(receive(bench, workload, socket).await);
        for (index, (_, target)) in targets.iter().enumerate() {
            let settings = settings(bench, workload, socket, *target);
            runs[index]
                .measure(&settings, async |settings| {
                    relay(bench, workload, settings, Place::Slot).await
                })
                .await;
        }
    }

    let reference_name =
        if socket == Socket::Tcp { "pg_recvlogical" } else { "pg_recvlogical-unix" };
    let reference_rate = median(reference.new.iter().map(|run| run.rows_a_second).collect());
    figures(bench, report, &name(reference_name), None, &reference, &["reader", "walsender"]);
    for (index, (kind, target)) in targets.iter().enumerate() {
        let cpu_labels: &[&str] = match target {
            Target::Null => &["relay", "walsender"],
            Target::Kafka => &["relay", "walsender", "broker"],
        };
        figures(bench, report, &name(kind), Some(reference_rate), &runs[index], cpu_labels);
        let peak_mib = |run: &Run| run.peak_memory / (1024.0 * 1024.0);
        report.record_absolute_median(
            &format!("{}/peak", name(kind)),
            "MiB",
            &runs[index],
            peak_mib,
        );
    }
}

/// Reports the median rate of `runs`, and their CPU time per million rows. `cpu_labels` has the names under which to
/// report the reader, PostgreSQL and, optionally, the broker.
pub(crate) fn figures(
    bench: &Bench,
    report: &mut Report,
    name: &str,
    reference: Option<f64>,
    runs: &Runs<Run>,
    cpu_labels: &[&str],
) {
    report.runs(name, "rows/s", reference, runs, |run| run.rows_a_second);
    let millions = bench.rows as f64 / 1e6;
    for (index, label) in cpu_labels.iter().enumerate() {
        let used = |run: &Run| {
            let cpu_seconds =
                [run.reader_cpu_seconds, run.server_cpu_seconds, run.broker_cpu_seconds];
            cpu_seconds[index] / millions
        };
        report.record_absolute_median(&format!("{name}/cpu/{label}"), "s/million", runs, used);
    }
}

/// Drains the workload with `pg_recvlogical`. No broker is involved and memory is not measured, so both are reported as 0.
pub(crate) async fn receive(bench: &Bench, workload: &Workload, socket: Socket) -> Run {
    let slot = copy_slot(bench, &workload.slot).await;
    let walsender = Meter::start("walsender".to_owned());
    let started_at = Instant::now();
    let mut child = postgres_client("pg_recvlogical")
        .args(["-d", &url(bench, socket), "-S", &slot, "--start", "--no-loop", "-f", "/dev/null"])
        .args(["-E", &workload.end, "-o", "proto_version=1"])
        .arg("-o")
        .arg(format!("publication_names={}", workload.publication))
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    let reader = Meter::start(format!("-S {slot}"));
    let status = tokio::task::spawn_blocking(move || child.wait().unwrap()).await.unwrap();
    let took = started_at.elapsed();
    assert!(status.success(), "pg_recvlogical: {status}");

    let reader_cpu_seconds = reader.finish();
    let server_cpu_seconds = walsender.finish();
    drop_slot(bench, &slot).await;
    Run {
        rows_a_second: bench.rows as f64 / took.as_secs_f64(),
        reader_cpu_seconds,
        server_cpu_seconds,
        broker_cpu_seconds: 0.0,
        peak_memory: 0.0,
    }
}

/// Drains the workload with a new relay, and times it from its connection to its last delivery.
pub(crate) async fn relay(
    bench: &Bench,
    workload: &Workload,
    settings: &Settings,
    row_source: Place,
) -> Run {
    let (slot, existing_rows_policy, server_process_pattern) = match row_source {
        Place::Slot => (copy_slot(bench, &workload.slot).await, "skip", "walsender".to_owned()),
        Place::Table => {
            let server_process_pattern = format!("postgres: postgres {}", bench.database.name());
            (new_slot(), "send", server_process_pattern)
        }
    };
    let (settings, topics) = with_new_topic(bench, settings, &slot).await;
    let arguments = ["--url", &bench.database.admin_url(), "--existing", existing_rows_policy];
    let output = Relay::command(&settings, "init", &arguments);
    assert!(output.status.success(), "{output:?}");

    let server = Meter::start(server_process_pattern);
    let broker = Meter::start("kafka.Kafka".to_owned());
    let mut relay = Relay::start(&settings);
    let rows = bench.rows as f64;
    // Startup is excluded, because the benchmark `start` measures it.
    let started_at = reached(&relay, "pgoutbox_source_connected", 1.0).await;
    let ended = reached(&relay, "pgoutbox_events_delivered_total", rows).await;
    let took = ended - started_at;

    let reader_cpu_seconds = usage::cpu_seconds(relay.pid()).unwrap();
    let server_cpu_seconds = server.finish();
    let broker_cpu_seconds = broker.finish();
    let peak_memory = relay.peak_memory() as f64;
    relay.terminate().await;
    drop_slot(bench, &slot).await;
    topics.delete("bench").await;
    Run {
        rows_a_second: rows / took.as_secs_f64(),
        reader_cpu_seconds,
        server_cpu_seconds,
        broker_cpu_seconds,
        peak_memory,
    }
}

/// Returns the settings of a relay that reads the workload's table. [`with_new_topic`] adds the slot and topic of a run.
pub(crate) fn settings(
    bench: &Bench,
    workload: &Workload,
    socket: Socket,
    target: Target,
) -> Settings {
    let settings = Settings::new(&bench.database, &Topics::new(&bench.kafka.brokers(), "bench"))
        .with("source.postgres.url", url(bench, socket))
        .with("source.postgres.publication", workload.publication.as_str())
        .with("source.postgres.tables", json!([{"table": format!("public.{}", workload.table)}]));
    match target {
        Target::Kafka => bench
            .properties
            .iter()
            .fold(settings, |settings, (name, value)| settings.with_kafka_property(name, value)),
        Target::Null => settings.with("sinks.events", json!({"null": {}})),
    }
}

/// Returns the administrator's connection URL, so that no privileges have to be granted.
fn url(bench: &Bench, socket: Socket) -> String {
    let url = bench.database.admin_url();
    match socket {
        Socket::Tcp => url,
        Socket::Unix => {
            let directory = bench.postgres.socket_directory().display().to_string();
            url.replace("127.0.0.1", &directory.replace('/', "%2F"))
        }
    }
}

/// Creates an empty topic, and returns it with the settings of a relay that delivers from `slot` to it.
pub(crate) async fn with_new_topic(
    bench: &Bench,
    settings: &Settings,
    slot: &str,
) -> (Settings, Topics) {
    let topics = Topics::new(&bench.kafka.brokers(), "bench");
    create_topic(&topics, "bench").await;
    let settings = settings.clone().with("source.postgres.slot", slot);
    (settings.with("routes.0.topic", topics.name("${aggregate_type}")), topics)
}
