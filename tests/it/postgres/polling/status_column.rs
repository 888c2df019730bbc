//! Tests polling with a status column, in which the relay marks each delivered row.

use rand::RngExt;
use serde_json::json;

use crate::support::{
    Database, Reader, Refusal, Relay, Server, Settings, Topics, code_spans, kafka_brokers,
    small_unless_soak, wait_until,
};

in_fast_suite!(rows_are_marked_once_they_are_delivered);
on_postgres!(
    a_table_without_a_status_or_transaction_id_column_is_refused,
    updating_a_row_in_flight_without_a_primary_key_leaves_the_newest_event_last,
    deleting_a_row_in_flight_without_a_primary_key_causes_no_duplicates,
    a_backlog_without_statistics_is_not_sorted_on_disk
);

/// One table has only a conventional `processed_at` timestamp, and the other a configured text
/// status. Every row is delivered and marked, although the relay is killed repeatedly.
async fn rows_are_marked_once_they_are_delivered(server: Server) {
    let database = Database::create(server, "marks").await;
    let sql = database.sql();
    sql.run(
        "CREATE TABLE outbox_messages (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), type text, payload jsonb,
                                       created_at timestamptz DEFAULT clock_timestamp(), processed_at timestamptz);
         CREATE TABLE events (id bigserial PRIMARY KEY, type text, payload jsonb, status text DEFAULT 'new')",
    )
    .await;
    let topics = Topics::new(&kafka_brokers(), "marks");
    // The tables have no aggregate columns, so use a constant as the aggregate type, and the column
    // `type` as the aggregate ID.
    let columns = json!({"aggregate_type": {"value": "message"}, "aggregate_id": "type"});
    let mark = json!({"column": "status", "unsent": "new", "sent": "done"});
    let settings = Settings::new(&database, &topics).with("source.postgres.mode", "table").with(
        "source.postgres.tables",
        json!([
            {"table": "public.outbox_messages", "columns": columns, "allow_approximate_order": true},
            {"table": "public.events", "columns": columns, "mark": mark},
        ]),
    );

    // These rows precede `init`. They are unmarked, as a previous poller would leave them, so they
    // must be delivered too.
    let insert = "INSERT INTO outbox_messages (type, payload) VALUES ('t', '{}');
                  INSERT INTO events (type, payload) SELECT 't', '{}' FROM generate_series(1, 3)";
    sql.run(insert).await;
    Relay::init(&settings, &database.admin_url());

    let mut reader = Reader::new(&topics);
    // Each relay is killed as soon as one more record has arrived. The insert after the kill
    // ensures that the next relay has work.
    for _ in 0..small_unless_soak(5, 20) {
        let mut relay = Relay::start(&settings);
        for _ in 0..rand::rng().random_range(0..20) {
            sql.run(insert).await;
        }
        reader.read_count(reader.records().len() + 1);
        relay.kill();
        sql.run(insert).await;
    }

    let _relay = Relay::streaming(&settings).await;
    let count_unmarked = "SELECT (SELECT count(*) FROM outbox_messages WHERE processed_at IS NULL)
                       + (SELECT count(*) FROM events WHERE status <> 'done')";
    wait_until("every row to be marked", async || {
        (sql.value(count_unmarked).await.as_deref() == Some("0")).then_some(())
    })
    .await;
    let rows_in_events =
        sql.value("SELECT count(*) FROM events").await.unwrap().parse::<usize>().unwrap();
    let ids = reader.read_to_end().iter().map(|it| it.header("id").unwrap().to_owned());
    let ids: std::collections::HashSet<_> = ids.collect();
    // Each insert writes four rows, of which three are in `events`.
    assert_eq!(ids.len(), rows_in_events / 3 * 4);
}

