//! Tests transactions that exceed `logical_decoding_work_mem`.
//!
//! By default, the relay uses pgoutput protocol 1, and the server spills such a transaction to
//! disk. With `large_transactions: stream`, it uses protocol 2 and discards the streamed changes.
//! If they may include an event, it *falls back* to protocol 1 and reads the transaction again.
//!
//! `busy_walsender` tests a walsender that is too busy to reply, and `differential` that both
//! protocols deliver the same records.

mod busy_walsender;
mod differential;

use crate::support::{Database, PrivatePostgres, Relay, Server, Settings, wait_until};

on_each_postgres!(an_unrelated_transaction_is_discarded_and_one_with_an_event_is_read_again);
on_postgres!(status_reports_spill_files_and_suggests_streaming);

/// Writes enough to a table other than the outbox to make its transaction large.
const BULK_INSERT: &str = "INSERT INTO other SELECT generate_series(1, 3000)";
const FALLBACK_LOG_MESSAGE: &str = "falling back to pgoutput protocol 1";

/// Starts a server with minimal decoding memory and the table `other`, whose long values are stored
/// uncompressed. The module `differential` needs such values, and prepared transactions.
async fn start_server(server: Server) -> (PrivatePostgres, Database, Settings) {
    let options = [
        ("logical_decoding_work_mem", "64kB"),
        ("max_prepared_transactions", "5"),
        ("wal_sender_timeout", "8s"),
        ("autovacuum", "off"),
    ];
    let postgres = PrivatePostgres::start(server, &options).await;
    let database = Database::create_on(&postgres.cluster(), "large").await;
    database.sql().run("CREATE TABLE other (n int, text text); ALTER TABLE other ALTER text SET STORAGE EXTERNAL").await;
    let settings = Settings::stdout(&database).with("monitor.interval", "1s").with_short_waits();
    (postgres, database, settings)
}

fn with_streamed_transactions(settings: &Settings) -> Settings {
    settings.clone().with("source.postgres.large_transactions", "stream")
}

/// Creates the outbox and starts a relay. Returns once the relay has delivered and confirmed an
/// initial event.
async fn start_relay_and_deliver_one_event(database: &Database, settings: &Settings) -> Relay {
    database.create_outbox().await;
    Relay::init(settings, &database.admin_url());
    let mut relay = Relay::streaming(settings).await;
    let event_number = 0;
    database.insert("order", "a", event_number).await;
    relay.wait_printed(1).await;
    database.wait_confirmed(database.wal_end().await).await;
    relay
}

/// Repeats a `pgoutbox` command until its output contains `words`, ignoring line wrapping.
async fn wait_for_output(settings: &Settings, command: &str, words: &str) {
    let output = || String::from_utf8(Relay::command(settings, command, &[]).stdout).unwrap();
    wait_until(words, async || {
        let single_line = Vec::from_iter(output().split_whitespace()).join(" ");
        single_line.contains(words).then_some(())
    })
    .await;
}

async fn an_unrelated_transaction_is_discarded_and_one_with_an_event_is_read_again(server: Server) {
    let (_postgres, database, settings) = start_server(server).await;
    // The relay reconnects if it stalls for half of `wal_sender_timeout`, which is 8 s on this
    // server. This test expects no reconnect, so use a timeout that also suits a busy machine.
    let settings = settings.with("source.postgres.wal_sender_timeout", "60s");
    let mut relay =
        start_relay_and_deliver_one_event(&database, &with_streamed_transactions(&settings)).await;
    let sql = database.sql();
    for round in 0..2 {
        // A large transaction without an event causes neither a spill nor a fallback. Its DDL must
        // not cause one either, because it changes neither the outbox tables nor the publication.
        sql.run("SELECT pg_stat_reset_replication_slot(NULL)").await;
        sql.run(&format!("{BULK_INSERT}; CREATE SCHEMA unrelated{round}; {BULK_INSERT}")).await;
        database.wait_confirmed(database.wal_end().await).await;
        let has_streamed =
            "SELECT stream_bytes > 0 AND spill_bytes = 0 FROM pg_stat_replication_slots";
        assert_eq!(sql.value(has_streamed).await.unwrap(), "t");
        // Each earlier round has logged one fallback, and this round none so far.
        assert_eq!(relay.log().matches(FALLBACK_LOG_MESSAGE).count(), round);

        // A large transaction with an event causes a fallback, which ends once the slot has passed
        // it.
        database.insert("order", "a", 1).await;
        sql.run(&format!("BEGIN; {BULK_INSERT}")).await;
        // `insert` uses the connection `sql`, so event 2 is part of the large transaction.
        database.insert("order", "a", 2).await;
        sql.run("COMMIT").await;
        wait_for_output(&settings, "status", "protocol 1, which spills").await;
        wait_until("protocol 2", async || {
            // This lets `restart_lsn` advance without waiting for the background writer.
            sql.run("CHECKPOINT").await;
            (relay.log().matches("returned to pgoutput protocol 2").count() > round).then_some(())
        })
        .await;
    }

    wait_for_output(
        &settings,
        "status",
        "protocol 2, which streams large transactions; 2 fallbacks",
    )
    .await;
    assert_eq!(relay.metric("pgoutbox_protocol_fallbacks_total", &[]).await, Some(2.0));
    assert_eq!(relay.status().await.unwrap()["reconnects"], 0);
    assert!(relay.terminate().await.success());
    // The initial event and the two of each round were each printed once.
    assert_eq!(relay.printed().len(), 5);
}

async fn status_reports_spill_files_and_suggests_streaming(server: Server) {
    let (_postgres, database, settings) = start_server(server).await;
    // The relay's role, which has the database's name, needs this privilege to list the spill
    // files.
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    let mut relay = start_relay_and_deliver_one_event(&database, &settings).await;
    let job = database.connect().await;
    job.run(&format!("BEGIN; {BULK_INSERT}")).await;
    // This commit flushes the WAL, so the walsender decodes the open transaction, whose 3,000 rows
    // spill more than 200 kB.
    database.insert("order", "a", 1).await;
    relay
        .wait_status("the spill files", |status| {
            status["monitor"]["spill_file_bytes"].as_u64().is_some_and(|bytes| bytes > 200_000)
        })
        .await;
    wait_for_output(&settings, "status", "KiB on the server's disk").await;
    for command in ["status", "check"] {
        wait_for_output(&settings, command, "large_transactions: stream").await;
    }
    job.run("COMMIT").await;
    relay.wait_status("their removal", |it| it["monitor"]["spill_file_bytes"] == 0).await;
}
