//! Measures the supervisor's own cost and the time of `pgoutbox status`, with 10 and with 100 idle
//! relays.
//!
//! The reference of a result for 100 relays is ten times the result for 10, so a ratio of at most 1
//! means that the cost grows at most linearly.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::{BYTES_PER_MIB, Servers, tenant_name};
use crate::common::process::{children_of, private_memory, proportional_memory};
use crate::load::env_number;
use crate::report::{Report, median};
use crate::support::{Fleet, FleetFiles, Settings, Topics};
use crate::usage::CpuUsage;

const FEW_RELAYS: usize = 10;
const MANY_RELAYS: usize = 100;

/// A command's or request's time is the median of this many calls.
const TIMED_CALLS: usize = 9;

/// One result that should grow at most linearly with the number of relays.
struct Figure {
    name: &'static str,
    value: f64,
    unit: &'static str,
}

pub(super) async fn run(servers: &Servers, report: &mut Report) {
    let topics = Topics::new(&servers.kafka.brokers(), "fleet");
    let files = FleetFiles::new();
    let add_relays = async |indexes: Range<usize>| {
        for index in indexes {
            let database = servers.create_database().await;
            files.add_relay(&tenant_name(index), &Settings::new(&database, &topics), &database);
        }
    };

    add_relays(0..FEW_RELAYS).await;
    let with_few = measure(&files, FEW_RELAYS, report).await;
    for Figure { name, value, unit } in &with_few {
        report.record_absolute(&format!("fleet/idle/{FEW_RELAYS}/{name}"), *value, unit);
    }

    add_relays(FEW_RELAYS..MANY_RELAYS).await;
    let with_many = measure(&files, MANY_RELAYS, report).await;
    for (Figure { name, value, unit }, few) in with_many.into_iter().zip(with_few) {
        let linear = few.value * MANY_RELAYS as f64 / FEW_RELAYS as f64;
        report.record(&format!("fleet/idle/{MANY_RELAYS}/{name}"), value, unit, Some(linear));
    }
}

/// Runs the directory, which has `relays` files. It records the results that should not grow with
/// their number, and returns the others.
async fn measure(files: &FleetFiles, relays: usize, report: &mut Report) -> [Figure; 4] {
    let mut fleet = Fleet::streaming(files).await;
    let supervisor = fleet.supervisor.pid();
    let seconds = env_number("BENCH_SECONDS", 20);
    let before = CpuUsage::of(supervisor);
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let cpu_ms_per_second =
        CpuUsage::of(supervisor).since(&before).cpu_seconds * 1000.0 / seconds as f64;
    let memory_mib = proportional_memory(supervisor) as f64 / BYTES_PER_MIB;
    let largest_relay = children_of(supervisor).into_iter().map(private_memory).max().unwrap();
    let name = format!("fleet/idle/{relays}/largest-relay");
    report.record_absolute(&name, largest_relay as f64 / BYTES_PER_MIB, "MiB");

    let status_ms = median_ms(async || drop(files.run_ok(&["status"]))).await;
    let metrics_ms = median_ms(async || scrape(&fleet).await).await;
    fleet.signal_relay(&tenant_name(0), "STOP").await;
    let began = Instant::now();
    scrape(&fleet).await;
    let name = format!("fleet/idle/{relays}/metrics-with-frozen-relay");
    report.record_absolute(&name, began.elapsed().as_secs_f64() * 1000.0, "ms");
    fleet.signal_relay(&tenant_name(0), "CONT").await;

    assert!(fleet.supervisor.terminate().await.success());
    [
        Figure { name: "cpu", value: cpu_ms_per_second, unit: "ms/s" },
        Figure { name: "memory", value: memory_mib, unit: "MiB" },
        Figure { name: "status", value: status_ms, unit: "ms" },
        Figure { name: "metrics", value: metrics_ms, unit: "ms" },
    ]
}

async fn scrape(fleet: &Fleet) {
    let (code, body) = fleet.supervisor.get("/metrics").await.expect("an answer");
    assert_eq!(code, 200, "{body}");
}

/// Returns the median time of `call` in milliseconds.
async fn median_ms(call: impl AsyncFn()) -> f64 {
    let mut times = Vec::new();
    for _ in 0..TIMED_CALLS {
        let began = Instant::now();
        call().await;
        times.push(began.elapsed().as_secs_f64() * 1000.0);
    }
    median(times)
}
