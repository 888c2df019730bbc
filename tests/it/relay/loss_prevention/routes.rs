//! Tests that a route can match a boolean by PostgreSQL's text form.

use super::*;
use crate::support::Server;

on_postgres!(a_boolean_matches_its_short_spelling);

/// The condition uses PostgreSQL's text form `"t"` instead of `true`.
async fn a_boolean_matches_its_short_spelling(server: Server) {
    let database = Database::create(server, "boolean").await;
    database
        .sql()
        .run(&format!("CREATE TABLE outbox ({UUID_ID_COLUMN}, {COMMON_COLUMNS}, urgent boolean)"))
        .await;
    let routes = json!([{"match": {"urgent": "t"}, "topic": "urgent"}, {"topic": "other"}]);
    let settings =
        settings_for_mode(&database, "wal", json!("public.outbox")).with("routes", routes);
    let mut relay = init_and_start_relay(&database, &settings).await;

    database.sql().run("INSERT INTO outbox (urgent) VALUES (true), (false)").await;
    let printed = relay.wait_printed(2).await;
    assert_eq!([&printed[0]["topic"], &printed[1]["topic"]], ["urgent", "other"]);
}
