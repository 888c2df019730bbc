//! How long two replicas take to repair a gap in a large table that has no index on its order column.

use std::time::Instant;

use crate::drain::{self, Place, Socket, Target};
use crate::load::{Bench, PAYLOAD, SNAPSHOTS, Workload, create_table_with, insert_with};
use crate::report::{Report, median};
use crate::run::{Runs, drop_slot, new_slot};
use crate::support::{Relay, Settings, wait_while_moving};

const NAME: &str = "gap";

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if !report.wants(NAME) {
        return;
    }
    let sql = bench.database.sql();
    let (kept, gap) = (bench.rows * 29 / 10, bench.rows / 10);
    sql.run(&create_table_with(NAME, SNAPSHOTS)).await;
    sql.run(&insert_with(NAME, kept, 1000, PAYLOAD)).await;
    sql.run("CREATE PUBLICATION gap FOR TABLE gap WITH (publish = 'insert')").await;
    let name = NAME.to_owned();
    let (slot, end) = Default::default();
    let workload = Workload { size: 1000, table: name.clone(), publication: name, slot, end };
    let settings = drain::settings(bench, &workload, Socket::Tcp, Target::Kafka);
    let mut scans = Vec::new();
    let mut deliveries = Vec::new();
    let mut repairs = Runs::none();
    for _ in 0..bench.runs {
        deliveries.push(run(bench, &settings, gap, Place::Slot).await.seconds);
        repairs.measure(&settings, async |it| run(bench, it, gap, Place::Table).await).await;
        scans.push(repairs.new.last().unwrap().scan_seconds);
    }
    let scan = median(scans);
    let delivery = median(deliveries);
    report.figure("gap/scan", scan, "s", None);
    report.figure("gap/delivery", delivery, "s", None);
    report.runs("gap/repair", "s", Some(scan + delivery), &repairs, |run| run.seconds);
}

struct Run {
    /// From the start of both replicas to the last delivery.
    seconds: f64,
    /// One sequential scan that finds the same rows.
    scan_seconds: f64,
}

/// Writes `gap` rows while no relay runs, and delivers them from the slot or, after its loss, from the table.
async fn run(bench: &Bench, settings: &Settings, gap: u64, place: Place) -> Run {
    let sql = bench.database.sql();
    let slot = new_slot();
    let (settings, topics) = drain::with_new_topic(bench, settings, &slot).await;
    Relay::follow(&settings, "pgoutbox init --existing skip --share-publication");
    let last = sql.value("SELECT max(seq) FROM gap").await.unwrap();
    sql.run(&insert_with(NAME, gap, 1000, PAYLOAD)).await;
    sql.run("VACUUM ANALYZE gap").await;
    let began = Instant::now();
    sql.run(&format!("SELECT count(*) FROM gap WHERE seq > {last}")).await;
    let scan_seconds = began.elapsed().as_secs_f64();
    if place == Place::Table {
        drop_slot(bench, &slot).await;
        Relay::follow(&settings, "pgoutbox recover");
    }
    let began = Instant::now();
    let replicas =
        [settings.clone(), settings.clone().with_free_http_port()].map(|it| Relay::start(&it));
    wait_while_moving("the gap to be delivered", async || {
        let mut delivered = 0.0;
        for replica in &replicas {
            delivered +=
                replica.metric("pgoutbox_events_delivered_total", &[]).await.unwrap_or(0.0);
        }
        if delivered >= gap as f64 { Ok(()) } else { Err(delivered) }
    })
    .await;
    let seconds = began.elapsed().as_secs_f64();
    for mut replica in replicas {
        replica.terminate().await;
    }
    Relay::follow(&settings, "pgoutbox drop --force");
    sql.run(&format!("DELETE FROM gap WHERE seq > {last}")).await;
    topics.delete("bench").await;
    Run { seconds, scan_seconds }
}
