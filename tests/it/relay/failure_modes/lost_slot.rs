//! Tests that after PostgreSQL has invalidated the slot and removed its WAL, the one command in the
//! relay's fix recovers every undelivered event.

use crate::checker::{Report, Workload, judge_topics, read_all_committed};
use crate::postgres::polling::kill_during_switch_to_slot;
use crate::support::{
    Database, PrivatePostgres, Reader, Refusal, Relay, Server, Settings, Topics, code_spans,
    kafka_brokers, small_unless_soak,
};

on_postgres!(a_lost_slot_is_recovered, a_lost_slot_is_recovered_without_an_xid_column);

/// The backfill finds the unprocessed rows by their transaction ID in the column `xid`, and orders
/// them by `seq`.
async fn a_lost_slot_is_recovered(server: Server) {
    assert_lost_slot_is_recovered(
        server,
        "seq bigserial, ADD COLUMN xid xid8 NOT NULL DEFAULT pg_current_xact_id()",
    )
    .await;
}

/// Without an `xid` column, the backfill takes each row's transaction ID from the system column
/// `xmin`. That is harder, because the workload uses savepoints, so some rows have the ID of a
/// subtransaction.
async fn a_lost_slot_is_recovered_without_an_xid_column(server: Server) {
    assert_lost_slot_is_recovered(server, "seq bigserial").await;
}

/// Loses the slot and recovers it while the application keeps writing. The relay is killed
/// repeatedly during its backfill. `extra_columns` completes an `ADD COLUMN` clause for
/// the outbox.
async fn assert_lost_slot_is_recovered(server: Server, extra_columns: &str) {
    let limits = [("max_slot_wal_keep_size", "1MB"), ("max_wal_size", "32MB")];
    let postgres = PrivatePostgres::start(server, &limits).await;
    let database = Database::create_on(&postgres.cluster(), /* name hint */ "a02").await;
    database.create_outbox().await;
    let sql = database.sql();
    sql.run(&format!("ALTER TABLE outbox ADD COLUMN {extra_columns}")).await;
    let topics = Topics::new(&kafka_brokers(), /* name hint */ "a02");
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());

    let load = Workload::endless().start(&database).await;
    let mut reader = Reader::new(&topics);
    let mut relay = Relay::streaming(&settings).await;
    // Let the relay deliver some events before it dies. The exact number does not matter.
    reader.read_count(100);
    relay.kill();

    // After 40 MB of WAL, the checkpoint invalidates the slot, which may retain only 1 MB.
    let fill = "SELECT pg_logical_emit_message(false, 'x', repeat('x', 1000000))
                FROM generate_series(1, 40)";
    sql.value(fill).await;
    sql.run("CHECKPOINT").await;

    // The fix has exactly one command.
    let refusal = Refusal::from_run(&settings, /* arguments */ &[]).await;
    let exit_code = 1;
    let refusal = refusal.assert_error(
        exit_code,
        &[database.name(), "is lost", "wal_status lost", "confirmed up to"],
    );
    let [recover] = &code_spans(&refusal.fix)[..] else { panic!("{refusal:?}") };
    Relay::run_command_line(&settings, recover);
    // After `recover`, a relay reads the missed rows from the table, and then streams the new slot.
    // Start and kill relays in each of those phases.
    let kills = small_unless_soak(5, 12);
    kill_during_switch_to_slot(&settings, &mut reader, kills).await;

    let _relay = Relay::streaming(&settings).await;
    let history = load.stop().await;
    let report = judge_topics(&history, read_all_committed(&history, &mut reader), &topics);
    // Duplicates may differ from their originals, because a backfilled record does not have the
    // time of its commit.
    Report { changed_duplicates: Vec::new(), ..report }.assert_clean();
}
