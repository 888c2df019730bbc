//! Measures how deleting expired rows affects concurrent inserts. It compares a single `DELETE`,
//! the batches of `pgoutbox clean` and dropping a partition, and prints the results. `make
//! test-soak` uses a million rows.

use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{CREATE_EXPIRED_PARTITION, clean, with_retention};
use crate::admin::setup::init;
use crate::admin::verify::record_all_rows_as_processed;
use crate::support::{
    Database, PrivatePostgres, Server, Settings, Sql, Topics, kafka_brokers, small_unless_soak,
    wait_until,
};

on_postgres!(deleting_many_rows_never_blocks_a_writer_for_a_second);

const WRITERS: usize = 4;

/// The measurements of one way to delete the rows.
struct DeletionMetrics {
    duration: Duration,
    /// The number of rows that the writers inserted during the deletion.
    inserts: usize,
    longest_insert: Duration,
    p99_insert: Duration,
    /// The number of dead tuples that are left for `VACUUM`.
    dead_rows: usize,
}

/// The writers enforce the limit with a `lock_timeout` of one second. The measured latencies are
/// only printed.
async fn deleting_many_rows_never_blocks_a_writer_for_a_second(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("autovacuum", "on")]).await;
    let rows = small_unless_soak(20_000, 1_000_000);
    let single_delete = measure_deletion(&postgres, rows, &[], async |database, _| {
        database.sql().run("DELETE FROM outbox WHERE created_at < now() - interval '1 day'").await;
    })
    .await;
    let batches = measure_deletion(&postgres, rows, &[], async |_, settings| {
        assert_eq!(clean(settings, &[])["rows"], rows);
    })
    .await;
    let partition_drop =
        measure_deletion(&postgres, rows, &["--partitioned"], async |_, settings| {
            // `clean` skips the partition while another SQL session has a lock on it, so retry.
            wait_until("the partition's drop", async || {
                (clean(settings, &[])["partitions"] == json!(["public.outbox_old"])).then_some(())
            })
            .await;
        })
        .await;

    for (method, metrics) in
        [("one DELETE", single_delete), ("steps", batches), ("a partition", partition_drop)]
    {
        let DeletionMetrics { duration: took, inserts, longest_insert, p99_insert, dead_rows } =
            metrics;
        eprintln!(
            "{rows} rows by {method} in {took:.1?}: {inserts} inserts meanwhile, the longest {longest_insert:.1?}, p99 \
             {p99_insert:.1?}; {dead_rows} dead rows are left"
        );
    }
}

/// Creates an outbox with `rows` expired rows, and measures `delete` while the writers insert new
/// ones. `partition_flags` is passed to `init`, and is either empty or `--partitioned`.
async fn measure_deletion(
    postgres: &PrivatePostgres,
    rows: usize,
    partition_flags: &[&str],
    delete: impl AsyncFnOnce(&Database, &Settings),
) -> DeletionMetrics {
    let database = Database::create_on(&postgres.cluster(), "beside").await;
    let settings =
        with_retention(Settings::new(&database, &Topics::new(&kafka_brokers(), "beside")));
    init(&database, &settings, &[&["--create-table"], partition_flags].concat()).await;
    let sql = database.sql();
    let is_partitioned = !partition_flags.is_empty();
    if is_partitioned {
        sql.run(CREATE_EXPIRED_PARTITION).await;
    }
    sql.run(&format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, created_at)
         SELECT 'order', n, 'old', jsonb_build_object('p', repeat(md5(n::text), 8)), now() - interval '2 days'
         FROM generate_series(1, {rows}) n"
    ))
    .await;
    // Retention deletes only processed rows.
    record_all_rows_as_processed(&database).await;
    sql.run("VACUUM ANALYZE outbox").await;

    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        writers.spawn(insert_until_stopped(database.connect().await));
    }
    let began = Instant::now();
    delete(&database, &settings).await;
    let took = began.elapsed();
    // The existence of this table tells the writers to stop.
    sql.run("CREATE TABLE is_over ()").await;
    let mut insert_latencies = writers.join_all().await.concat();
    insert_latencies.sort();

    // Count the dead tuples before any query reads the table, because a read would prune some of
    // them.
    sql.run("CREATE EXTENSION pgstattuple").await;
    let dead_in_partitions = "SELECT sum(dead_tuple_count) FROM pg_partition_tree('outbox') AS leaf, pgstattuple(leaf.relid)
                WHERE leaf.isleaf";
    let dead_in_table = "SELECT dead_tuple_count FROM pgstattuple('outbox')";
    let dead =
        sql.value(if is_partitioned { dead_in_partitions } else { dead_in_table }).await.unwrap();

    // No expired row remains, and every new one does.
    let expired_and_total =
        "SELECT count(*) FILTER (WHERE event_type = 'old') || ' ' || count(*) FROM outbox";
    assert_eq!(
        sql.value(expired_and_total).await.unwrap(),
        format!("0 {}", insert_latencies.len())
    );
    DeletionMetrics {
        duration: took,
        inserts: insert_latencies.len(),
        longest_insert: *insert_latencies.last().unwrap(),
        p99_insert: insert_latencies[insert_latencies.len() * 99 / 100],
        dead_rows: dead.parse().unwrap(),
    }
}

/// Inserts rows until the table `is_over` exists, and returns each insert's latency. Panics after a
/// lock wait of 1 s.
async fn insert_until_stopped(sql: Sql) -> Vec<Duration> {
    let mut latencies = Vec::new();
    sql.run("SET lock_timeout = '1s'").await;
    while sql.value("SELECT to_regclass('is_over')").await.is_none() {
        let began = Instant::now();
        let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                      VALUES ('order', 'w', 'new', '{}')";
        sql.run(insert).await;
        latencies.push(began.elapsed());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    latencies
}
