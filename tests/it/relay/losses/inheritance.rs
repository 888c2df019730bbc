//! Inheritance children of an outbox table in WAL mode.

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
    clean_past_now(&database, &settings, "grandchild").await;
}

async fn rows_of_an_unpublished_child_stay_until_they_are_backfilled(server: Server) {
    let database = Database::create(server, "latechild").await;
    let sql = database.sql();
    sql.run(&format!("CREATE TABLE outbox ({UUID}, {COLUMNS}, {POLLABLE})")).await;
    let settings = settings(&database, "wal", json!("public.outbox"));
    let mut relay = start(&database, &settings).await;
    sql.run("CREATE TABLE child () INHERITS (outbox)").await;
    insert(sql, "child", "unpublished").await;
    insert(sql, "outbox", "root").await;
    let status = relay.wait_status("a halt", |status| status["state"] == "halted").await;
    assert!(status["reason"].as_str().unwrap().contains("public.child"), "{status}");
    assert_eq!(status["publication_gap"]["hint"], status["fix"]);

    assert!(clean(&database, &settings));
    assert_eq!(count(&database, "child").await, 1);
    sql.run(&typed(status["fix"].as_str().unwrap())[0]).await;
    wait_delivered(&relay, "unpublished").await;
}
