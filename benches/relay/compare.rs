//! `make compare`: pgoutbox, Debezium, `pg_recvlogical` and a polling loop, in turn on the same servers.
//!
//! `BENCH_ONLY` selects scenarios, as in `compare/steady`, and `BENCH_CONTENDERS` contenders, as in `pgoutbox,tuned`.

#[path = "compare/contender.rs"]
mod contender;
#[path = "compare/debezium.rs"]
mod debezium;
#[path = "compare/producer.rs"]
pub(crate) mod producer;
#[path = "compare/stage.rs"]
mod stage;
#[path = "compare/backlog.rs"]
mod backlog;
#[path = "compare/steady.rs"]
mod steady;
#[path = "compare/crash.rs"]
mod crash;
#[path = "compare/results.rs"]
mod results;
#[path = "compare/plot.rs"]
mod plot;

use std::fs;

use self::results::Results;
use self::stage::Stage;
use crate::load::{Bench, variable};
use crate::report::Report;

pub(crate) async fn all(report: &mut Report) {
    let bench = Bench { rows: variable("BENCH_ROWS", 300_000), ..Bench::start(false).await };
    let (stage, mut results) = (Stage::start(bench).await, Results::default());
    backlog::all(&stage, report, &mut results).await;
    crash::all(&stage, report, &mut results).await;
    // Last, because it leaves three more brokers running.
    steady::all(&stage, report, &mut results).await;
    let tables = format!("{}\n{}", stage.describe(), results.tables());
    println!("{tables}");
    results.report(report);
    fs::write("target/compare.md", tables).unwrap();
    fs::write("target/compare.svg", plot::svg(&results)).unwrap();
    report.note("written to target/compare.md and target/compare.svg");
}
