//! Tests `verify` on different kinds of outbox tables: with quoted names, polled, and without a
//! transaction ID column.

use serde_json::json;

use super::{nonzero_counts, record_all_rows_as_processed, verify};
use crate::postgres::polling::PolledOutbox;
use crate::support::{
    Database, Reader, Relay, Server, Settings, Topics, kafka_brokers, wait_until,
};

on_postgres!(quoted_tables_are_compared, polled_tables_are_compared, verify_requires_a_kafka_sink,);

on_each_postgres!(a_complete_topic_passes_despite_relay_crashes);

/// The table has no `xid` column, so `verify` must rely on PostgreSQL's system columns.
async fn a_complete_topic_passes_despite_relay_crashes(server: Server) {
    let database = Database::create(server, "clean").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "clean");
    for topic_suffix in ["order", "payment"] {
        topics.create(topic_suffix, 3, 1, &[]).await;
    }
    let settings = Settings::new(&database, &topics).without_duplicate_prevention();
    // This row predates `init`, so the report counts it as `earlier` instead of missing.
    database.insert("order", "before", 0).await;
    Relay::init_skipping_rows(&settings, &database.admin_url());

    let mut relay = Relay::streaming(&settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  SELECT CASE n % 2 WHEN 0 THEN 'order' ELSE 'payment' END, n % 50, 'happened',
                         jsonb_build_object('n', n) FROM generate_series(1, 1000) AS n";
    let mut reader = Reader::new(&topics);
    for round in 1..=3 {
        database.sql().run(insert).await;
        reader.read_count(round * 1000);
        // Unconfirmed events are redelivered, so the report may count any number of duplicates
        // (`copies`).
        relay.kill();
        relay = Relay::streaming(&settings).await;
    }
    database.wait_confirmed(database.wal_end().await).await;
    assert!(relay.terminate().await.success());
    record_all_rows_as_processed(&database).await;

    let (passed, report) = verify(&settings, &[]);
    assert!(passed, "{report:#}");
    let mut reported = nonzero_counts(&report);
    reported.retain(|(kind, _)| *kind != "copies");
    assert_eq!(reported, [("earlier", 1)], "{report:#}");
    let records = reader.read_to_end().len();
    assert_eq!((&report["events"], &report["records"]), (&json!(3000), &json!(records)));
}

