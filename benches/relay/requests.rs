//! Measures how fast the HTTP and NATS sinks deliver a backlog, in the benchmarks `http/…` and
//! `nats/…`. The reference is a bare client, which sends similar requests with the same concurrency
//! and uses no database.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use crate::common::nats::NatsServer;
use crate::common::nginx::Nginx;
use crate::delay::LatencyProxy;
use crate::load::{Bench, Workload};
use crate::report::{Report, median};
use crate::run::{Runs, copy_slot, drop_slot, wait_for_metric};
use crate::support::{Relay, Settings};
use crate::usage;

/// The bare clients' payload, which is about as large as an event's.
const BODY: Bytes = Bytes::from_static(&[b'x'; 400]);
const DELIVERED_METRIC: &str = "pgoutbox_events_delivered_total";
/// The name and the added round-trip time, in milliseconds, of each distance to the server.
const DISTANCES: [(&str, u64); 2] = [("local", 0), ("remote", 5)];
/// About how long a run should take if latency limits its rate.
const TARGET_RUN_MS: u64 = 3000;

pub(crate) struct RelayRun {
    pub(crate) events_per_second: f64,
    pub(crate) cpu_micros_per_event: f64,
    pub(crate) peak_mib: f64,
}

/// The receivers of one measurement. Each build gets its own, so that none finds a stream that
/// another has already filled.
struct Servers {
    url: String,
    nats: NatsServer,
    _nginx: Nginx,
    _delay: LatencyProxy,
}

impl Servers {
    /// Starts the servers. `kind` is `http` or `nats`, and chooses the one that `url` leads to.
    async fn start(kind: &str, round_trip_ms: u64) -> Self {
        let nginx = Nginx::start("return 204;");
        let extra_config = "";
        let nats = NatsServer::start(extra_config);
        let server_port = if kind == "http" { nginx.port } else { nats.port };
        let delay = LatencyProxy::start(server_port, Duration::from_millis(round_trip_ms)).await;
        let port = if round_trip_ms == 0 { server_port } else { delay.port };
        Self { url: format!("{kind}://127.0.0.1:{port}"), nats, _nginx: nginx, _delay: delay }
    }
}

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects_any_in("http") && !report.selects_any_in("nats") {
        return;
    }
    let rows_per_transaction = 100;
    let extra_columns = "";
    let workload = bench.write_backlog("requests", rows_per_transaction, extra_columns).await;
    // The HTTP client needs a crypto provider. An error means that one is already installed.
    pgoutbox_net::tls::crypto_provider().install_default().ok();

    // Each sink runs with its default concurrency.
    for (kind, concurrency) in [("http", 32), ("nats", 256)] {
        for (distance, round_trip_ms) in DISTANCES {
            let name = format!("{kind}/{distance}");
            if !report.selects(&name) {
                continue;
            }

            // With added latency, at most `concurrency` events are delivered per round trip. Send
            // as many as fit into `TARGET_RUN_MS`.
            let count = match round_trip_ms {
                0 => bench.rows,
                _ => (concurrency as u64 * TARGET_RUN_MS / round_trip_ms).min(bench.rows),
            };
            let mut bare_runs = Vec::new();
            let mut runs = Runs::empty();
            for _ in 0..bench.runs {
                let servers = Servers::start(kind, round_trip_ms).await;
                let bare_rate = if kind == "http" {
                    bare_http(&servers.url, count, concurrency).await
                } else {
                    let streams = servers.nats.streams().await;
                    // The bare client needs a JetStream stream for the subject `bare`. The relay
                    // creates its own stream.
                    streams.create("bare", json!({})).await;
                    bare_nats(&servers.url, count, concurrency).await
                };
                drop(servers);

                let run = async |build: &Settings| {
                    let servers = Servers::start(kind, round_trip_ms).await;
                    let mut sink = if kind == "http" {
                        json!({"url": servers.url})
                    } else {
                        json!({"servers": servers.url, "create_stream": {}})
                    };
                    sink["concurrency"] = concurrency.into();
                    run_relay(bench, &workload, build, json!({kind: sink}), count).await
                };
                // `run_relay` replaces the sink `out` of these base settings, so nothing goes to
                // standard output.
                runs.measure_each_build(&Settings::stdout(&bench.database), run).await;
                bare_runs.push(bare_rate);
            }

            let reference_rate = Some(median(bare_runs));
            report
                .record_median(&name, "events/s", reference_rate, &runs, |it| it.events_per_second);
            report.record_absolute_median(&format!("{name}/cpu"), "µs/event", &runs, |it| {
                it.cpu_micros_per_event
            });
            report.record_absolute_median(&format!("{name}/peak"), "MiB", &runs, |it| it.peak_mib);
        }
    }
}

