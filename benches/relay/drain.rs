//! How fast a slot's contents are drained.

use std::process::Stdio;
use std::time::Instant;

use serde_json::json;

use crate::load::{Bench, Workload};
use crate::report::{Report, median};
use crate::run::{Runs, copy_slot, drop_slot, new_slot, reached};
use crate::support::{Relay, Settings, Topics, postgres_client};
use crate::usage::{self, Meter};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Socket {
    Tcp,
    Unix,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Null,
    Kafka,
}

/// Where the relay finds the rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Slot,
    /// In the table, since they were there before the slot.
    Table,
}

/// Rows that were sent: a drained copy of a slot, or a table.
pub(crate) struct Run {
    pub(crate) rows_a_second: f64,
    /// CPU seconds of the reader, of its connection to the server, of the broker.
    pub(crate) cpu: [f64; 3],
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
    let unit = if socket == Socket::Tcp { "pg_recvlogical" } else { "pg_recvlogical-unix" };
    let received = median(reference.new.iter().map(|run| run.rows_a_second).collect());
    figures(bench, report, &name(unit), None, &reference, &["reader", "walsender"]);
    for (index, (kind, target)) in targets.iter().enumerate() {
        let parts: &[&str] = match target {
            Target::Null => &["relay", "walsender"],
            Target::Kafka => &["relay", "walsender", "broker"],
        };
        figures(bench, report, &name(kind), Some(received), &runs[index], parts);
        let peak = |run: &Run| run.peak_memory / (1024.0 * 1024.0);
        report.runs(&format!("{}/peak", name(kind)), "MiB", None, &runs[index], peak);
    }
}

pub(crate) fn figures(
    bench: &Bench,
    report: &mut Report,
    name: &str,
    reference: Option<f64>,
    runs: &Runs<Run>,
    parts: &[&str],
) {
    report.runs(name, "rows/s", reference, runs, |run| run.rows_a_second);
    let millions = bench.rows as f64 / 1e6;
    for (index, part) in parts.iter().enumerate() {
        let used = |run: &Run| run.cpu[index] / millions;
        report.runs(&format!("{name}/cpu/{part}"), "s/million", None, runs, used);
    }
}

pub(crate) async fn receive(bench: &Bench, workload: &Workload, socket: Socket) -> Run {
    let slot = copy_slot(bench, &workload.slot).await;
    let walsender = Meter::start("walsender".to_owned());
    let begun = Instant::now();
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
    let took = begun.elapsed();
    assert!(status.success(), "pg_recvlogical: {status}");
    let cpu = [reader.finish(), walsender.finish(), 0.0];
    drop_slot(bench, &slot).await;
    Run { rows_a_second: bench.rows as f64 / took.as_secs_f64(), cpu, peak_memory: 0.0 }
}

pub(crate) async fn relay(
    bench: &Bench,
    workload: &Workload,
    settings: &Settings,
    place: Place,
) -> Run {
    let (slot, existing, server) = match place {
        Place::Slot => (copy_slot(bench, &workload.slot).await, "skip", "walsender".to_owned()),
        Place::Table => {
            let server = format!("postgres: postgres {}", bench.database.name());
            (new_slot(), "send", server)
        }
    };
    let (settings, topics) = with_new_topic(bench, settings, &slot).await;
    let arguments = ["--url", &bench.database.admin_url(), "--existing", existing];
    let made = Relay::command(&settings, "init", &arguments);
    assert!(made.status.success(), "{made:?}");
    let server = Meter::start(server);
    let broker = Meter::start("kafka.Kafka".to_owned());
    let mut relay = Relay::start(&settings);
    let rows = bench.rows as f64;
    // What a start costs is a figure of its own (`start`).
    let begun = reached(&relay, "pgoutbox_source_connected", 1.0).await;
    let ended = reached(&relay, "pgoutbox_events_delivered_total", rows).await;
    let took = ended - begun;
    let used = usage::cpu_seconds(relay.pid()).unwrap();
    let cpu = [used, server.finish(), broker.finish()];
    let peak_memory = relay.peak_memory() as f64;
    relay.terminate().await;
    drop_slot(bench, &slot).await;
    topics.delete("bench").await;
    Run { rows_a_second: rows / took.as_secs_f64(), cpu, peak_memory }
}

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

/// As the administrator, so that nothing has to be granted.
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

/// The settings for a run from `slot` to an empty topic.
pub(crate) async fn with_new_topic(
    bench: &Bench,
    settings: &Settings,
    slot: &str,
) -> (Settings, Topics) {
    let topics = Topics::new(&bench.kafka.brokers(), "bench");
    topics.create("bench", 6, 1, &[]).await;
    let settings = settings.clone().with("source.postgres.slot", slot);
    (settings.with("routes.0.topic", topics.name("${aggregate_type}")), topics)
}
