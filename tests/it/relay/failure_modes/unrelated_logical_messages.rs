//! Tests that heartbeats and other programs' logical messages produce no events, hide no events,
//! and retain no WAL.
//!
//! A *heartbeat* is a logical message with the prefix `hb`, like those that other change data
//! capture tools write to keep their slots moving. The first argument of `pg_logical_emit_message`
//! says whether the message is transactional.

use serde_json::json;

use crate::support::{
    Database, PrivatePostgres, Relay, Server, Settings, small_unless_soak, wait_until,
};

on_each_postgres!(unrelated_messages_neither_produce_nor_hide_events, heartbeats_retain_no_wal);

/// The last thing written before each restart is a non-transactional message, which must not cause
/// a loss or a duplicate.
async fn unrelated_messages_neither_produce_nor_hide_events(server: Server) {
    // Test a relay without and with a configured prefix. Only the latter asks for logical messages,
    // and the server then sends all of them, whatever their prefix.
    for messages in [json!([]), json!([{"prefix": "outbox"}])] {
        let database = Database::create(server, /* name hint */ "a35").await;
        database.create_outbox().await;
        let settings = Settings::stdout(&database).with("source.postgres.messages", messages);
        Relay::init(&settings, &database.admin_url());
        let write_event_among_messages = async |n| {
            emit_heartbeats(&database).await;
            let sql = database.sql();
            // Write both kinds of message in one transaction, which is then rolled back.
            sql.run("BEGIN; SELECT pg_logical_emit_message(false, 'app', 'rolled back')").await;
            sql.run("SELECT pg_logical_emit_message(true, 'app', 'rolled back'); ROLLBACK").await;
            database.insert("order", "a", n).await;
            sql.run("SELECT pg_logical_emit_message(false, 'hb', 'last')").await;
        };

        // Each round writes an even-numbered event while the relay runs, and the next odd one while
        // it is stopped. From the second round on, the relay therefore also prints the
        // previous round's odd event.
        for round in 1..=3 {
            let live_event = round * 2;
            let mut relay = Relay::streaming(&settings).await;
            write_event_among_messages(live_event).await;
            relay.wait_printed(if round == 1 { 1 } else { 2 }).await;
            database.wait_confirmed(database.wal_end().await).await;
            assert!(relay.terminate().await.success());

            let printed = relay.printed();
            let payloads: Vec<_> = printed.iter().map(|event| event["payload"].clone()).collect();
            let first_event = if round == 1 { live_event } else { live_event - 1 };
            let expected: Vec<_> =
                (first_event..=live_event).map(|n| format!("{{\"n\": {n}}}")).collect();
            assert_eq!(payloads, expected);
            write_event_among_messages(live_event + 1).await;
        }
    }
}

/// The slot must advance although heartbeats are the only writes on the server.
async fn heartbeats_retain_no_wal(server: Server) {
    let limits = [("min_wal_size", "32MB"), ("max_wal_size", "48MB")];
    let postgres = PrivatePostgres::start(server, &limits).await;
    let database = Database::create_on(&postgres.cluster(), /* name hint */ "a35").await;
    database.create_outbox().await;
    // The short timeout makes the relay send status updates often.
    let settings = Settings::stdout(&database).with("source.postgres.wal_sender_timeout", "2s");
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;

    // Each round uses up one 16 MiB WAL segment, and waits for one of the relay's status updates to
    // the walsender. A normal run has 12 rounds. A soak run has 600, which take ten minutes.
    for _ in 0..small_unless_soak(12, 600) {
        emit_heartbeats(&database).await;
        database.sql().value("SELECT pg_switch_wal()").await;
        database.check_during_status_updates(/* count */ 1, async |_| ()).await;
    }

    wait_until("the WAL to be removed", async || {
        emit_heartbeats(&database).await;
        database.sql().run("CHECKPOINT").await;
        // The limit is the 48 MiB of `max_wal_size`, plus two segments of 16 MiB.
        let is_small = "SELECT sum(size) <= 80 * 1024 * 1024 FROM pg_ls_waldir()";
        (database.sql().value(is_small).await.as_deref() == Some("t")).then_some(())
    })
    .await;
}

/// Writes one non-transactional and one transactional logical message.
async fn emit_heartbeats(database: &Database) {
    for is_transactional in [false, true] {
        let beat = format!("SELECT pg_logical_emit_message({is_transactional}, 'hb', 'x')");
        database.sql().value(&beat).await;
    }
}
