//! Runs `make compare`, which measures several *contenders* one after another on the same servers:
//! pgoutbox, Debezium, `pg_recvlogical` and a polling loop. It writes the results as Markdown
//! tables and as a chart.
//!
//! `Fixture` has the servers that all contenders share. Each run gets a `Job`, which names its
//! table, slot and topics. A `Link` is the delay that a proxy adds before the broker. A scenario
//! has a name and a title, and a measurement has a name, a column title and a value.
//!
//! | Contender | Is |
//! |---|---|
//! | `PollingLoop` | A handwritten loop that selects, sends and marks rows |
//! | `BareProducers` | Kafka producers that generate their events, without a database |
//! | `StreamsLargeTransactions` | pgoutbox with `large_transactions: stream` |
//! | `OldBuild` | The build that `BENCH_OLD` names |
//!
//! `BENCH_ONLY` selects scenarios, as in `compare/steady`. `BENCH_CONTENDERS` selects contenders,
//! as in `pgoutbox,tuned`, where `tuned` is Debezium with settings for throughput and latency.
//! The scenarios `compare/takeover` and `compare/exactly-once` have fixed contenders.
//! `BENCH_ONLY=compare/steady/distant,compare/steady/replicated/distant BENCH_RUNS=5` measures the
//! latency and the brokers' CPU usage on 6 and 60 partitions that are 2 and 20 ms away, as medians
//! of five rounds.
//!
//! PostgreSQL runs in its own network namespace, unless `BENCH_LOOPBACK` is set or the namespace
//! cannot be created.

#[path = "compare/contender.rs"]
mod contender;
#[path = "compare/debezium.rs"]
pub(crate) mod debezium;
#[path = "compare/producer.rs"]
pub(crate) mod producer;
// This module is a proxy that makes the local Kafka broker appear distant or slow.
#[path = "compare/link.rs"]
pub(crate) mod link;
// This module starts the servers that all contenders share.
#[path = "compare/stage.rs"]
mod stage;
#[path = "compare/backlog.rs"]
mod backlog;
#[path = "compare/steady.rs"]
mod steady;
#[path = "compare/killable.rs"]
mod killable;
#[path = "compare/reader.rs"]
mod reader;
#[path = "compare/crash.rs"]
mod crash;
#[path = "compare/takeover.rs"]
mod takeover;
#[path = "compare/exactly_once.rs"]
mod exactly_once;
#[path = "compare/bulk.rs"]
mod bulk;
#[path = "compare/results.rs"]
mod results;
#[path = "compare/plot.rs"]
mod plot;

use std::fs;

use self::results::Results;
use self::stage::Fixture;
use crate::report::Report;

pub(crate) async fn run_selected(report: &mut Report) {
    let fixture = Fixture::start().await;
    let mut results = Results::default();
    backlog::run_selected(&fixture, report, &mut results).await;
    crash::run_selected(&fixture, report, &mut results).await;
    takeover::run_selected(&fixture, report, &mut results).await;
    exactly_once::run_selected(&fixture, report, &mut results).await;
    bulk::run_selected(&fixture, report, &mut results).await;
    // The scenarios with a steady rate run last. Some of them start a cluster of three brokers,
    // which keeps running and would disturb later measurements.
    steady::run_selected(&fixture, report, &mut results).await;

    let tables = format!("{}\n{}", fixture.describe(), results.tables());
    println!("{tables}");
    // Add the medians to the general benchmark output, `target/bench.jsonl`.
    results.report(report);
    fs::write("target/compare.md", tables).unwrap();
    fs::write("target/compare.svg", plot::svg(&results)).unwrap();
    report.note("written to target/compare.md and target/compare.svg");
}
