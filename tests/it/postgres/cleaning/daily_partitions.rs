//! Tests retention on an outbox with daily partitions, which the relay creates in advance and drops
//! once they have expired.

use serde_json::json;

use super::{
    CREATE_EXPIRED_PARTITION, clean, database_with_outbox, expired_rows_sql, insert_expired_rows,
    outbox_row_count, wait_for_row_count, with_retention,
};
use crate::admin::setup::{check, init};
use crate::support::{
    Database, PrivateKafka, Reader, Relay, Server, Settings, Sql, Topics, kafka_brokers, wait_until,
};

on_each_postgres!(a_partition_is_dropped_once_it_is_processed_without_blocking_writers);
on_postgres!(
    the_relay_creates_partitions_in_advance_and_alerts_if_it_cannot,
    a_table_managed_by_pg_partman_is_not_cleaned,
    init_does_not_partition_an_existing_table,
    drop_removes_the_partition_functions_and_the_next_init_restores_them,
);

/// Creates a partitioned outbox, and returns settings with retention. `mode` is `wal` to stream or
/// `table` to poll.
async fn init_partitioned_outbox(database: &Database, topics: &Topics, mode: &str) -> Settings {
    let settings = with_retention(Settings::new(database, topics));
    let settings = settings.with("source.postgres.mode", mode);
    init(database, &settings, &["--create-table", "--partitioned"]).await;
    // The tests' inserts use Debezium's name for the event type column.
    database.sql().run("ALTER TABLE outbox RENAME event_type TO type").await;
    settings
}

/// Creates the expired partition `outbox_old` and its rows in one transaction, because the relay
/// would drop it while empty.
async fn create_expired_partition_with_rows(database: &Database, count: usize) {
    database.sql().run(&format!("{CREATE_EXPIRED_PARTITION}; {}", expired_rows_sql(count))).await;
}

async fn expired_partition_exists(database: &Database) -> bool {
    let exists = database.sql().value("SELECT to_regclass('outbox_old') IS NOT NULL").await;
    exists.as_deref() == Some("t")
}

async fn a_partition_is_dropped_once_it_is_processed_without_blocking_writers(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    for mode in ["wal", "table"] {
        let database = Database::create(server, "a33days").await;
        let topics = Topics::new(&kafka.brokers(), "a33days");
        // The topic has one partition and one replica.
        topics.create("order", 1, 1, &[]).await;
        let settings = init_partitioned_outbox(&database, &topics, mode).await;
        let mut relay = Relay::streaming(&settings).await;

        // While the broker is frozen, no partition is dropped, and the rows are reported as
        // overdue.
        let broker_index = 0;
        kafka.signal(broker_index, "STOP");
        create_expired_partition_with_rows(&database, 100).await;
        relay.wait_for_log(&["keeping expired rows"]).await;
        let report = clean(&settings, &[]);
        assert_eq!((&report["partitions"], &report["overdue"]), (&json!([]), &json!(100)));
        assert!(expired_partition_exists(&database).await);

        // The broker resumes and gets the rows, but a long transaction has a lock on the partition.
        let long_transaction = database.connect().await;
        long_transaction.run("BEGIN; SELECT count(*) FROM outbox").await;
        kafka.signal(broker_index, "CONT");
        Reader::new(&topics).read_count(100);
        let writer = tokio::spawn(insert_until_stopped(database.connect().await));
        wait_until("the partition to be processed but in use", async || {
            let report = clean(&settings, &[]);
            (report["in_use"] == json!(["public.outbox_old"])).then_some(())
        })
        .await;
        assert!(expired_partition_exists(&database).await);

        long_transaction.run("COMMIT").await;
        wait_until("the partition to be dropped", async || {
            (!expired_partition_exists(&database).await).then_some(())
        })
        .await;
        // The existence of this table tells the writer to stop.
        database.sql().run("CREATE TABLE is_over ()").await;
        writer.await.unwrap();
        assert!(relay.terminate().await.success());
    }
}

/// Inserts rows until the table `is_over` exists. Panics if an insert waits 1 s for a lock.
async fn insert_until_stopped(sql: Sql) {
    let is_over = "SELECT to_regclass('is_over') IS NOT NULL";
    sql.run("SET lock_timeout = '1s'").await;
    while sql.value(is_over).await.as_deref() == Some("f") {
        sql.run(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type) VALUES ('order', 'w', 't')",
        )
        .await;
    }
}