/// Delivers the first `count` events of the backlog `workload` to `sink`. `build` has the base
/// settings and the executable.
pub(crate) async fn run_relay(
    bench: &Bench,
    workload: &Workload,
    build: &Settings,
    sink: Value,
    count: u64,
) -> RelayRun {
    let slot = copy_slot(bench, &workload.slot).await;
    let settings = build
        .clone()
        .with("source.postgres.slot", &*slot)
        .with("source.postgres.publication", &*workload.publication)
        .with("source.postgres.tables", json!([{"table": format!("public.{}", workload.table)}]))
        .with("name", &*slot)
        .with("sinks.out", sink);
    // The backlog must come from the copied slot, so `--existing skip` prevents a backfill.
    let output = Relay::command(
        &settings,
        "init",
        &["--url", &bench.database.admin_url(), "--existing", "skip"],
    );
    assert!(output.status.success(), "{output:?}");

    // The clock starts at the first delivery, so that the relay's startup does not count.
    let mut relay = Relay::start(&settings);
    let started_at = wait_for_metric(&relay, DELIVERED_METRIC, 1.0).await;
    let seconds =
        (wait_for_metric(&relay, DELIVERED_METRIC, count as f64).await - started_at).as_secs_f64();
    let cpu_micros_per_event = usage::cpu_seconds(relay.pid()).unwrap() * 1e6 / count as f64;
    let peak_mib = relay.peak_memory() as f64 / f64::from(1 << 20);
    relay.kill();
    drop_slot(bench, &slot).await;
    RelayRun { events_per_second: count as f64 / seconds, cpu_micros_per_event, peak_mib }
}

/// Calls `send` with each number below `count`, up to `concurrency` at a time, and returns the
/// calls per second.
pub(crate) async fn measure_rate<F: Future<Output = ()> + Send>(
    count: u64,
    concurrency: usize,
    send: impl FnMut(u64) -> F + Send + 'static,
) -> f64 {
    let started_at = Instant::now();
    tokio::spawn(
        async move { stream::iter(0..count).for_each_concurrent(concurrency, send).await },
    )
    .await
    .unwrap();
    count as f64 / started_at.elapsed().as_secs_f64()
}

/// Posts `count` requests whose headers imitate the relay's, and returns the requests per second.
async fn bare_http(url: &str, count: u64, concurrency: usize) -> f64 {
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let url = url.to_owned();
    measure_rate(count, concurrency, move |n| {
        // The number is padded to the lengths of the relay's IDs: 36 characters for a UUID, and 32
        // for a webhook ID.
        let request = client
            .post(&url)
            .header("id", format!("{n:036}"))
            .header("eventtype", "Happened")
            .header("content-type", "application/json")
            .header("webhook-id", format!("{n:032}"))
            .header("webhook-timestamp", n);
        async { assert_eq!(request.body(BODY).send().await.unwrap().status(), 204) }
    })
    .await
}

/// Publishes `count` messages to JetStream, and returns the acknowledgements per second.
async fn bare_nats(url: &str, count: u64, concurrency: usize) -> f64 {
    let client = std::sync::Arc::new(Box::pin(async_nats::connect(url)).await.unwrap());
    measure_rate(count, concurrency, move |n| {
        let client = std::sync::Arc::clone(&client);
        // The number is padded to the lengths of the relay's IDs: 36 characters for a UUID, and 32
        // for a message ID.
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("id", format!("{n:036}"));
        headers.insert("eventType", "Happened");
        headers.insert("Nats-Msg-Id", format!("{n:032}"));
        async move {
            let reply = client.request_with_headers("bare", headers, BODY).await.unwrap();
            // JetStream's acknowledgement is a JSON object that begins with the stream's name.
            assert!(reply.payload.starts_with(br#"{"stream""#));
        }
    })
    .await
}
