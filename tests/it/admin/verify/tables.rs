//! Tables of every kind: quoted names, polled ones, those without a column for the writer's transaction.

use serde_json::json;

use super::{count_as_published, counts, verify};
use crate::postgres::polling::PolledOutbox;
use crate::support::{
    Database, Reader, Relay, Server, Settings, Topics, kafka_brokers, wait_until,
};

on_postgres!(
    a21_quoted_tables_are_compared,
    polled_tables_are_compared,
    a_queue_cannot_be_read_back,
);

on_each_postgres!(a_clean_topic_has_nothing_to_tell);

/// Without `xid`, and with the table's own server-side columns only.
async fn a_clean_topic_has_nothing_to_tell(server: Server) {
    let database = Database::create(server, "clean").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "clean");
    for word in ["order", "payment"] {
        topics.create(word, 3, 1, &[]).await;
    }
    let settings = Settings::new(&database, &topics);
    database.insert("order", "before", 0).await;
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  SELECT CASE n % 2 WHEN 0 THEN 'order' ELSE 'payment' END, n % 50, 'happened',
                         jsonb_build_object('n', n) FROM generate_series(1, 1000) AS n";
    let mut reader = Reader::new(&topics);
    for turn in 1..=3 {
        database.sql().run(insert).await;
        reader.read_count(turn * 1000);
        // What was not confirmed comes again.
        relay.kill();
        relay = Relay::streaming(&settings).await;
    }
    database.wait_confirmed(database.wal_end().await).await;
    assert!(relay.terminate().await.success());
    count_as_published(&database).await;
    let (is_good, report) = verify(&settings, &[]);
    assert!(is_good, "{report:#}");
    let mut counts = counts(&report);
    counts.retain(|(kind, _)| *kind != "copies");
    assert_eq!(counts, [("earlier", 1)], "{report:#}");
    let records = reader.read_to_end().len();
    assert_eq!((&report["events"], &report["records"]), (&json!(3000), &json!(records)));
}

async fn a21_quoted_tables_are_compared(server: Server) {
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
    Reader::new(&topics).read_count(7);
    assert!(relay.terminate().await.success());
    count_as_published(&database).await;
    let (is_good, report) = verify(&settings, &[]);
    assert!(is_good && counts(&report).is_empty(), "{report:#}");
    assert_eq!(report["events"], 7);
    assert!(report["notes"][0].as_str().unwrap().contains("public.outbox"), "{report:#}");
    // No row is in the place of another.
    sql.run(&format!(r#"DELETE FROM "Sales Ops"."OutBox" WHERE "Id" = 7; DELETE FROM billing.outbox WHERE id = '{}'"#, id(2)))
        .await;
    let (_, report) = verify(&settings, &[]);
    assert_eq!(counts(&report), [("unknown", 2)], "{report:#}");
}

async fn polled_tables_are_compared(server: Server) {
    let outbox = PolledOutbox::create(server, "polledv").await;
    let PolledOutbox { database, topics, settings } = &outbox;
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
        let open = "SELECT count(*) FROM marked WHERE status = 'new'";
        (database.sql().value(open).await.as_deref() == Some("0")).then_some(())
    })
    .await;
    assert!(relay.terminate().await.success());
    database.sql().run(insert).await;
    let (is_good, report) = verify(&settings, &[]);
    assert!(is_good, "{report:#}");
    assert_eq!(
        (counts(&report), &report["events"]),
        (vec![("waiting", 5)], &json!(8)),
        "{report:#}"
    );
    database.sql().run("UPDATE marked SET status = 'done' WHERE id = 7").await;
    let (is_good, report) = verify(&settings, &[]);
    assert!(!is_good && report["missing"]["examples"][0]["id"] == "7", "{report:#}");
}

async fn a_queue_cannot_be_read_back(server: Server) {
    let database = Database::create(server, "queue").await;
    let output = Relay::command(&Settings::stdout(&database), "verify", &[]);
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(
        errors.contains("requires a Kafka sink") && output.status.code() == Some(2),
        "{errors}"
    );
}
