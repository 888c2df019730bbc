//! The HTTP and NATS sinks, each beside a bare client with the same concurrency and no database.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use crate::common::nats::NatsServer;
use crate::common::nginx::Nginx;
use crate::delay::Delay;
use crate::load::{Bench, Workload};
use crate::report::{Report, median};
use crate::run::{Runs, copy_slot, drop_slot, reached};
use crate::support::{Relay, Settings};
use crate::usage;

const BODY: Bytes = Bytes::from_static(&[b'x'; 400]);
const DELIVERED: &str = "pgoutbox_events_delivered_total";
/// Each with its round-trip time in milliseconds.
const DISTANCES: [(&str, u64); 2] = [("local", 0), ("remote", 5)];

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if !report.wants_some("http") && !report.wants_some("nats") {
        return;
    }
    let workload = bench.write("requests", 100, "").await;
    rustls::crypto::ring::default_provider().install_default().ok();
    for (kind, concurrency) in [("http", 32), ("nats", 256)] {
        for (distance, milliseconds) in DISTANCES {
            let name = format!("{kind}/{distance}");
            if !report.wants(&name) {
                continue;
            }
            // A run takes about 3 s when latency limits it.
            let count = (concurrency as u64 * 3000)
                .checked_div(milliseconds)
                .unwrap_or(u64::MAX)
                .min(bench.rows);
            let mut bare_runs = Vec::new();
            let mut runs = Runs::none();
            for _ in 0..bench.runs {
                let nginx = Nginx::start("return 204;");
                let nats = NatsServer::start("");
                let port = if kind == "http" { nginx.port } else { nats.port };
                let delay = Delay::start(port, Duration::from_millis(milliseconds)).await;
                let url = format!(
                    "{kind}://127.0.0.1:{}",
                    if milliseconds == 0 { port } else { delay.port }
                );
                let (bare, mut sink) = if kind == "http" {
                    (bare_http(&url, count, concurrency).await, json!({"url": url}))
                } else {
                    let streams = nats.streams().await;
                    streams.create("bare", json!({})).await;
                    let bare = bare_nats(&url, count, concurrency).await;
                    (bare, json!({"servers": url, "create_stream": {}}))
                };
                sink["concurrency"] = concurrency.into();
                let run = async |build: &Settings| {
                    relay(bench, &workload, build, json!({kind: sink}), count).await
                };
                runs.measure(&Settings::stdout(&bench.database), run).await;
                bare_runs.push(bare);
            }
            report.runs(&name, "events/s", Some(median(bare_runs)), &runs, |it| it[0]);
            report.runs(&format!("{name}/cpu"), "µs/event", None, &runs, |it| it[1]);
            report.runs(&format!("{name}/peak"), "MiB", None, &runs, |it| it[2]);
        }
    }
}

async fn relay(
    bench: &Bench,
    workload: &Workload,
    build: &Settings,
    sink: Value,
    count: u64,
) -> [f64; 3] {
    let slot = copy_slot(bench, &workload.slot).await;
    let settings = build
        .clone()
        .with("source.postgres.slot", &*slot)
        .with("source.postgres.publication", &*workload.publication)
        .with("source.postgres.tables", json!([{"table": format!("public.{}", workload.table)}]))
        .with("name", &*slot)
        .with("sinks.out", sink);
    let output = Relay::command(
        &settings,
        "init",
        &["--url", &bench.database.admin_url(), "--existing", "skip"],
    );
    assert!(output.status.success(), "{output:?}");
    let mut relay = Relay::start(&settings);
    let begun = reached(&relay, DELIVERED, 1.0).await;
    let seconds = (reached(&relay, DELIVERED, count as f64).await - begun).as_secs_f64();
    let cpu = usage::cpu_seconds(relay.pid()).unwrap() * 1e6 / count as f64;
    let memory = relay.peak_memory() as f64 / f64::from(1 << 20);
    relay.kill();
    drop_slot(bench, &slot).await;
    [count as f64 / seconds, cpu, memory]
}

async fn rate<F: Future<Output = ()> + Send>(
    count: u64,
    concurrency: usize,
    send: impl FnMut(u64) -> F + Send + 'static,
) -> f64 {
    let begun = Instant::now();
    tokio::spawn(
        async move { stream::iter(0..count).for_each_concurrent(concurrency, send).await },
    )
    .await
    .unwrap();
    count as f64 / begun.elapsed().as_secs_f64()
}

async fn bare_http(url: &str, count: u64, concurrency: usize) -> f64 {
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let url = url.to_owned();
    rate(count, concurrency, move |n| {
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

async fn bare_nats(url: &str, count: u64, concurrency: usize) -> f64 {
    let client = std::sync::Arc::new(Box::pin(async_nats::connect(url)).await.unwrap());
    rate(count, concurrency, move |n| {
        let client = std::sync::Arc::clone(&client);
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("id", format!("{n:036}"));
        headers.insert("eventType", "Happened");
        headers.insert("Nats-Msg-Id", format!("{n:032}"));
        async move {
            let reply = client.request_with_headers("bare", headers, BODY).await.unwrap();
            assert!(reply.payload.starts_with(br#"{"stream""#));
        }
    })
    .await
}
