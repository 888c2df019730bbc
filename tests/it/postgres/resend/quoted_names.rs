//! Tests that `pgoutbox resend` handles table and column names that need quoting, and keys of
//! unusual types.

use serde_json::json;

use super::{RESENT_HEADER, resend};
use crate::support::{Database, Reader, Record, Relay, Server, Settings, Topics, kafka_brokers};

on_postgres!(events_of_tables_with_quoted_names_are_resent);

async fn events_of_tables_with_quoted_names_are_resent(server: Server) {
    let database = Database::create(server, /* arbitrary name */ "a21r").await;
    let sql = database.sql();
    sql.run(
        r#"CREATE SCHEMA "Sales Ops"; CREATE SCHEMA billing; CREATE TYPE kind AS ENUM ('Customer Account');
           CREATE TABLE "Sales Ops"."OutBox" ("Id" int PRIMARY KEY, "aggregateType" text, "aggregateId" uuid,
             "order" text, "a.b" char(4), "pay""load" jsonb, "Se q" bigserial);
           CREATE TABLE billing.outbox (id uuid PRIMARY KEY, aggregate_type kind, aggregate_id int, payload text,
             "order" bool, "a.b" char(4), seq bigserial);
           CREATE TABLE public.outbox (id uuid PRIMARY KEY, aggregate_type text, aggregate_id text, payload bool,
             "order" text, "a.b" text, seq bigserial)"#,
    )
    .await;

    let topics = Topics::new(&kafka_brokers(), /* arbitrary name */ "a21r");
    topics.create("all", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let columns = json!({"id": "Id", "aggregate_type": "aggregateType", "aggregate_id": "aggregateId",
                         "payload": "pay\"load"});
    let tables = json!([
        {"table": "\"Sales Ops\".\"OutBox\"", "columns": columns},
        {"table": "billing.outbox", "order_by": ["order", "a.b"]},
        "public.outbox",
    ]);
    let settings = Settings::new(&database, &topics)
        .with("source.postgres.tables", tables)
        .with("routes.0.topic", topics.name("all"))
        .with("routes.0.headers", json!({"order": "${order}", "dot": "${a.b}"}));
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;

    let id = |n: u32| format!("0f0f0f0f-0000-4000-8000-00000000000{n}");
    sql.run(&format!(
        r#"INSERT INTO "Sales Ops"."OutBox" VALUES (7, 'sale', '{0}', 'first', 'x', '{{"n": 1}}'),
             (8, 'sale', '{0}', 'it''s', 'x', '{{"n": 2}}'), (9, 'sale', '{1}', 'other', 'y', '{{"n": 3}}');
           INSERT INTO billing.outbox VALUES ('{0}', 'Customer Account', 12, 'bill', true, 'k'),
             ('{1}', 'Customer Account', 13, 'paid', true, 'k');
           INSERT INTO public.outbox VALUES ('{0}', 'order', NULL, true), ('{1}', 'order', NULL, false)"#,
        id(1),
        id(2),
    ))
    .await;
    let mut reader = Reader::new(&topics);
    // The three tables have 3, 2 and 2 rows.
    let originals = reader.read_count(7).to_vec();

    // This runs a resend, and returns the sorted payloads that it has sent. Boolean payloads appear
    // as `t` and `f`.
    let mut resent_payloads = |arguments: &[&str]| {
        let seen = reader.read_to_end().len();
        resend(&settings, arguments);
        let mut texts: Vec<String> = reader.read_to_end()[seen..]
            .iter()
            .map(|record| assert_matches_original(record, &originals))
            .collect();
        texts.sort();
        texts
    };
    assert_eq!(
        resent_payloads(&["--all"]),
        ["bill", "f", "paid", "t", "{\"n\": 1}", "{\"n\": 2}", "{\"n\": 3}"]
    );
    // Event 8 follows event 7 in its key, so it is resent too. Event 9 has another key.
    assert_eq!(resent_payloads(&["--id", "7"]), ["{\"n\": 1}", "{\"n\": 2}"]);
    // The ordering key of `billing.outbox` has two columns, whose values are joined with a slash.
    assert_eq!(resent_payloads(&["--key", "true/k"]), ["bill", "paid"]);
    // `--key` also matches the aggregate ID. Aggregate 13 has the last event of its ordering key,
    // so no other event follows.
    assert_eq!(resent_payloads(&["--aggregate-type", "Customer Account", "--key", "13"]), ["paid"]);
    // This selects the first row of `public.outbox`. Rows with a NULL key have no order, so the
    // second row is not resent with it.
    assert_eq!(resent_payloads(&["--id", &id(1), "--aggregate-type", "order"]), ["t"]);
}

/// Asserts that a resent record equals its original except for `RESENT_HEADER`, and returns its
/// payload.
fn assert_matches_original(record: &Record, originals: &[Record]) -> String {
    let text = record.text().to_owned();
    let original = originals.iter().find(|it| it.text() == text).expect("no such original");
    let other_headers = record.headers.iter().filter(|(name, _)| name != RESENT_HEADER);
    assert!(
        other_headers.eq(&original.headers) && record.header(RESENT_HEADER).is_some(),
        "{record:?}"
    );
    assert_eq!((&record.key, record.partition), (&original.key, original.partition));
    text
}