/// The printed fix makes the table pollable, and the rows that existed before it can be skipped.
async fn a_table_without_a_status_or_transaction_id_column_is_refused(server: Server) {
    let database = Database::create(server, "nomark").await;
    database.create_outbox().await;
    database.insert("order", "a", 1).await;
    let topics = Topics::new(&kafka_brokers(), "nomark");
    let settings = Settings::new(&database, &topics).with("source.postgres.mode", "table");
    // The commands in the error's fix are the SQL for each missing column, and then `init`.
    let refusal = Refusal::from_run(&settings, &[]).await;
    let exit_code = 1;
    let refusal = refusal.assert_error(exit_code, &["public.outbox", "cannot be polled"]);
    let fix = code_spans(&refusal.fix);
    database.sql().run(&fix[0]).await;
    database.sql().run(&fix[1]).await;
    assert!(fix[2].starts_with("pgoutbox init"), "{fix:?}");
    Relay::init_skipping_rows(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;
    database.insert("order", "a", 2).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(1);
    assert_eq!(reader.read_to_end()[0].text(), "{\"n\": 2}");
}

/// With `temp_file_limit = 0`, a query that sorts the whole backlog would fail, and no row would be
/// marked.
async fn a_backlog_without_statistics_is_not_sorted_on_disk(server: Server) {
    let database = Database::create(server, "unsorted").await;
    let sql = database.sql();
    let role = database.name();
    sql.run(&format!(
        "CREATE TABLE outbox (id bigserial, aggregate_type text, aggregate_id text, type text, payload text, processed_at timestamptz)
             WITH (autovacuum_enabled = off);
         INSERT INTO outbox SELECT n, 'order', 'a', 't', repeat('x', 1850) FROM generate_series(1, 40000) AS n;
         ALTER ROLE {role} SET temp_file_limit = 0"
    ))
    .await;
    // The backlog exceeds the memory in which a page's query may sort.
    let settings = Settings::stdout(&database)
        .with("source.postgres.mode", "table")
        .with("source.postgres.window.events", 500);
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::start(&settings);
    wait_until("the first page", async || sql.value("SELECT max(processed_at) FROM outbox").await)
        .await;
}

/// The row of event 1 is updated before it is marked, as when a second relay sets its own status
/// column. Without a primary key, the relay cannot find the new row version to mark it, and may
/// deliver event 1 again. It must then repeat event 2 as well, so that the key ends on its newest
/// event.
async fn updating_a_row_in_flight_without_a_primary_key_leaves_the_newest_event_last(
    server: Server,
) {
    let delivered =
        deliver_with_concurrent_change(server, "UPDATE outbox SET other_sent_at = now()").await;
    assert_eq!(delivered.last(), Some(&2), "{delivered:?}");
}

async fn deleting_a_row_in_flight_without_a_primary_key_causes_no_duplicates(server: Server) {
    assert_eq!(deliver_with_concurrent_change(server, "DELETE FROM outbox").await, [1, 2]);
}

/// Delivers events 1 and 2 of one ordering key from a table without a primary key or creation time,
/// and returns the delivered IDs in order. The statement `change` applies to the first row. It
/// commits after both events are delivered, but before the relay can mark them.
async fn deliver_with_concurrent_change(server: Server, change: &str) -> Vec<u32> {
    let database = Database::create(server, "keyless").await;
    let sql = database.sql();
    sql.run(
        "CREATE TABLE outbox (id bigserial, aggregate_type text, aggregate_id text, payload text,
                              processed_at timestamptz, other_sent_at timestamptz);
         INSERT INTO outbox (aggregate_type, aggregate_id) VALUES ('order', 'a'), ('order', 'a')",
    )
    .await;
    let settings = Settings::stdout(&database).with("source.postgres.mode", "table");
    Relay::init(&settings, &database.admin_url());

    let writer = database.connect().await;
    writer.run(&format!("BEGIN; {change} WHERE id = 1")).await;
    let mut relay = Relay::start(&settings);
    relay.wait_printed(2).await;
    writer.run("COMMIT").await;

    let count_unmarked = "SELECT count(*) FROM outbox WHERE processed_at IS NULL";
    let is_marked =
        async || (sql.value(count_unmarked).await.as_deref() == Some("0")).then_some(());
    wait_until("every row to be marked", is_marked).await;
    assert!(relay.terminate().await.success());
    // This call waits until all of the relay's output has been collected.
    relay.whole_log();
    relay.printed().iter().map(|event| event["id"].as_str().unwrap().parse().unwrap()).collect()
}
