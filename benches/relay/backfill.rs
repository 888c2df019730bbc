//! Measures how fast a backfill delivers rows that existed before the relay's slot. The reference
//! is the delivery of the same rows from the WAL.

use crate::drain::{self, RowSource, SinkKind, Socket};
use crate::load::{Bench, SEQ_AND_XID_COLUMNS, Workload};
use crate::report::{Report, median};
use crate::run::Runs;

/// Each case has a name, the rows per transaction, and the SQL for the table's additional columns.
const CASES: [(&str, u32, &str); 3] = [
    ("backfill/1", 1, SEQ_AND_XID_COLUMNS),
    ("backfill/1000", 1000, SEQ_AND_XID_COLUMNS),
    // Without a column for the transaction ID, the backfill must use the system column `xmin`.
    ("backfill/plain", 1, ""),
];

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    for (name, rows_per_transaction, extra_columns) in CASES {
        if report.selects(name) {
            let workload = bench
                .write_backlog(&name.replace('/', "_"), rows_per_transaction, extra_columns)
                .await;
            compare_with_streaming(bench, report, name, &workload).await;
        }
    }
}

/// Delivers the workload alternately from the slot and from the table, and reports the rate, CPU
/// time and memory.
async fn compare_with_streaming(
    bench: &Bench,
    report: &mut Report,
    name: &str,
    workload: &Workload,
) {
    let settings = drain::relay_settings(bench, workload, Socket::Tcp, SinkKind::Kafka);
    let mut streamed = Runs::empty();
    let mut backfilled = Runs::empty();
    for _ in 0..bench.runs {
        // The reference is measured only with the current build, and the backfill with each build.
        streamed
            .current_build
            .push(drain::run_relay(bench, workload, &settings, RowSource::Slot).await);
        let backfill = async |settings: &_| {
            drain::run_relay(bench, workload, settings, RowSource::Table).await
        };
        backfilled.measure_each_build(&settings, backfill).await;
    }

    let reference = median(streamed.current_build.iter().map(|run| run.rows_per_second).collect());
    // The CPU times of the relay, PostgreSQL and Kafka are reported under these names.
    let cpu_labels = ["relay", "server", "broker"];
    let no_reference = None;
    drain::report_rate_and_cpu(
        bench,
        report,
        &format!("{name}/wal"),
        no_reference,
        &streamed,
        &cpu_labels,
    );
    drain::report_rate_and_cpu(bench, report, name, Some(reference), &backfilled, &cpu_labels);
    let peak_mib = |run: &drain::Run| run.peak_memory_bytes / (1024.0 * 1024.0);
    report.record_absolute_median(&format!("{name}/peak"), "MiB", &backfilled, peak_mib);
}
