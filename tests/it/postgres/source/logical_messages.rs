//! Tests events that the application writes with `pg_logical_emit_message`, alongside an outbox
//! table or without one.

use serde_json::{Value, json};

use crate::admin::setup::check;
use crate::support::{Database, Relay, Server, Settings, list_parked, skip_parked, wait_until};

in_fast_suite!(logical_messages_and_rows_come_in_commit_order);
on_postgres!(logical_messages_need_no_table);

async fn logical_messages_and_rows_come_in_commit_order(server: Server) {
    let database = Database::create(server, "logical").await;
    database.create_outbox().await;
    // A message with the prefix `outbox` is a JSON object with the event's fields. One with the
    // prefix `raw` is only the payload, so the configuration supplies the aggregate.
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
    let debezium_style_event = r#"{"id": "m-1", "aggregatetype": "order", "aggregateid": "a", "type": "happened",
                       "payload": {"n" : 1.0}}"#;
    emit(&database, TRANSACTIONAL, "outbox", debezium_style_event).await;
    database.insert("order", "a", /* event number */ 2).await;
    emit(&database, TRANSACTIONAL, "raw", "n 3").await;
    sql.run("COMMIT; BEGIN").await;

    // These three messages are not events: one is rolled back, one is not transactional, and one
    // has an unknown prefix.
    emit(&database, TRANSACTIONAL, "outbox", debezium_style_event).await;
    sql.run("ROLLBACK").await;
    emit(&database, NON_TRANSACTIONAL, "outbox", debezium_style_event).await;
    emit(&database, TRANSACTIONAL, "other", "x").await;
    database.insert("order", "a", 4).await;

    let events = relay.wait_printed(4).await;
    let field_values =
        |name: &str| events.iter().map(|event| event[name].clone()).collect::<Vec<Value>>();
    assert_eq!(field_values("payload"), ["{\"n\" : 1.0}", "{\"n\": 2}", "n 3", "{\"n\": 4}"]);
    assert_eq!(field_values("key"), ["a"; 4]);
    assert_eq!(field_values("id")[0], "m-1");
    // The `raw` message has no ID, so the relay generates a version 7 UUID.
    let generated_id: uuid::Uuid = field_values("id")[2].as_str().unwrap().parse().unwrap();
    assert_eq!(generated_id.get_version_num(), 7);
    relay.wait_for_log(&["WARN", "non-transactional"]).await;
    // The ignored messages must not hold the slot back.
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
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);
    let mut relay = Relay::streaming(&settings).await;

    // This table resembles an outbox, and no longer exists when its row is decoded. The relay has
    // no tables configured, so it must ignore the row.
    let name = database.name();
    let short_lived_table = format!(
        "BEGIN; CREATE TABLE busy (id int, payload text); ALTER PUBLICATION {name} ADD TABLE busy;
         INSERT INTO busy VALUES (1, 'x'); DROP TABLE busy; COMMIT"
    );
    database.sql().run(&short_lived_table).await;
    database.wait_confirmed(database.wal_end().await).await;

    let event =
        |n: u32| format!(r#"{{"aggregate_type": "order", "aggregate_id": "a", "payload": "{n}"}}"#);
    emit(&database, TRANSACTIONAL, "outbox", &event(1)).await;
    relay.wait_printed(1).await;

    // Two poison messages halt the relay: one is not a JSON object, and one is too large.
    let large = format!("{{\"payload\": \"{}\"}}", "x".repeat(5000));
    emit(&database, TRANSACTIONAL, "outbox", "no object").await;
    emit(&database, TRANSACTIONAL, "outbox", &large).await;
    relay.wait_state("halted").await;
    let status = relay.status().await.unwrap().to_string();
    assert!(status.contains("not a JSON object with a payload"), "{status}");
    // `(content)` is the column name under which the relay reports a message that it could not
    // split into fields.
    relay.wait_for_log(&["(content)", "puts the event over `max_event_size`"]).await;

    // The relay cannot read the keys of the poison messages, so any later event might share a key
    // with them. Event 2, which is the fourth message overall, must therefore wait until both
    // are skipped.
    emit(&database, TRANSACTIONAL, "outbox", &event(2)).await;
    wait_until("event 2 to be read", async || {
        let received = relay.metric("pgoutbox_events_received_total", /* labels */ &[]).await?;
        (received >= 4.0).then_some(())
    })
    .await;
    assert_eq!(relay.printed().len(), 1, "event 2 has overtaken the poison messages");

    // `parked list` also shows halted events. Only the poison events have a `reason`, unlike an
    // event that waits behind them.
    let waiting = list_parked(&settings, &[]);
    let poison = waiting.iter().filter(|event| event["reason"].is_string());
    let ids: Vec<&str> = poison.map(|event| event["id"].as_str().unwrap()).collect();
    assert_eq!(ids.len(), 2);
    skip_parked(&settings, &ids);
    let events = relay.wait_printed(2).await;
    assert_eq!(events.last().unwrap()["payload"], "2");
    database.wait_confirmed(database.wal_end().await).await;
}

/// The values of the first argument of `pg_logical_emit_message`.
const TRANSACTIONAL: bool = true;
const NON_TRANSACTIONAL: bool = false;

async fn emit(database: &Database, is_transactional: bool, prefix: &str, content: &str) {
    let emit =
        format!("SELECT pg_logical_emit_message({is_transactional}, '{prefix}', '{content}')");
    database.sql().run(&emit).await;
}
