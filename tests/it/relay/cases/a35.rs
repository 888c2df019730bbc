//! A35, logical messages that are no events: heartbeats, and what other programs write to the WAL.

use serde_json::json;

use crate::support::{Database, PrivatePostgres, Relay, Server, Settings, sized, wait_until};

on_each_postgres!(a35_messages_of_others_are_no_events_and_hide_none, a35_heartbeats_keep_no_wal);

/// The last thing before each restart is a message that is in no transaction.
async fn a35_messages_of_others_are_no_events_and_hide_none(server: Server) {
    // With messages of our own, the server sends all others too.
    for messages in [json!([]), json!([{"prefix": "outbox"}])] {
        let database = Database::create(server, "a35").await;
        database.create_outbox().await;
        let settings = Settings::stdout(&database).with("source.postgres.messages", messages);
        Relay::init(&settings, &database.admin_url());
        let write = async |n| {
            beat(&database).await;
            let sql = database.sql();
            sql.run("BEGIN; SELECT pg_logical_emit_message(false, 'app', 'rolled back')").await;
            sql.run("SELECT pg_logical_emit_message(true, 'app', 'rolled back'); ROLLBACK").await;
            database.insert("order", "a", n).await;
            sql.run("SELECT pg_logical_emit_message(false, 'hb', 'last')").await;
        };
        for n in 1..=3 {
            let mut relay = Relay::streaming(&settings).await;
            write(n * 2).await;
            relay.wait_printed(if n == 1 { 1 } else { 2 }).await;
            database.wait_confirmed(database.wal_end().await).await;
            assert!(relay.terminate().await.success());
            let printed = relay.printed();
            let payloads: Vec<_> = printed.iter().map(|event| event["payload"].clone()).collect();
            let since = if n == 1 { n * 2 } else { n * 2 - 1 };
            let expected: Vec<_> = (since..=n * 2).map(|n| format!("{{\"n\": {n}}}")).collect();
            assert_eq!(payloads, expected);
            write(n * 2 + 1).await;
        }
    }
}

/// Nothing else happens on the server.
async fn a35_heartbeats_keep_no_wal(server: Server) {
    let limits = [("min_wal_size", "32MB"), ("max_wal_size", "48MB")];
    let postgres = PrivatePostgres::start(server, &limits).await;
    let database = Database::create_on(&postgres.cluster(), "a35").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database).with("source.postgres.wal_sender_timeout", "2s");
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;
    // In a soak that takes ten minutes; each beat has a file of the WAL to itself.
    for _ in 0..sized(12, 600) {
        beat(&database).await;
        database.sql().value("SELECT pg_switch_wal()").await;
        database.over_replies(1, async |_| ()).await;
    }
    wait_until("the WAL to be removed", async || {
        beat(&database).await;
        database.sql().run("CHECKPOINT").await;
        let is_small = "SELECT sum(size) <= 80 * 1024 * 1024 FROM pg_ls_waldir()";
        (database.sql().value(is_small).await.as_deref() == Some("t")).then_some(())
    })
    .await;
}

async fn beat(database: &Database) {
    for is_transactional in [false, true] {
        let beat = format!("SELECT pg_logical_emit_message({is_transactional}, 'hb', 'x')");
        database.sql().value(&beat).await;
    }
}
