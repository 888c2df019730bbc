//! Measures how long a relay with two instances takes to backfill the gap after a lost slot, in a
//! large table that has no index on its order column. The reference is one sequential scan plus the
//! delivery of the same rows from the slot.
//!
//! The order column is the identity column `seq`, from `SEQ_AND_XID_COLUMNS`.

use std::time::Instant;

use crate::drain::{self, RowSource, SinkKind, Socket};
use crate::load::{
    Bench, PAYLOAD_SQL, SEQ_AND_XID_COLUMNS, Workload, create_table_sql_with, insert_rows_sql,
};
use crate::report::{Report, median};
use crate::run::{Runs, drop_slot, unique_name};
use crate::support::{Relay, Settings, wait_while_progressing};

const ROWS_PER_TRANSACTION: u32 = 1000;
/// The name of the benchmark, its table and its publication.
const NAME: &str = "gap";

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects(NAME) {
        return;
    }

    let sql = bench.database.sql();
    // For example, if `bench.rows` is 1,000, the table has 2,900 processed rows and a gap of 100.
    let old_rows = bench.rows * 29 / 10;
    let gap_rows = bench.rows / 10;
    sql.run(&create_table_sql_with(NAME, SEQ_AND_XID_COLUMNS)).await;
    sql.run(&insert_rows_sql(NAME, old_rows, ROWS_PER_TRANSACTION, PAYLOAD_SQL)).await;
    sql.run("CREATE PUBLICATION gap FOR TABLE gap WITH (publish = 'insert')").await;
    let name = NAME.to_owned();
    // A `Workload` normally describes a backlog in a slot. `relay_settings` reads only its table
    // and its publication, so the slot and the LSN are left empty. Each run creates its own
    // slot.
    let workload = Workload {
        rows_per_transaction: ROWS_PER_TRANSACTION,
        table: name.clone(),
        publication: name,
        slot: String::new(),
        end_lsn: String::new(),
    };
    let settings = drain::relay_settings(bench, &workload, Socket::Tcp, SinkKind::Kafka);

    let mut scans = Vec::new();
    let mut deliveries = Vec::new();
    let mut backfills = Runs::empty();
    for _ in 0..bench.runs {
        deliveries.push(run(bench, &settings, gap_rows, RowSource::Slot).await.seconds);
        backfills
            .measure_each_build(&settings, async |build| {
                run(bench, build, gap_rows, RowSource::Table).await
            })
            .await;
        scans.push(backfills.current_build.last().unwrap().scan_seconds);
    }

    let scan = median(scans);
    let delivery = median(deliveries);
    report.record_absolute("gap/scan", scan, "s");
    report.record_absolute("gap/delivery", delivery, "s");
    report.record_median("gap/repair", "s", Some(scan + delivery), &backfills, |run| run.seconds);
}

struct Run {
    /// The time from the start of both instances to the last delivery.
    seconds: f64,
    /// The time of one sequential scan that finds the same rows.
    scan_seconds: f64,
}

/// Writes `gap_rows` rows while no relay runs, and delivers them from the slot or, after its loss,
/// from the table.
async fn run(bench: &Bench, settings: &Settings, gap_rows: u64, row_source: RowSource) -> Run {
    let sql = bench.database.sql();
    let slot = unique_name();
    let (settings, topics) = drain::with_new_topic(bench, settings, &slot).await;
    Relay::run_command_line(&settings, "pgoutbox init --existing skip --share-publication");
    let last_old_seq = sql.value("SELECT max(seq) FROM gap").await.unwrap();
    sql.run(&insert_rows_sql(NAME, gap_rows, ROWS_PER_TRANSACTION, PAYLOAD_SQL)).await;
    sql.run("VACUUM ANALYZE gap").await;

    let began = Instant::now();
    sql.run(&format!("SELECT count(*) FROM gap WHERE seq > {last_old_seq}")).await;
    let scan_seconds = began.elapsed().as_secs_f64();

    // Lose the slot. `pgoutbox recover` then prepares the backfill of the rows that the slot had
    // not delivered.
    if row_source == RowSource::Table {
        drop_slot(bench, &slot).await;
        Relay::run_command_line(&settings, "pgoutbox recover");
    }

    let began = Instant::now();
    // The second instance needs its own HTTP port. Either instance may become the active one, so
    // their deliveries are added up.
    let instances =
        [settings.clone(), settings.clone().with_free_http_port()].map(|it| Relay::start(&it));
    wait_while_progressing("the gap to be delivered", async || {
        let mut delivered = 0.0;
        for instance in &instances {
            delivered += instance
                .metric("pgoutbox_events_delivered_total", /* labels */ &[])
                .await
                .unwrap_or(0.0);
        }
        if delivered >= gap_rows as f64 { Ok(()) } else { Err(delivered) }
    })
    .await;
    let seconds = began.elapsed().as_secs_f64();

    for mut instance in instances {
        instance.terminate().await;
    }
    Relay::run_command_line(&settings, "pgoutbox drop --force");
    sql.run(&format!("DELETE FROM gap WHERE seq > {last_old_seq}")).await;
    topics.delete("bench").await;
    Run { seconds, scan_seconds }
}
