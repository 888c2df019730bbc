//! Measures how fast a backfill delivers rows that existed before the relay's slot. The reference is the delivery of the
//! same rows from the WAL.

use crate::drain::{self, Place, Socket, Target};
use crate::load::{Bench, SNAPSHOTS, Workload};
use crate::report::{Report, median};
use crate::run::Runs;

/// Each case has a name, the rows per transaction, and the SQL for the table's additional columns.
const TABLES: [(&str, u32, &str); 3] = [
    ("backfill/1", 1, SNAPSHOTS),
    ("backfill/1000", 1000, SNAPSHOTS),
    // Without a column for the transaction ID, the backfill must use the system column `xmin`.
    ("backfill/plain", 1, ""),
];

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    for (name, rows_per_transaction, extra_columns) in TABLES {
        if report.wants(name) {
            let workload =
                bench.write(&name.replace('/', "_"), rows_per_transaction, extra_columns).await;
            compare(bench, report, name, &workload).await;
        }
    }
}

/// Delivers the workload alternately from the slot and from the table, and reports the rate, CPU time and memory.
async fn compare(bench: &Bench, report: &mut Report, name: &str, workload: &Workload) {
    let settings = drain::settings(bench, workload, Socket::Tcp, Target::Kafka);
    let mut streamed = Runs::none();
    let mut backfilled = Runs::none();
    for _ in 0..bench.runs {
        streamed.new.push(drain::relay(bench, workload, &settings, Place::Slot).await);
        let backfill =
            async |settings: &_| drain::relay(bench, workload, settings, Place::Table).await;
        backfilled.measure(&settings, backfill).await;
    }

    let reference = median(streamed.new.iter().map(|run| run.rows_a_second).collect());
    let cpu_labels = ["relay", "server", "broker"];
    let no_reference = None;
    drain::figures(bench, report, &format!("{name}/wal"), no_reference, &streamed, &cpu_labels);
    drain::figures(bench, report, name, Some(reference), &backfilled, &cpu_labels);
    let peak_mib = |run: &drain::Run| run.peak_memory / (1024.0 * 1024.0);
    report.record_absolute_median(&format!("{name}/peak"), "MiB", &backfilled, peak_mib);
}
