//! `large_transactions: stream`, and a walsender that is too busy to reply.

mod busy;
mod differential;

use crate::support::{Database, PrivatePostgres, Relay, Server, Settings, wait_until};

on_each_postgres!(an_unrelated_transaction_is_discarded_and_one_with_an_event_is_read_again);
on_postgres!(spill_files_are_shown_with_the_setting_that_avoids_them);

const BULK: &str = "INSERT INTO other SELECT generate_series(1, 3000)";
const FALLBACK: &str = "falling back to pgoutput protocol 1";

async fn start(server: Server) -> (PrivatePostgres, Database, Settings) {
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

fn streaming(settings: &Settings) -> Settings {
    settings.clone().with("source.postgres.large_transactions", "stream")
}

/// Returns once the relay has delivered event 0.
async fn start_relay(database: &Database, settings: &Settings) -> Relay {
    database.create_outbox().await;
    Relay::init(settings, &database.admin_url());
    let mut relay = Relay::streaming(settings).await;
    database.insert("order", "a", 0).await;
    relay.wait_printed(1).await;
    database.wait_confirmed(database.wal_end().await).await;
    relay
}

async fn wait_for_output(settings: &Settings, command: &str, words: &str) {
    let output = || String::from_utf8(Relay::command(settings, command, &[]).stdout).unwrap();
    wait_until(words, async || {
        Vec::from_iter(output().split_whitespace()).join(" ").contains(words).then_some(())
    })
    .await;
}

async fn an_unrelated_transaction_is_discarded_and_one_with_an_event_is_read_again(server: Server) {
    let (_postgres, database, settings) = start(server).await;
    // With the server's short timeout, a pause of 4 s would make the relay reconnect.
    let settings = settings.with("source.postgres.wal_sender_timeout", "60s");
    let mut relay = start_relay(&database, &streaming(&settings)).await;
    let sql = database.sql();
    for round in 0..2 {
        sql.run("SELECT pg_stat_reset_replication_slot(NULL)").await;
        sql.run(&format!("{BULK}; CREATE SCHEMA unrelated{round}; {BULK}")).await;
        database.wait_confirmed(database.wal_end().await).await;
        let has_streamed =
            "SELECT stream_bytes > 0 AND spill_bytes = 0 FROM pg_stat_replication_slots";
        assert_eq!(sql.value(has_streamed).await.unwrap(), "t");
        assert_eq!(relay.log().matches(FALLBACK).count(), round);

        database.insert("order", "a", 1).await;
        sql.run(&format!("BEGIN; {BULK}")).await;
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
    assert_eq!(relay.printed().len(), 5);
}

async fn spill_files_are_shown_with_the_setting_that_avoids_them(server: Server) {
    let (_postgres, database, settings) = start(server).await;
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    let mut relay = start_relay(&database, &settings).await;
    let job = database.connect().await;
    job.run(&format!("BEGIN; {BULK}")).await;
    database.insert("order", "a", 1).await;
    relay
        .wait_status("the files", |it| it["monitor"]["spill_file_bytes"].as_u64() > Some(200_000))
        .await;
    wait_for_output(&settings, "status", "KiB on the server's disk").await;
    for command in ["status", "check"] {
        wait_for_output(&settings, command, "large_transactions: stream").await;
    }
    job.run("COMMIT").await;
    relay.wait_status("their removal", |it| it["monitor"]["spill_file_bytes"] == 0).await;
}
