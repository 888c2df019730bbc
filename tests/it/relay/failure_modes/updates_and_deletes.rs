//! Tests that updates, deletes and truncates of an outbox table produce no events, and that they
//! stop the relay only if the table is configured to halt on them.

use serde_json::json;

use crate::support::{
    Database, Reader, Refusal, Relay, Server, Settings, Topics, code_spans, deduplicated_texts,
    kafka_brokers,
};

on_postgres!(
    updates_deletes_and_truncates_produce_no_events,
    an_update_halts_the_relay_if_on_update_is_halt,
);

/// The publication includes every operation and an unrelated table. Only inserts into the outbox
/// become events, even if the same transaction deletes the row, and the confirmed position passes
/// every transaction.
async fn updates_deletes_and_truncates_produce_no_events(server: Server) {
    let database = Database::create(server, /* name hint */ "a13").await;
    database.create_outbox().await;
    let create_other_table =
        "CREATE TABLE other (id int PRIMARY KEY); INSERT INTO other VALUES (1)";
    database.sql().run(create_other_table).await;
    let publish_other_table = format!("ALTER PUBLICATION {} ADD TABLE other", database.name());
    database.sql().run(&publish_other_table).await;
    let all_operations = "SET (publish = 'insert, update, delete, truncate')";
    database.sql().run(&format!("ALTER PUBLICATION {} {all_operations}", database.name())).await;

    let topics = Topics::new(&kafka_brokers(), /* name hint */ "a13");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    // A short timeout makes the relay send status updates more often, which speeds up the waits for
    // the confirmed position.
    let settings =
        Settings::new(&database, &topics).with("source.postgres.wal_sender_timeout", "2s");
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    let sql = database.sql();
    // `database.insert` uses the connection `sql`, so one transaction inserts and deletes event 1.
    sql.run("BEGIN").await;
    database.insert("order", "a", /* event number */ 1).await;
    sql.run("DELETE FROM outbox; COMMIT").await;
    database.insert("order", "a", 2).await;

    // Each change is a separate transaction, which the relay must confirm.
    for change in [
        "UPDATE other SET id = 2",
        "UPDATE outbox SET type = 'X'",
        "UPDATE outbox SET type = 'Y'",
        "DELETE FROM outbox",
        "TRUNCATE outbox",
    ] {
        sql.run(change).await;
        database.wait_confirmed(database.wal_end().await).await;
    }
    database.insert("order", "a", 3).await;

    let mut reader = Reader::new(&topics);
    reader.read_count(3);
    database.wait_confirmed(database.wal_end().await).await;
    let records = reader.read_to_end();
    assert_eq!(records.len(), 3);
    assert_eq!(deduplicated_texts(records), ["{\"n\": 1}", "{\"n\": 2}", "{\"n\": 3}"]);
    // No record has the type that an update has set.
    assert!(records.iter().all(|record| record.header("eventType") == Some("happened")));

    // The relay warns only once, but counts every ignored change to the outbox.
    relay.wait_for_log(&["WARN", "update", "only inserts are events"]).await;
    assert_eq!(relay.log().matches("only inserts are events").count(), 1, "{}", relay.log());
    // The outbox had two updates, a delete of each of the events 1 and 2, and one truncate. The
    // update of `other` does not count.
    for (operation, count) in [("update", 2.0), ("delete", 2.0), ("truncate", 1.0)] {
        let label = format!("operation=\"{operation}\"");
        let ignored = relay.metric("pgoutbox_changes_ignored_total", &[&label]).await;
        assert_eq!(ignored, Some(count), "{operation}");
    }
}

/// `init` adds the operations that `on_update` and `on_delete` need to the publication. It refuses
/// to do so while the table has no replica identity, because the application's own updates and
/// deletes would then fail.
async fn an_update_halts_the_relay_if_on_update_is_halt(server: Server) {
    let database = Database::create(server, "a13").await;
    database.create_outbox().await;
    let sql = database.sql();
    let topics = Topics::new(&kafka_brokers(), "a13");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let default_settings = Settings::new(&database, &topics);
    Relay::init(&default_settings, &database.admin_url());

    // The publication does not include updates yet, so `pgoutbox run` refuses to start, and exits
    // with code 1.
    let policy = json!([{"table": "public.outbox", "on_update": "halt", "on_delete": "warn"}]);
    let settings = default_settings.with("source.postgres.tables", policy);
    let refusal = Refusal::from_run(&settings, /* arguments */ &[]).await;
    refusal.assert_error(
        /* exit code */ 1,
        &["does not publish the operation required by `on_update` of table `public.outbox`"],
    );

    // Without a replica identity, `init` fails, and deletes still work. `init` succeeds once its
    // fix has been applied.
    sql.run("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey").await;
    let init = Relay::command(&settings, "init", &["--url", &database.admin_url()]);
    let stderr = String::from_utf8(init.stderr).unwrap();
    assert!(!init.status.success() && stderr.contains("replica identity"), "{stderr}");
    sql.run("DELETE FROM outbox").await;
    for fix in code_spans(&stderr).iter().filter(|fix| fix.starts_with("ALTER")) {
        sql.run(fix).await;
    }
    Relay::init(&settings, &database.admin_url());

    // A delete causes a warning, and an update halts the relay.
    let mut relay = Relay::streaming(&settings).await;
    database.insert("order", "a", 1).await;
    sql.run("DELETE FROM outbox").await;
    relay.wait_for_log(&["WARN", "delete", "only inserts are events"]).await;
    database.insert("order", "a", 2).await;
    sql.run("UPDATE outbox SET type = 'X'").await;
    database.insert("order", "a", 3).await;
    relay.wait_state("halted").await;
    let status = relay.status().await.unwrap();
    assert!(
        status["reason"].as_str().unwrap().contains("update on table `public.outbox`"),
        "{status}"
    );
    // `init` has only altered the publication, so the relay must not report that its slot was
    // recreated.
    assert!(!relay.log().contains("was recreated"), "{}", relay.log());

    // After a reload with a milder policy, the relay continues past the update.
    let policy = json!([{"table": "public.outbox", "on_update": "warn"}]);
    relay.reload(&settings.with("source.postgres.tables", policy));
    let mut reader = Reader::new(&topics);
    reader.read_until("all events", |all| deduplicated_texts(all).len() == 3);
    assert_eq!(deduplicated_texts(reader.records()), ["{\"n\": 1}", "{\"n\": 2}", "{\"n\": 3}"]);
}
