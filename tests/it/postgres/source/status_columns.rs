//! Tests the `mark` setting in WAL mode. The relay sets the status column of processed rows, for
//! applications that read it.

use serde_json::json;

use crate::support::{
    Database, Reader, Relay, Server, Settings, Topics, code_spans, kafka_brokers,
    small_unless_soak, wait_while_progressing,
};

on_each_postgres!(rows_of_quoted_partitions_are_marked_despite_kills);
on_postgres!(a_missing_update_privilege_is_logged_with_a_fix_and_stops_no_event);

/// The relay recognizes a processed row by the ID of the transaction that wrote it. The two tables
/// cover both sources of that ID: `public.outbox` has the column `xid`, and the partitioned table
/// has only the system column `xmin`.
async fn rows_of_quoted_partitions_are_marked_despite_kills(server: Server) {
    let database = Database::create(server, "walmarks").await;
    let sql = database.sql();
    sql.run(
        r#"CREATE SCHEMA "Sales Ops";
           CREATE TABLE "Sales Ops"."OutBox" ("Id" uuid DEFAULT gen_random_uuid(), "aggregateType" text, "aggregateId" text,
             payload jsonb, "Part" int, "Sta""tus" text DEFAULT 'it''s new', PRIMARY KEY ("Id", "Part"))
             PARTITION BY LIST ("Part");
           CREATE TABLE "Sales Ops"."One" PARTITION OF "Sales Ops"."OutBox" FOR VALUES IN (1);
           CREATE TABLE "Sales Ops"."Two" PARTITION OF "Sales Ops"."OutBox" FOR VALUES IN (2);
           CREATE TABLE public.outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
             payload jsonb, seq bigserial, xid xid8 DEFAULT pg_current_xact_id(), processed_at timestamptz)"#,
    )
    .await;

    let topics = Topics::new(&kafka_brokers(), "walmarks");
    let columns =
        json!({"id": "Id", "aggregate_type": "aggregateType", "aggregate_id": "aggregateId"});
    let mark = json!({"column": "Sta\"tus", "unsent": "it's new", "sent": "sent"});
    let tables = json!([
        {"table": "\"Sales Ops\".\"OutBox\"", "columns": columns, "mark": mark},
        {"table": "public.outbox", "mark": "processed_at"},
    ]);
    let settings = Settings::new(&database, &topics).with("source.postgres.tables", tables);
    // A row that `init` skips counts as processed, so it is marked but not sent.
    sql.run(
        "INSERT INTO outbox (aggregate_type, aggregate_id, payload) VALUES ('order', 'old', '{}')",
    )
    .await;
    Relay::init_skipping_rows(&settings, &database.admin_url());

    let mut reader = Reader::new(&topics);
    let insert = r#"INSERT INTO "Sales Ops"."OutBox" ("aggregateType", "aggregateId", payload, "Part")
                    SELECT 'sale', n, '{}', n % 2 + 1 FROM generate_series(1, 700) AS n;
                    INSERT INTO outbox (aggregate_type, aggregate_id, payload)
                    SELECT 'order', n, '{}' FROM generate_series(1, 700) AS n"#;
    // Each turn inserts 1,400 rows but waits for only 1,000 more records, so that the kill can
    // interrupt the relay's work.
    let turns = small_unless_soak(3, 20);
    for turn in 1..=turns {
        let mut relay = Relay::start(&settings);
        sql.run(insert).await;
        reader.read_count(turn * 1000);
        relay.kill();
    }

    let mut relay = Relay::streaming(&settings).await;
    // The new relay must also mark the rows that the killed relays have delivered, even though no
    // new event arrives.
    wait_for_unmarked_rows(&database, 0).await;
    let ids = reader.read_to_end().iter().map(|it| it.header("id").unwrap().to_owned());
    assert_eq!(ids.collect::<std::collections::HashSet<_>>().len(), turns * 1400);

    // Each row, including the one from before `init`, was updated exactly once.
    let count_updates =
        "SELECT sum(n_tup_upd) FROM pg_stat_user_tables WHERE relname IN ('One', 'Two', 'outbox')";
    wait_while_progressing("the server's statistics", async || {
        let updates = sql.value(count_updates).await.unwrap();
        if updates == (turns * 1400 + 1).to_string() { Ok(()) } else { Err(updates) }
    })
    .await;
    assert!(relay.terminate().await.success());
    assert!(!relay.whole_log().contains("cannot update the status column"), "{}", relay.log());
}

async fn a_missing_update_privilege_is_logged_with_a_fix_and_stops_no_event(server: Server) {
    let database = Database::create(server, "nogrant").await;
    database.create_outbox().await;
    let sql = database.sql();
    sql.run("ALTER TABLE outbox ADD COLUMN processed_at timestamptz").await;
    let topics = Topics::new(&kafka_brokers(), "nogrant");
    let tables = json!([{"table": "public.outbox", "mark": "processed_at"}]);
    let settings = Settings::new(&database, &topics).with("source.postgres.tables", tables);
    Relay::init(&settings, &database.admin_url());

    sql.run(&format!("REVOKE UPDATE (processed_at) ON outbox FROM {}", database.name())).await;
    let checked = Relay::command(&settings, "check", &[]);
    assert!(checked.status.success(), "`check` failed instead of warning: {checked:?}");
    let mut relay = Relay::streaming(&settings).await;
    database.insert("order", "a", /* event number */ 1).await;
    let line = relay.wait_for_log(&["WARN", "public.outbox", "GRANT UPDATE"]).await;
    let line: serde_json::Value = serde_json::from_str(&line).unwrap();
    // The fix's first text between backticks is the `GRANT` statement.
    let grant = code_spans(line["fix"].as_str().unwrap()).remove(0);
    assert!(String::from_utf8_lossy(&checked.stdout).contains(&grant), "{checked:?}");

    sql.run(&grant).await;
    database.insert("order", "a", 2).await;
    wait_for_unmarked_rows(&database, 0).await;
    assert_eq!(Reader::new(&topics).read_count(2).len(), 2);
    // The warning was logged only once.
    assert_eq!(relay.log().lines().filter(|line| line.contains("GRANT UPDATE")).count(), 1);
}

/// Waits until exactly `rows` rows are unmarked, in `public.outbox` and in the partitioned table if
/// that exists.
async fn wait_for_unmarked_rows(database: &Database, rows: usize) {
    let count_unmarked = match database.sql().value("SELECT to_regclass('\"Sales Ops\".\"OutBox\"')").await {
        Some(_) => "SELECT (SELECT count(*) FROM outbox WHERE processed_at IS NULL)
                         + (SELECT count(*) FROM \"Sales Ops\".\"OutBox\" WHERE \"Sta\"\"tus\" <> 'sent')",
        None => "SELECT count(*) FROM outbox WHERE processed_at IS NULL",
    };
    wait_while_progressing(&format!("{rows} rows without a mark"), async || {
        let left = database.sql().value(count_unmarked).await.unwrap();
        if left == rows.to_string() { Ok(()) } else { Err(left) }
    })
    .await;
}
