//! What the background audit and `trace` read once there is much history.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::drain::{self, Socket, Target};
use crate::load::{Bench, SNAPSHOTS, Workload, create_table_with, insert_with};
use crate::receipts::number;
use crate::report::{Report, median};
use crate::run::new_slot;
use crate::support::{Relay, Settings, Topics};

const PARTITIONS: u64 = 30;
/// A backend reports its statistics within this time.
const STATISTICS_DELAY: Duration = Duration::from_secs(12);

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if report.wants_some("audit/partitions") {
        partitions(bench, report).await;
    }
    if report.wants_some("audit/trace") {
        trace(bench, report, "timed", "").await;
        trace(bench, report, "timeless", "ALTER TABLE timeless DROP created_at").await;
    }
}

async fn init(bench: &Bench, table: &str) -> (Settings, Topics) {
    let table = table.to_owned();
    let slot = new_slot();
    let workload =
        Workload { size: 1, publication: table.clone(), table, slot, end: String::new() };
    let settings = drain::settings(bench, &workload, Socket::Tcp, Target::Kafka);
    let (settings, topics) = drain::with_new_topic(bench, &settings, &workload.slot).await;
    let settings = settings.with("source.postgres.receipts", "on");
    Relay::follow(&settings, "pgoutbox init");
    (settings, topics)
}

async fn deliver(settings: &Settings) {
    let mut relay = Relay::streaming(settings).await;
    Relay::follow(settings, "pgoutbox wait --timeout 10m");
    relay.terminate().await;
}

/// The blocks that one round reads after one new row, among three times `BENCH_ROWS` audited ones.
async fn partitions(bench: &Bench, report: &mut Report) {
    let sql = bench.database.sql();
    let each = bench.rows * 3 / PARTITIONS;
    sql.run(
        &(create_table_with("audited", SNAPSHOTS).replace("PRIMARY KEY", "")
            + " PARTITION BY RANGE (seq)"),
    )
    .await;
    for n in 0..PARTITIONS {
        let (from, to) = (n * each + 1, (n + 1) * each + 1 + u64::from(n + 1 == PARTITIONS));
        sql.run(&format!(
            "CREATE TABLE audited_{n} PARTITION OF audited FOR VALUES FROM ({from}) TO ({to})"
        ))
        .await;
    }
    let (settings, topics) = init(bench, "audited").await;
    // Otherwise the first scan would postpone the second.
    let settings = settings.with("source.postgres.audit_budget", "1000GiB");
    let sum = |what: &str| {
        format!("SELECT sum({what}) FROM pg_statio_user_tables WHERE relname LIKE 'audited_%'")
    };
    let read = sum("heap_blks_read + heap_blks_hit");
    let mut blocks = 0.0;
    for (rows, size) in [(each * PARTITIONS, 1000), (1, 1)] {
        let began = sql.value("SELECT now()").await.unwrap();
        sql.run(&insert_with("audited", rows, size, "to_jsonb(n)")).await;
        deliver(&settings).await;
        // The first round follows a minute after the start.
        let mut relay = Relay::streaming(&settings).await;
        sleep(STATISTICS_DELAY).await;
        let before = number(bench, &read).await;
        let is_audited =
            format!("SELECT count(*) FROM pgoutbox.audit WHERE accounted_until > '{began}'");
        let waiting = Instant::now();
        while number(bench, &is_audited).await == 0.0 {
            assert!(waiting.elapsed() < Duration::from_secs(900), "the audit does not finish");
            sleep(Duration::from_secs(1)).await;
        }
        relay.terminate().await;
        sleep(Duration::from_secs(1)).await;
        blocks = number(bench, &read).await - before;
    }
    let total = number(bench, &sum("pg_relation_size(relid) / 8192")).await;
    report.figure("audit/partitions", blocks, "blocks", Some(total));
    Relay::follow(&settings, "pgoutbox drop --force");
    sql.run("DROP TABLE audited").await;
    topics.delete("bench").await;
}

/// `trace` beside a week of receipts at four writes a second. The reference is one pass over them, for an unknown ID.
async fn trace(bench: &Bench, report: &mut Report, table: &str, change: &str) {
    let sql = bench.database.sql();
    sql.run(&format!("{}; {change}", create_table_with(table, SNAPSHOTS))).await;
    // These rows have no receipts, so their search cannot end early.
    sql.run(&insert_with(table, 20, 1, "'1'")).await;
    let dates =
        if change.is_empty() { ", created_at = now() - seq * interval '8 hours'" } else { "" };
    sql.run(&format!("UPDATE {table} SET aggregate_id = 'old'{dates}")).await;
    let (settings, topics) = init(bench, table).await;
    sql.run(&insert_with(table, 1, 1, "'1'")).await;
    deliver(&settings).await;
    sql.run(&format!(
        "INSERT INTO pgoutbox.receipts (relay, table_oid, table_name, written_at, oldest_created, newest_created, settled_from, outcomes, details, keys)
         SELECT relay, table_oid, table_name, written_at - age, oldest_created - age, newest_created - age, settled_from - age, outcomes, details, keys
         FROM pgoutbox.receipts, generate_series(7 * 86400 * 4, 1, -1) AS n, make_interval(secs => n / 4.0) AS age
         WHERE table_name = 'public.{table}'"
    ))
    .await;
    sql.run("VACUUM ANALYZE pgoutbox.receipts").await;
    sql.run(&insert_with(table, 1, 1, "'2'")).await;
    let deleted =
        sql.value(&format!("DELETE FROM {table} WHERE payload = '2' RETURNING id")).await.unwrap();
    deliver(&settings).await;
    let seconds = |arguments: &str, state: &str, count: usize| {
        let run = |_| {
            let began = Instant::now();
            let answer = Relay::follow(&settings, &format!("pgoutbox trace {arguments} --json"));
            assert_eq!(answer.matches(&format!("\"{state}\"")).count(), count, "{answer}");
            began.elapsed().as_secs_f64()
        };
        median((0..bench.runs).map(run).collect())
    };
    let pass = seconds("00000000-0000-4000-8000-000000000000", "unknown", 1);
    report.figure(
        &format!("audit/trace/{table}/key"),
        seconds("--key old", "unknown", 20),
        "s",
        Some(pass),
    );
    report.figure(
        &format!("audit/trace/{table}/deleted"),
        seconds(&deleted, "delivered", 1),
        "s",
        Some(pass),
    );
    sql.run("TRUNCATE pgoutbox.receipts").await;
    Relay::follow(&settings, "pgoutbox drop --force");
    topics.delete("bench").await;
}
