//! What cleaning costs writers, beside one DELETE of the same rows: `make test-soak` does it with a million, and prints both.

use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{OLD_DAY, clean, with_retention};
use crate::admin::setup::init;
use crate::admin::verify::count_as_published;
use crate::support::{
    Database, PrivatePostgres, Server, Settings, Sql, Topics, kafka_brokers, sized, wait_until,
};

on_postgres!(a33_writers_hardly_notice_that_many_rows_go);

const WRITERS: usize = 4;

/// How a number of rows went.
struct Cleaned {
    took: Duration,
    inserts: usize,
    longest_insert: Duration,
    p99_insert: Duration,
    dead_rows: usize,
}

async fn a33_writers_hardly_notice_that_many_rows_go(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("autovacuum", "on")]).await;
    let rows = sized(20_000, 1_000_000);
    let once = beside_writers(&postgres, rows, &[], async |database, _| {
        database.sql().run("DELETE FROM outbox WHERE created_at < now() - interval '1 day'").await;
    })
    .await;
    let steps = beside_writers(&postgres, rows, &[], async |_, settings| {
        assert_eq!(clean(settings, &[])["rows"], rows);
    })
    .await;
    let day = beside_writers(&postgres, rows, &["--partitioned"], async |_, settings| {
        // Somebody may use it.
        wait_until("the day to go", async || {
            (clean(settings, &[])["partitions"] == json!(["public.outbox_old"])).then_some(())
        })
        .await;
    })
    .await;
    for (way, cleaned) in [("one DELETE", once), ("steps", steps), ("a partition", day)] {
        let Cleaned { took, inserts, longest_insert, p99_insert, dead_rows } = cleaned;
        eprintln!(
            "{rows} rows by {way} in {took:.1?}: {inserts} inserts meanwhile, the longest {longest_insert:.1?}, p99 \
             {p99_insert:.1?}; {dead_rows} dead rows are left"
        );
    }
}

/// Deletes old rows of a table of its own, while others insert new ones.
async fn beside_writers(
    postgres: &PrivatePostgres,
    rows: usize,
    how: &[&str],
    delete: impl AsyncFnOnce(&Database, &Settings),
) -> Cleaned {
    let database = Database::create_on(&postgres.cluster(), "beside").await;
    let settings =
        with_retention(Settings::new(&database, &Topics::new(&kafka_brokers(), "beside")));
    init(&database, &settings, &[&["--create-table"], how].concat()).await;
    let sql = database.sql();
    if !how.is_empty() {
        sql.run(OLD_DAY).await;
    }
    sql.run(&format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, created_at)
         SELECT 'order', n, 'old', jsonb_build_object('p', repeat(md5(n::text), 8)), now() - interval '2 days'
         FROM generate_series(1, {rows}) n"
    ))
    .await;
    // As if all of them had been sent.
    count_as_published(&database).await;
    sql.run("VACUUM ANALYZE outbox").await;
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        writers.spawn(write_on(database.connect().await));
    }
    let began = Instant::now();
    delete(&database, &settings).await;
    let took = began.elapsed();
    sql.run("CREATE TABLE is_over ()").await;
    let mut inserts = writers.join_all().await.concat();
    inserts.sort();
    // What a VACUUM would still have to remove; whoever reads the table would do a part of it.
    sql.run("CREATE EXTENSION pgstattuple").await;
    let dead = "SELECT sum(dead_tuple_count) FROM pg_partition_tree('outbox') AS leaf, pgstattuple(leaf.relid)
                WHERE leaf.isleaf";
    let of_one = "SELECT dead_tuple_count FROM pgstattuple('outbox')";
    let dead = sql.value(if how.is_empty() { of_one } else { dead }).await.unwrap();
    let left = "SELECT count(*) FILTER (WHERE event_type = 'old') || ' ' || count(*) FROM outbox";
    assert_eq!(sql.value(left).await.unwrap(), format!("0 {}", inserts.len()));
    Cleaned {
        took,
        inserts: inserts.len(),
        longest_insert: *inserts.last().unwrap(),
        p99_insert: inserts[inserts.len() * 99 / 100],
        dead_rows: dead.parse().unwrap(),
    }
}

/// Inserts row after row until it is over. One that waits a second for a lock fails. Gives how long each took.
async fn write_on(sql: Sql) -> Vec<Duration> {
    let mut took = Vec::new();
    sql.run("SET lock_timeout = '1s'").await;
    while sql.value("SELECT to_regclass('is_over')").await.is_none() {
        let began = Instant::now();
        let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                      VALUES ('order', 'w', 'new', '{}')";
        sql.run(insert).await;
        took.push(began.elapsed());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    took
}
