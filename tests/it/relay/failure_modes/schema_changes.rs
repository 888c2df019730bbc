//! Tests that after DDL on an outbox table, each row is decoded with the columns that the table had
//! when it was written.

use crate::support::{Database, Reader, Record, Relay, Server, Settings, Topics, kafka_brokers};

on_postgres!(each_row_is_decoded_with_the_columns_it_was_written_with);

/// Six events are written between changes to the table while no relay runs. The payload column is
/// replaced before the sixth, so the relay delivers five events and halts until its configuration
/// names the replacement.
async fn each_row_is_decoded_with_the_columns_it_was_written_with(server: Server) {
    let database = Database::create(server, /* name hint */ "a20").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), /* name hint */ "a20");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let settings = Settings::new(&database, &topics)
        .with("routes.0.headers", serde_json::json!({"tenant": "${tenant}", "extra": "${extra}"}))
        .with("source.postgres.wal_sender_timeout", "2s");
    // The headers refer to columns that do not exist yet, so run `init` with settings that lack the
    // headers. `init` creates the same objects either way.
    Relay::init(&Settings::new(&database, &topics), &database.admin_url());

    database.create_witness_slot().await;
    let sql = database.sql();
    database.insert("order", "a", /* event number */ 1).await;
    sql.run("ALTER TABLE outbox ADD COLUMN tenant text DEFAULT 't0'").await;
    database.insert("order", "a", 2).await;
    sql.run("BEGIN").await;
    database.insert("order", "a", 3).await;
    sql.run("ALTER TABLE outbox ADD COLUMN extra int DEFAULT 7").await;
    database.insert("order", "a", 4).await;
    sql.run("COMMIT").await;
    sql.run("ALTER TABLE outbox DROP COLUMN type, ADD COLUMN type text").await;
    database.insert("order", "a", 5).await;
    sql.run("ALTER TABLE outbox DROP COLUMN payload, ADD COLUMN body jsonb").await;
    let sixth = "INSERT INTO outbox (aggregate_type, aggregate_id, type, body)
                 VALUES ('order', 'a', 'happened', '{\"n\": 6}')";
    sql.run(sixth).await;
    // The six events have five commits, because events 3 and 4 share a transaction. Transactions
    // with only DDL are not listed.
    let [_, _, _, fifth_event_end, sixth_event_end] = database.commit_end_lsns().await[..] else {
        panic!("the witness slot does not have exactly five commits")
    };

    let mut relay = Relay::start(&settings);
    relay.wait_state("halted").await;
    let mut reader = Reader::new(&topics);
    assert_first_five_events(reader.read_count(5));
    let status = relay.status().await.unwrap();
    for part in ["outbox", "`payload`"] {
        assert!(status["reason"].as_str().unwrap().contains(part), "{status}");
    }
    assert!(
        status["fix"].as_str().unwrap().contains("`former_columns: {body: payload}`"),
        "{status}"
    );
    let halt_messages = relay.log().matches("halted: cannot read the next change").count();
    assert_eq!(halt_messages, 1, "{}", relay.log());

    // The halted relay keeps its replication connection, and confirms nothing past the fifth event.
    database.wait_confirmed(fifth_event_end).await;
    // The assertion is repeated until the relay has sent this many status updates. The short
    // `wal_sender_timeout` makes them frequent.
    let status_updates = 4;
    database
        .check_during_status_updates(status_updates, async |_| {
            assert!(database.confirmed().await.unwrap() < sixth_event_end);
        })
        .await;
    assert_first_five_events(reader.read_to_end());
    assert!(relay.terminate().await.success());

    // With the printed setting, the relay delivers the sixth event.
    let former_columns = serde_json::json!({"body": "payload"});
    let settings = settings.with("source.postgres.tables.0.former_columns", former_columns);
    let _relay = Relay::streaming(&settings).await;
    let records = reader.read_count(6);
    assert_eq!((records.len(), records[5].text()), (6, "{\"n\": 6}"));
    assert_eq!(records[5].header("tenant"), Some("t0"));
    database.wait_confirmed(sixth_event_end).await;
}

/// Asserts the payload, event type and tenant of events 1 to 5. The first one predates the column
/// `tenant`.
fn assert_first_five_events(records: &[Record]) {
    let seen: Vec<_> = records
        .iter()
        .map(|record| (record.text(), record.header("eventType"), record.header("tenant")))
        .collect();
    let expected = [
        ("{\"n\": 1}", Some("happened"), None),
        ("{\"n\": 2}", Some("happened"), Some("t0")),
        ("{\"n\": 3}", Some("happened"), Some("t0")),
        ("{\"n\": 4}", Some("happened"), Some("t0")),
        ("{\"n\": 5}", Some("happened"), Some("t0")),
    ];
    assert_eq!(seen, expected);
    assert!(records[0].headers.iter().all(|(name, _)| name != "tenant"));
}
