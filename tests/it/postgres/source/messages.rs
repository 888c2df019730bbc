//! `pg_logical_emit_message` as an outbox without a table.

use serde_json::{Value, json};

use crate::admin::setup::check;
use crate::support::{Database, Relay, Server, Settings, listed, skip, wait_until};

quick!(logical_messages_and_rows_come_in_commit_order);
on_postgres!(logical_messages_need_no_table);

async fn logical_messages_and_rows_come_in_commit_order(server: Server) {
    let database = Database::create(server, "logical").await;
    database.create_outbox().await;
    let constants = json!({"aggregate_type": {"value": "order"}, "aggregate_id": {"value": "a"}});
    let messages = json!([
        {"prefix": "outbox"},
        {"prefix": "raw", "content": "payload", "columns": constants},
    ]);
    let settings = Settings::stdout(&database).with("source.postgres.messages", messages);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    let sql = database.sql();
    sql.run("BEGIN").await;
    let debezium = r#"{"id": "m-1", "aggregatetype": "order", "aggregateid": "a", "type": "happened",
                       "payload": {"n" : 1.0}}"#;
    emit(&database, true, "outbox", debezium).await;
    database.insert("order", "a", 2).await;
    emit(&database, true, "raw", "n 3").await;
    sql.run("COMMIT; BEGIN").await;
    emit(&database, true, "outbox", debezium).await;
    sql.run("ROLLBACK").await;
    emit(&database, false, "outbox", debezium).await;
    emit(&database, true, "other", "x").await;
    database.insert("order", "a", 4).await;

    let events = relay.wait_printed(4).await;
    let of = |name: &str| events.iter().map(|event| event[name].clone()).collect::<Vec<Value>>();
    assert_eq!(of("payload"), ["{\"n\" : 1.0}", "{\"n\": 2}", "n 3", "{\"n\": 4}"]);
    assert_eq!(of("key"), ["a"; 4]);
    assert_eq!(of("id")[0], "m-1");
    let made: uuid::Uuid = of("id")[2].as_str().unwrap().parse().unwrap();
    assert_eq!(made.get_version_num(), 7);
    relay.wait_for_log(&["WARN", "non-transactional"]).await;
    database.wait_confirmed(database.wal_end().await).await;
}

async fn logical_messages_need_no_table(server: Server) {
    let database = Database::create(server, "tableless").await;
    let settings = Settings::stdout(&database)
        .with("source.postgres.tables", json!([]))
        .with("source.postgres.max_event_size", "1KiB")
        .with("source.postgres.messages", json!([{"prefix": "outbox"}]))
        .with("routes", json!([{"sink": "out"}]))
        .halting();
    Relay::init(&settings, &database.admin_url());
    assert_eq!(check(&settings).await.of("error"), [""; 0]);
    let mut relay = Relay::streaming(&settings).await;
    // It could be an outbox, and is gone when its row is read: nobody wants that.
    let name = database.name();
    let busy = format!(
        "BEGIN; CREATE TABLE busy (id int, payload text); ALTER PUBLICATION {name} ADD TABLE busy;
         INSERT INTO busy VALUES (1, 'x'); DROP TABLE busy; COMMIT"
    );
    database.sql().run(&busy).await;
    database.wait_confirmed(database.wal_end().await).await;

    let event =
        |n: u32| format!(r#"{{"aggregate_type": "order", "aggregate_id": "a", "payload": "{n}"}}"#);
    emit(&database, true, "outbox", &event(1)).await;
    relay.wait_printed(1).await;
    let large = format!("{{\"payload\": \"{}\"}}", "x".repeat(5000));
    emit(&database, true, "outbox", "no object").await;
    emit(&database, true, "outbox", &large).await;
    relay.wait_state("halted").await;
    let status = relay.status().await.unwrap().to_string();
    assert!(status.contains("not a JSON object with a payload"), "{status}");
    relay.wait_for_log(&["(content)", "puts the event over `max_event_size`"]).await;
    emit(&database, true, "outbox", &event(2)).await;
    wait_until("the next to be read", async || {
        let received = relay.metric("pgoutbox_events_received_total", &[]).await?;
        (received >= 4.0).then_some(())
    })
    .await;
    assert_eq!(relay.printed().len(), 1, "it may be of the same aggregate as one that waits");
    let refused = listed(&settings, &[]);
    let refused = refused.iter().filter(|event| event["reason"].is_string());
    let ids: Vec<&str> = refused.map(|event| event["id"].as_str().unwrap()).collect();
    assert_eq!(ids.len(), 2);
    skip(&settings, &ids);
    let events = relay.wait_printed(2).await;
    assert_eq!(events.last().unwrap()["payload"], "2");
    database.wait_confirmed(database.wal_end().await).await;
}

async fn emit(database: &Database, is_transactional: bool, prefix: &str, content: &str) {
    let emit =
        format!("SELECT pg_logical_emit_message({is_transactional}, '{prefix}', '{content}')");
    database.sql().run(&emit).await;
}
