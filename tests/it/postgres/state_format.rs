//! Tests stored state whose format is older or newer than the binary's.
//!
//! The binary writes format 2, and must refuse format 3. Format 0 is the oldest, and has no table
//! for parked events. Format 2 adds a second row per relay to `pgoutbox.relay`, whose `slot` ends
//! in `/state`.
//!
//! The relay has no route for the aggregate type `unrouted`, which makes such events undeliverable.

use serde_json::json;

use crate::support::{Database, Refusal, Relay, Server, Settings};

on_postgres!(
    every_command_refuses_a_newer_format,
    every_command_refuses_a_newer_checkpoint,
    format_0_is_refused_until_init_migrates_it,
    a_lost_slot_is_detected_after_the_migration_of_format_0,
    outdated_progress_in_the_relay_row_is_ignored_and_cleared,
);

/// Downgrades freshly initialized state to format 0, by removing the table, the row and all columns
/// that were added since.
const TO_FORMAT_0: &str = "
    DROP TABLE pgoutbox.parked;
    DELETE FROM pgoutbox.relay WHERE slot LIKE '%/state';
    ALTER TABLE pgoutbox.relay DROP slot_limit, DROP published_from, DROP published_to, DROP published_at,
        DROP published_of, DROP home, DROP epoch, DROP polled, DROP held_by, DROP held_until, DROP resend,
        DROP format, DROP probe_epoch";

/// Initializes a relay that has a route only for orders, and then runs `sql`, which may be empty,
/// to edit its state.
async fn init_and_edit_state(server: Server, sql: &str) -> (Database, Settings) {
    let database = Database::create(server, "format").await;
    database.create_outbox().await;
    let routes = json!([{"match": {"aggregate_type": "order"}, "sink": "out"}]);
    let settings = Settings::stdout(&database).with("routes", routes);
    Relay::init(&settings, &database.admin_url());
    database.sql().run(sql).await;
    (database, settings)
}

async fn every_command_refuses_a_newer_format(server: Server) {
    assert_refused(server, "UPDATE pgoutbox.relay SET format = 3").await;
}

/// The checkpoint is the progress that is stored as JSON in the column `polled`. It has its own
/// version number.
async fn every_command_refuses_a_newer_checkpoint(server: Server) {
    let sql = r#"UPDATE pgoutbox.relay SET polled = '{"version": 3}' WHERE slot ~ '^[^/]+/state$'"#;
    assert_refused(server, sql).await;
}

/// Edits the state with `sql`, and asserts that every command then fails and names format 3.
async fn assert_refused(server: Server, sql: &str) {
    let (database, settings) = init_and_edit_state(server, sql).await;
    let exit_code = 1;
    Refusal::from_run(&settings, /* arguments */ &[])
        .await
        .assert_error(exit_code, &["state format 3"]);

    let commands: [&[&str]; 8] = [
        &["init"],
        &["check"],
        &["recover"],
        &["clean", "--keep", "1s"],
        &["drop", "--force"],
        &["resend", "--all"],
        &["verify"],
        &["parked", "list"],
    ];
    for words in commands {
        let output = Relay::subcommand(&settings, words[0], &words[1..]);
        assert_eq!(output.status.code(), Some(1), "{words:?}: {output:?}");
        assert!(format!("{output:?}").contains("state format 3"), "{words:?}: {output:?}");
    }

    // The slot still has a confirmed position, so not even `drop --force` has removed it.
    assert!(database.confirmed().await.is_some());
}

async fn format_0_is_refused_until_init_migrates_it(server: Server) {
    let (database, settings) = init_and_edit_state(server, TO_FORMAT_0).await;
    database.insert("unrouted", "a", /* event number */ 1).await;
    database.insert("order", "b", 2).await;

    let refusal = Refusal::from_run(&settings, /* arguments */ &[]).await;
    let exit_code = 1;
    let refusal = refusal.assert_error(exit_code, &["`pgoutbox.relay`", "an earlier release"]);
    assert!(refusal.fix.contains("`pgoutbox init -c "), "{refusal:?}");
    let parked = Relay::subcommand(&settings, "parked", &["list"]);
    assert!(format!("{parked:?}").contains("an earlier release"), "{parked:?}");

    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    assert_eq!(relay.wait_printed(1).await[0]["id"], database.event_id(2).await);
    database.wait_parked([1]).await;
}

async fn a_lost_slot_is_detected_after_the_migration_of_format_0(server: Server) {
    let (database, settings) = init_and_edit_state(server, TO_FORMAT_0).await;
    database.insert("order", "a", 1).await;
    database.drop_slots().await;
    // `init` migrates the state tables, and then fails because of the lost slot.
    assert!(!Relay::command(&settings, "init", &["--url", &database.admin_url()]).status.success());
    assert!(Refusal::from_run(&settings, &[]).await.fix.contains("pgoutbox recover"));
    assert!(Relay::command(&settings, "recover", &[]).status.success());
    // After the recovery, the relay delivers the event that the lost slot had not sent.
    Relay::streaming(&settings).await.wait_printed(1).await;
}

/// Releases up to 0.9.0 copy their progress into the relay row, in format 1. The copy here says
/// that the relay polls and has processed nothing, so using it would repeat event 1.
async fn outdated_progress_in_the_relay_row_is_ignored_and_cleared(server: Server) {
    let (database, settings) = init_and_edit_state(server, "").await;
    database.insert("order", "a", 1).await;
    let mut relay = Relay::streaming(&settings).await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());
    let store_copy = r#"
        UPDATE pgoutbox.relay
        SET published_to = '3:3:', published_at = 'epoch', published_of = '{}', polled = '{"lsn": "0/1"}'
        WHERE slot = current_database()"#;
    database.sql().run(store_copy).await;

    database.insert("order", "a", 2).await;
    let mut relay = Relay::streaming(&settings).await;
    assert_eq!(relay.wait_printed(1).await[0]["id"], database.event_id(2).await);
    assert!(relay.terminate().await.success());
    let copied_values = "SELECT num_nonnulls(published_to, published_at, published_of, polled)
                         FROM pgoutbox.relay WHERE slot = current_database()";
    assert_eq!(database.sql().value(copied_values).await.as_deref(), Some("0"));
}
