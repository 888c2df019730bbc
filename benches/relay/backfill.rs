//! How fast rows are sent that were there before the relay, beside the same rows from the WAL.

use crate::drain::{self, Place, Socket, Target};
use crate::load::{Bench, SNAPSHOTS, Workload};
use crate::report::{Report, median};
use crate::run::Runs;

/// Rows a transaction, and what the table has besides the usual columns.
const TABLES: [(&str, u32, &str); 3] = [
    ("backfill/1", 1, SNAPSHOTS),
    ("backfill/1000", 1000, SNAPSHOTS),
    // PostgreSQL's own `xmin` has to do.
    ("backfill/plain", 1, ""),
];

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    for (name, size, columns) in TABLES {
        if report.wants(name) {
            let workload = bench.write(&name.replace('/', "_"), size, columns).await;
            compare(bench, report, name, &workload).await;
        }
    }
}

async fn compare(bench: &Bench, report: &mut Report, name: &str, workload: &Workload) {
    let settings = drain::settings(bench, workload, Socket::Tcp, Target::Kafka);
    let mut streamed = Runs::none();
    let mut runs = Runs::none();
    for _ in 0..bench.runs {
        streamed.new.push(drain::relay(bench, workload, &settings, Place::Slot).await);
        let backfill =
            async |settings: &_| drain::relay(bench, workload, settings, Place::Table).await;
        runs.measure(&settings, backfill).await;
    }
    let reference = median(streamed.new.iter().map(|run| run.rows_a_second).collect());
    let parts = ["relay", "server", "broker"];
    drain::figures(bench, report, &format!("{name}/wal"), None, &streamed, &parts);
    drain::figures(bench, report, name, Some(reference), &runs, &parts);
    let peak = |run: &drain::Run| run.peak_memory / (1024.0 * 1024.0);
    report.runs(&format!("{name}/peak"), "MiB", None, &runs, peak);
}
