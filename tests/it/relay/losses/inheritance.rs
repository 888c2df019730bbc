//! Tests that in WAL mode, the rows of tables that inherit from an outbox table are delivered before they are deleted.

use super::*;
use crate::support::{Server, typed};

on_postgres!(
    rows_of_published_children_are_delivered,
    rows_of_an_unpublished_child_stay_until_they_are_backfilled
);

async fn rows_of_published_children_are_delivered(server: Server) {
    let database = Database::create(server, "children").await;
    let sql = database.sql();
    sql.run(&format!("CREATE TABLE outbox ({UUID}, {COLUMNS}, {POLLABLE}); CREATE TABLE child (extra int) INHERITS (outbox)")).await;
    let settings = settings(&database, "wal", json!("public.outbox"));
    let relay = start(&database, &settings).await;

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

    // Retention covers the descendants too.
    clean_past_now(&database, &settings, "grandchild").await;
}

async fn rows_of_an_unpublished_child_stay_until_they_are_backfilled(server: Server) {
    let database = Database::create(server, "latechild").await;
    let sql = database.sql();
    sql.run(&format!("CREATE TABLE outbox ({UUID}, {COLUMNS}, {POLLABLE})")).await;
    let settings = settings(&database, "wal", json!("public.outbox"));
    let mut relay = start(&database, &settings).await;

    // PostgreSQL does not add a new child to the publication, so the relay halts.
    sql.run("CREATE TABLE child () INHERITS (outbox)").await;
    insert(sql, "child", "unpublished").await;
    insert(sql, "outbox", "root").await;
    let status = relay.wait_status("a halt", |status| status["state"] == "halted").await;
    assert!(status["reason"].as_str().unwrap().contains("public.child"), "{status}");
    assert_eq!(status["publication_gap"]["hint"], status["fix"]);

    // Retention keeps the child's row, and the relay delivers it once the fix has published the child.
    assert!(clean(&database, &settings));
    assert_eq!(count(&database, "child").await, 1);
    let fix_sql = &typed(status["fix"].as_str().unwrap())[0];
    sql.run(fix_sql).await;
    wait_delivered(&relay, "unpublished").await;
}
