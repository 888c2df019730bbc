//! Tests retention on schemas, tables and columns whose names must be quoted in SQL.
//!
//! The relay reads an existing table, and a partitioned one that `init` creates.

use serde_json::json;

use super::{RETENTION_PERIOD, clean};
use crate::admin::setup::init;
use crate::support::{
    Database, Reader, Relay, Server, Settings, Topics, kafka_brokers, postgres_client, run_to_end,
    wait_until,
};

on_postgres!(expired_rows_are_deleted_from_tables_whose_names_need_quoting);

async fn expired_rows_are_deleted_from_tables_whose_names_need_quoting(server: Server) {
    let database = Database::create(server, "a21clean").await;
    let sql = database.sql();
    sql.run(
        r#"CREATE SCHEMA "Sales Ops";
           CREATE TABLE "Sales Ops"."Out""Box" ("Id" int PRIMARY KEY, "order" text, "a.b" jsonb, "Written At" timestamp)"#,
    )
    .await;
    let topics = Topics::new(&kafka_brokers(), "a21clean");
    // Map each role to its column. The aggregate type has no column, and is the constant `sale`.
    let columns = json!({"id": "Id", "aggregate_type": {"value": "sale"}, "aggregate_id": "order",
                         "payload": "a.b"});
    let existing_table = json!({"table": r#""Sales Ops"."Out""Box""#, "columns": columns,
                     "retention": {"keep": RETENTION_PERIOD, "column": "Written At"}});
    let partitioned_table =
        json!({"table": r#""Sales Ops"."Da'ily""#, "retention": {"keep": RETENTION_PERIOD}});
    let settings = Settings::new(&database, &topics)
        .with("source.postgres.tables", json!([existing_table, &partitioned_table]));
    init(&database, &settings, &["--create-table", "--partitioned"]).await;

    // The script of `init --print` must quote the names too, and succeed although its objects
    // already exist.
    let partitioned_only =
        settings.clone().with("source.postgres.tables", json!([partitioned_table]));
    let script =
        Relay::command(&partitioned_only, "init", &["--print", "--create-table", "--partitioned"]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &script.stdout).unwrap();
    let mut psql = postgres_client("psql");
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-d", &database.admin_url(), "-f"]).arg(file.path());
    tokio::task::block_in_place(|| run_to_end(&mut psql));

    let _relay = Relay::streaming(&settings).await;
    sql.run(
        r#"INSERT INTO "Sales Ops"."Out""Box" SELECT n, 'o', '{}', now() - interval '2 days' FROM generate_series(1, 5) n;
           INSERT INTO "Sales Ops"."Da'ily" (aggregate_type, aggregate_id, event_type, created_at)
           SELECT 'sale', 'o', 'e', now() - interval '2 days' FROM generate_series(1, 5) n"#,
    )
    .await;
    Reader::new(&topics).read_count(10);
    let count_remaining_rows = r#"SELECT (SELECT count(*) FROM "Sales Ops"."Out""Box") + (SELECT count(*) FROM "Sales Ops"."Da'ily")"#;
    wait_until("no row to be left", async || {
        (sql.value(count_remaining_rows).await.as_deref() == Some("0")).then_some(())
    })
    .await;
    // The relay has deleted the rows. `pgoutbox clean` must cope with the names too.
    assert_eq!(clean(&settings, &["--dry-run"])["rows"], 0);
}
