//! Tests that the application can still update and delete the rows of an outbox that has no primary
//! key.
//!
//! PostgreSQL refuses those statements if a publication includes them and the table has no replica
//! identity.

use crate::support::{
    Database, Reader, Relay, Server, Settings, Topics, code_spans, deduplicated_texts,
    kafka_brokers,
};

on_postgres!(
    the_publication_of_init_needs_no_replica_identity,
    an_existing_publication_that_needs_a_replica_identity_causes_a_warning,
);

const CREATE_OUTBOX_WITHOUT_KEY: &str = "
    CREATE TABLE outbox (
      id uuid NOT NULL DEFAULT gen_random_uuid(),
      aggregate_type text NOT NULL, aggregate_id text NOT NULL, type text NOT NULL,
      payload jsonb, created_at timestamptz NOT NULL DEFAULT now())";

const UPDATE_AND_DELETE_ROWS: &str = "
    UPDATE outbox SET created_at = now() - interval '8 days';
    DELETE FROM outbox WHERE created_at < now() - interval '7 days'";

/// The publication that `init` creates has only inserts, so updates and deletes work with any
/// replica identity.
async fn the_publication_of_init_needs_no_replica_identity(server: Server) {
    let database = Database::create(server, /* name hint */ "a11").await;
    database.sql().run(CREATE_OUTBOX_WITHOUT_KEY).await;
    let topics = Topics::new(&kafka_brokers(), /* name hint */ "a11");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    // The relay reports its position to the slot more often if this timeout is short.
    let settings =
        Settings::new(&database, &topics).with("source.postgres.wal_sender_timeout", "2s");
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;

    database.insert("order", "a", /* event number */ 1).await;
    database.sql().run(UPDATE_AND_DELETE_ROWS).await;
    database.sql().run("ALTER TABLE outbox REPLICA IDENTITY NOTHING").await;
    database.insert("order", "a", 2).await;
    database.sql().run(UPDATE_AND_DELETE_ROWS).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(2);
    database.wait_confirmed(database.wal_end().await).await;
    assert_eq!(deduplicated_texts(reader.read_to_end()), ["{\"n\": 1}", "{\"n\": 2}"]);
}

/// A publication with PostgreSQL's defaults includes updates and deletes. The relay must not change
/// a publication like that, but warns about its effect on the application and gives a fix.
async fn an_existing_publication_that_needs_a_replica_identity_causes_a_warning(server: Server) {
    let database = Database::create(server, "a11").await;
    database.sql().run(CREATE_OUTBOX_WITHOUT_KEY).await;
    database.sql().run(&format!("CREATE PUBLICATION {} FOR TABLE outbox", database.name())).await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    database.insert("order", "a", 1).await;
    let refused = database.sql().try_run(UPDATE_AND_DELETE_ROWS).await.unwrap_err();
    // The SQLSTATE is object_not_in_prerequisite_state.
    assert_eq!(refused.code().unwrap().code(), "55000");

    let words = ["WARN", "outbox", "no primary key or replica identity"];
    let line: serde_json::Value = serde_json::from_str(&relay.wait_for_log(&words).await).unwrap();
    database.sql().run(&code_spans(line["fix"].as_str().unwrap())[0]).await;
    database.sql().run(UPDATE_AND_DELETE_ROWS).await;
    relay.wait_printed(1).await;
}
