//! Tests that in WAL mode, the rows of tables that inherit from an outbox table are delivered
//! before they are deleted.

use super::*;
use crate::support::{Server, code_spans};

on_postgres!(
    rows_of_published_children_are_delivered,
    rows_of_an_unpublished_child_stay_until_they_are_backfilled
);

async fn rows_of_published_children_are_delivered(server: Server) {
    let database = Database::create(server, "children").await;
    let sql = database.sql();
    sql.run(&format!("CREATE TABLE outbox ({UUID_ID_COLUMN}, {COMMON_COLUMNS}, {POLLING_COLUMNS}); CREATE TABLE child (extra int) INHERITS (outbox)")).await;
    let settings = settings_for_mode(&database, "wal", json!("public.outbox"));
    let relay = init_and_start_relay(&database, &settings).await;

    // `insert` takes a table and a payload, by which the test then recognizes the event.
    insert(sql, "child", "child").await;
    sql.run(&format!(
        "CREATE TABLE grandchild () INHERITS (child); ALTER PUBLICATION {} ADD TABLE grandchild",
        database.name()
    ))
    .await;
    insert(sql, "grandchild", "grandchild").await;
    insert(sql, "outbox", "root").await;
    wait_delivered(&relay, "root").await;
    assert!(is_delivered(&relay, "child") && is_delivered(&relay, "grandchild"));

    // Retention covers the descendants too: a new row in `grandchild` is eventually deleted.
    clean_until_new_row_is_deleted(&database, &settings, "grandchild").await;
}

async fn rows_of_an_unpublished_child_stay_until_they_are_backfilled(server: Server) {
    let database = Database::create(server, "latechild").await;
    let sql = database.sql();
    sql.run(&format!(
        "CREATE TABLE outbox ({UUID_ID_COLUMN}, {COMMON_COLUMNS}, {POLLING_COLUMNS})"
    ))
    .await;
    let settings = settings_for_mode(&database, "wal", json!("public.outbox"));
    let mut relay = init_and_start_relay(&database, &settings).await;

    // PostgreSQL does not add a new child to the publication, so the relay halts.
    sql.run("CREATE TABLE child () INHERITS (outbox)").await;
    insert(sql, "child", "unpublished").await;
    insert(sql, "outbox", "root").await;
    let status = relay.wait_status("a halt", |status| status["state"] == "halted").await;
    assert!(status["reason"].as_str().unwrap().contains("public.child"), "{status}");
    // The status repeats the fix in its description of the gap.
    assert_eq!(status["publication_gap"]["fix"], status["fix"]);

    // Retention keeps the child's row, and the relay delivers it once the fix has published the
    // child.
    assert!(try_clean(&database, &settings));
    assert_eq!(count_rows(&database, "child").await, 1);
    let fix_sql = &code_spans(status["fix"].as_str().unwrap())[0];
    sql.run(fix_sql).await;
    wait_delivered(&relay, "unpublished").await;
}