async fn quoted_tables_are_compared(server: Server) {
    let database = Database::create(server, "a21v").await;
    let sql = database.sql();
    sql.run(
        r#"CREATE SCHEMA "Sales Ops"; CREATE SCHEMA billing; CREATE TYPE kind AS ENUM ('Customer Account');
           CREATE TABLE "Sales Ops"."OutBox" ("Id" int PRIMARY KEY, "aggregateType" text, "aggregateId" uuid,
             "order" text, "pay""load" jsonb, "Se q" bigserial);
           CREATE TABLE billing.outbox (id uuid, aggregate_type kind, aggregate_id int, payload text,
             "order" char(4), seq bigserial, created_at timestamptz DEFAULT now())
             PARTITION BY RANGE (seq);
           CREATE TABLE billing."Part 1" PARTITION OF billing.outbox FOR VALUES FROM (0) TO (3);
           CREATE TABLE billing."Part 2" PARTITION OF billing.outbox DEFAULT;
           CREATE TABLE public.outbox (id uuid PRIMARY KEY, aggregate_type text, aggregate_id text, payload bool,
             "order" text)"#,
    )
    .await;

    let topics = Topics::new(&kafka_brokers(), "a21v");
    // All three tables share one topic.
    topics.create("all", 2, 1, &[]).await;
    let columns = json!({"id": "Id", "aggregate_type": "aggregateType", "aggregate_id": "aggregateId",
                         "payload": "pay\"load"});
    let tables = json!([
        {"table": "\"Sales Ops\".\"OutBox\"", "columns": columns},
        {"table": "billing.outbox", "order_by": ["order"]},
        "public.outbox",
    ]);
    let settings = Settings::new(&database, &topics)
        .with("source.postgres.tables", tables)
        .with("routes.0.topic", topics.name("all"))
        // Remove the default header `id`, so that `verify` must find each event's ID under another
        // name.
        .with("routes.0.headers", json!({"id": null, "Event Id": "${id}"}));
    Relay::init(&settings, &database.admin_url());

    let mut relay = Relay::streaming(&settings).await;
    let id = |n: u32| format!("0f0f0f0f-0000-4000-8000-00000000000{n}");
    sql.run(&format!(
        r#"INSERT INTO "Sales Ops"."OutBox" VALUES (7, 'sale', '{0}', 'x', '{{"n": 1}}'), (8, 'sale', '{0}', 'x', NULL);
           INSERT INTO billing.outbox VALUES ('{0}', 'Customer Account', 12, 'bill', 'k'),
             ('{1}', 'Customer Account', 13, 'paid', 'k'), ('{2}', 'Customer Account', 13, 'paid', 'k');
           INSERT INTO public.outbox VALUES ('{0}', 'order', '12', true), ('{1}', 'order', NULL, false)"#,
        id(1),
        id(2),
        id(3),
    ))
    .await;
    // The three tables have 2, 3 and 2 events.
    Reader::new(&topics).read_count(7);
    assert!(relay.terminate().await.success());
    record_all_rows_as_processed(&database).await;

    let (passed, report) = verify(&settings, &[]);
    assert!(passed && nonzero_counts(&report).is_empty(), "{report:#}");
    assert_eq!(report["events"], 7);
    // `public.outbox` has no column that records the insertion order, which the report notes.
    assert!(report["notes"][0].as_str().unwrap().contains("public.outbox"), "{report:#}");

    // The records of two deleted rows become `unknown`. One of their IDs also occurs in
    // `public.outbox`, whose row must not be mistaken for the deleted one.
    sql.run(&format!(r#"DELETE FROM "Sales Ops"."OutBox" WHERE "Id" = 7; DELETE FROM billing.outbox WHERE id = '{}'"#, id(2)))
        .await;
    let (_, report) = verify(&settings, &[]);
    assert_eq!(nonzero_counts(&report), [("unknown", 2)], "{report:#}");
}

async fn polled_tables_are_compared(server: Server) {
    let outbox = PolledOutbox::create(server, "polledv").await;
    let PolledOutbox { database, topics, settings } = &outbox;
    // A second table is polled by its status column. It gets five events, and `outbox` gets three.
    let marked = "CREATE TABLE marked (id bigserial PRIMARY KEY, aggregate_type text DEFAULT 'order', aggregate_id text,
                                       payload jsonb, status text DEFAULT 'new')";
    database.sql().run(marked).await;
    let mark = json!({"column": "status", "unsent": "new", "sent": "done"});
    let tables = json!(["public.outbox", {"table": "public.marked", "mark": mark}]);
    let settings = settings.clone().with("source.postgres.tables", tables);
    Relay::init(&settings, &database.admin_url());

    let mut relay = Relay::streaming(&settings).await;
    let insert =
        "INSERT INTO marked (aggregate_id, payload) SELECT 'm', '{}' FROM generate_series(1, 5)";
    database.sql().run(insert).await;
    for n in 1..=3 {
        database.insert("order", "a", n).await;
    }
    Reader::new(topics).read_count(8);
    outbox.wait_settled().await;
    wait_until("every row to be marked", async || {
        let count_unmarked = "SELECT count(*) FROM marked WHERE status = 'new'";
        (database.sql().value(count_unmarked).await.as_deref() == Some("0")).then_some(())
    })
    .await;
    assert!(relay.terminate().await.success());

    // Five more rows are unprocessed, so they are waiting and not missing.
    database.sql().run(insert).await;
    let (passed, report) = verify(&settings, &[]);
    assert!(passed, "{report:#}");
    assert_eq!(
        (nonzero_counts(&report), &report["events"]),
        (vec![("waiting", 5)], &json!(8)),
        "{report:#}"
    );

    // The unsent rows have the IDs 6 to 10. If one of them is marked without having been sent, it
    // is missing.
    database.sql().run("UPDATE marked SET status = 'done' WHERE id = 7").await;
    let (passed, report) = verify(&settings, &[]);
    assert!(!passed && report["missing"]["examples"][0]["id"] == "7", "{report:#}");
}

async fn verify_requires_a_kafka_sink(server: Server) {
    let database = Database::create(server, "queue").await;
    let output = Relay::command(&Settings::stdout(&database), "verify", &[]);
    let errors = String::from_utf8(output.stderr).unwrap();
    // Exit code 2 means a usage or configuration error.
    assert!(
        errors.contains("requires a Kafka sink") && output.status.code() == Some(2),
        "{errors}"
    );
}
