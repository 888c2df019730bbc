//! Tests polling with one outbox table per tenant, selected by a pattern. An unreadable table must
//! not delay the others.

use serde_json::json;

use super::PolledOutbox;
use crate::support::{Reader, Record, Relay, Server, code_spans, deduplicated_texts};

on_postgres!(
    a_tenant_without_a_grant_is_left_out_and_loses_nothing,
    a_late_commit_is_found_among_many_idle_tenants,
    the_first_rows_of_a_new_tenant_are_sent,
    an_explicitly_listed_table_without_a_grant_halts_until_it_is_granted,
);

/// Creates the table `tenant_<name>.outbox` for each of `names`, and initializes a relay that polls
/// `tenant_*.outbox`.
async fn outbox_with_tenants(server: Server, name_hint: &str, names: &[&str]) -> PolledOutbox {
    let mut outbox = PolledOutbox::create(server, name_hint).await;
    for name in names {
        outbox.database.sql().run(&create_tenant_sql(&outbox, name)).await;
    }
    outbox.settings =
        outbox.settings.with("source.postgres.tables", json!([{"table": "tenant_*.outbox"}]));
    Relay::init(&outbox.settings, &outbox.database.admin_url());
    outbox
}

fn create_tenant_sql(outbox: &PolledOutbox, name: &str) -> String {
    let role = outbox.database.name();
    format!(
        "CREATE SCHEMA tenant_{name};
         CREATE TABLE tenant_{name}.outbox (LIKE public.outbox INCLUDING ALL);
         GRANT USAGE ON SCHEMA tenant_{name} TO {role};
         GRANT SELECT ON tenant_{name}.outbox TO {role}"
    )
}

fn insert_event_sql(tenant: &str, n: usize) -> String {
    format!(
        "INSERT INTO tenant_{tenant}.outbox (aggregate_type, aggregate_id, type, payload)
         VALUES ('order', '{tenant}', 'happened', '{{\"n\": {n}}}')"
    )
}

/// The rows of the unreadable tenant are delivered once the grant is restored, even after a
/// restart.
async fn a_tenant_without_a_grant_is_left_out_and_loses_nothing(server: Server) {
    let outbox = outbox_with_tenants(server, "denied", &["a", "b", "c"]).await;
    let database = &outbox.database;
    let sql = outbox.database.sql();
    let mut relay = Relay::streaming(&outbox.settings).await;
    let mut reader = Reader::new(&outbox.topics);
    sql.run(&insert_event_sql("b", 0)).await;
    reader.read_count(1);

    // Without the grant for tenant b, only two of every three rows are delivered.
    sql.run(&format!("REVOKE SELECT ON tenant_b.outbox FROM {}", database.name())).await;
    for n in 1..=5 {
        for tenant in ["a", "b", "c"] {
            sql.run(&insert_event_sql(tenant, n)).await;
        }
        // These are the first row of b, and `n` rows each of a and c.
        reader.read_count(1 + 2 * n);
    }
    let line = relay.wait_for_log(&["tenant_b.outbox", "is suspended", "GRANT SELECT"]).await;

    assert!(relay.terminate().await.success());
    let mut relay = Relay::streaming(&outbox.settings).await;
    sql.run(&insert_event_sql("a", 6)).await;
    // These are the first row of b, six rows of a, and five rows of c.
    reader.read_count(12);

    // The logged fix releases the five waiting rows of tenant b.
    let line: serde_json::Value = serde_json::from_str(&line).unwrap();
    for grant in code_spans(line["fix"].as_str().unwrap()) {
        sql.run(&grant).await;
    }
    // These are the 12 earlier records and the five released rows. One more row of b then makes 18.
    reader.read_count(17);
    sql.run(&insert_event_sql("b", 6)).await;
    reader.read_count(18);

    let records = reader.read_to_end();
    assert_eq!(records.len(), 18, "an event was sent twice");
    let records_of_b = records.iter().filter(|record| record.key.as_deref() == Some(b"b"));
    let expected_payloads: Vec<_> = (0..=6).map(|n| format!("{{\"n\": {n}}}")).collect();
    assert_eq!(records_of_b.map(Record::text).collect::<Vec<_>>(), expected_payloads);
    assert!(relay.terminate().await.success());
}

/// Each new tenant's first row is inserted by the transaction that creates its table, before the
/// relay can know the table.
async fn the_first_rows_of_a_new_tenant_are_sent(server: Server) {
    let outbox = outbox_with_tenants(server, "tenants", &["a"]).await;
    let sql = outbox.database.sql();
    let _relay = Relay::streaming(&outbox.settings).await;
    let mut reader = Reader::new(&outbox.topics);
    // Each iteration adds two events: one for the existing tenant, and one for a new tenant.
    for (count, name) in ["b", "c", "d"].iter().enumerate() {
        sql.run(&insert_event_sql("a", count)).await;
        reader.read_count(2 * count + 1);
        sql.run(&format!(
            "BEGIN; {}; {}; COMMIT",
            create_tenant_sql(&outbox, name),
            insert_event_sql(name, 0)
        ))
        .await;
        reader.read_count(2 * count + 2);
    }
    let records = reader.read_to_end();
    assert_eq!(deduplicated_texts(records).len(), records.len(), "an event was sent twice");
}

/// The relay halts with a GRANT statement as its fix, and resumes without a restart once that has
/// run.
async fn an_explicitly_listed_table_without_a_grant_halts_until_it_is_granted(server: Server) {
    let outbox = PolledOutbox::create(server, "nogrant").await;
    let name = outbox.database.name();
    let sql = outbox.database.sql();
    let mut relay = Relay::streaming(&outbox.settings).await;
    sql.run(&format!("REVOKE SELECT ON outbox FROM {name}")).await;
    outbox.database.insert("order", "a", /* event number */ 1).await;
    let status = relay.wait_status("a halt", |status| status["state"] == "halted").await;
    for grant in code_spans(status["fix"].as_str().unwrap()) {
        assert!(grant.starts_with("GRANT"), "{status}");
        sql.run(&grant).await;
    }
    Reader::new(&outbox.topics).read_count(1);
}

/// With more than 50 tables, the poller uses prepared statements to find those with new rows. This
/// test has 55 tables, to check that those statements also find a row whose transaction commits
/// after later ones.
async fn a_late_commit_is_found_among_many_idle_tenants(server: Server) {
    let names = Vec::from_iter((0..55).map(|n| n.to_string()));
    let outbox =
        outbox_with_tenants(server, "idle", &Vec::from_iter(names.iter().map(String::as_str)))
            .await;
    let sql = outbox.database.sql();
    let late = outbox.database.connect().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    let mut reader = Reader::new(&outbox.topics);
    sql.run(&insert_event_sql("1", 0)).await;
    reader.read_count(1);

    // Event 9 commits only after three later events of another tenant have been delivered.
    late.run(&format!("BEGIN; {}", insert_event_sql("2", 9))).await;
    for n in 1..4 {
        sql.run(&insert_event_sql("54", n)).await;
        reader.read_count(n + 1);
    }
    late.run("COMMIT").await;
    // The five records are the events 0 to 3, and event 9.
    assert!(deduplicated_texts(reader.read_count(5)).contains(&r#"{"n": 9}"#));
}