/// The relay's role does not own the table, so it creates partitions through a function that `init`
/// installs.
async fn the_relay_creates_partitions_in_advance_and_alerts_if_it_cannot(server: Server) {
    let database = Database::create(server, "ahead").await;
    let topics = Topics::new(&kafka_brokers(), "ahead");
    let settings = init_partitioned_outbox(&database, &topics, "wal").await;
    let sql = database.sql();
    let count_partitions = "SELECT count(*) FROM pg_inherits WHERE inhparent = 'outbox'::regclass";
    // There are seven future partitions, today's, and the default partition.
    assert_eq!(
        sql.value(count_partitions).await.as_deref(),
        Some("9"),
        "`init` has created the wrong number of partitions"
    );

    let drop_tomorrows_partition = "DO $$ BEGIN EXECUTE 'DROP TABLE outbox_' || to_char(now() AT TIME ZONE 'UTC' + '1 day', 'YYYYMMDD'); END $$";
    sql.run(drop_tomorrows_partition).await;
    check(&settings)
        .await
        .expect_finding_and_get_fix("warning", &["partitions of `public.outbox`", "tomorrow"]);
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_for_log(&["created a partition"]).await;
    assert_eq!(sql.value(count_partitions).await.as_deref(), Some("9"));

    // Rows whose day has no partition go to the default partition, and are deleted from there.
    insert_expired_rows(&database, 10).await;
    wait_for_row_count(&database, 0).await;

    // Without the privilege to call the function, an alert fires until `init` grants it again.
    let role = database.name();
    let function = "FUNCTION pgoutbox.make_partitions(outbox, integer)";
    sql.run(&format!("REVOKE EXECUTE ON {function} FROM {role}")).await;
    sql.run(drop_tomorrows_partition).await;
    relay.wait_for_log(&["PgoutboxPartitionMissing", "alert firing"]).await;
    assert!(relay.log().contains("cannot create partitions"), "{}", relay.log());
    init(&database, &settings, &[]).await;
    relay.wait_for_log(&["PgoutboxPartitionMissing", "alert resolved"]).await;
}

async fn a_table_managed_by_pg_partman_is_not_cleaned(server: Server) {
    let database = Database::create(server, "partman").await;
    database
        .sql()
        .run(
            "CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, type text,
                                  payload jsonb, created_at timestamptz DEFAULT now()) PARTITION BY RANGE (created_at);
             CREATE TABLE outbox_all PARTITION OF outbox DEFAULT;
             CREATE SCHEMA partman;
             CREATE TABLE partman.part_config (parent_table text);
             INSERT INTO partman.part_config VALUES ('public.outbox')",
        )
        .await;
    let topics = Topics::new(&kafka_brokers(), "partman");
    let settings = with_retention(Settings::new(&database, &topics));
    init(&database, &settings, &[]).await;
    check(&settings)
        .await
        .expect_finding_and_get_fix("warning", &["public.outbox", "is managed by pg_partman"]);
    let _relay = Relay::streaming(&settings).await;
    insert_expired_rows(&database, 10).await;
    Reader::new(&topics).read_count(10);
    // The result is null because `clean` reports on no table.
    assert!(clean(&settings, &[]).is_null());
    assert_eq!(outbox_row_count(&database).await, 10);
}

async fn init_does_not_partition_an_existing_table(server: Server) {
    let database = database_with_outbox(server, "whole").await;
    let settings = Settings::new(&database, &Topics::new(&kafka_brokers(), "whole"));
    let output = init(&database, &settings, &["--create-table", "--partitioned"]).await;
    assert!(output.contains("is not partitioned"), "{output}");
}

async fn drop_removes_the_partition_functions_and_the_next_init_restores_them(server: Server) {
    let database = Database::create(server, "daysgone").await;
    let topics = Topics::new(&kafka_brokers(), "daysgone");
    let settings = init_partitioned_outbox(&database, &topics, "wal").await;
    let url = database.admin_url();
    let dropped = Relay::command(&settings, "drop", &["--url", &url]);
    assert!(dropped.status.success(), "{dropped:?}");
    let is_schema_gone = "SELECT to_regnamespace('pgoutbox') IS NULL";
    assert_eq!(database.sql().value(is_schema_gone).await.as_deref(), Some("t"), "{dropped:?}");
    // The application must still be able to insert rows after the `drop`.
    insert_expired_rows(&database, 1).await;

    // Even without `--partitioned`, `init` recognizes the daily partitions.
    init(&database, &settings, &["--existing", "skip"]).await;
    let function =
        "SELECT to_regprocedure('pgoutbox.make_partitions(outbox, integer)') IS NOT NULL";
    assert_eq!(database.sql().value(function).await.as_deref(), Some("t"));
}
