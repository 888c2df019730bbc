//! Tests that after PostgreSQL has invalidated the slot and removed its WAL, the one command in the relay's fix recovers
//! every undelivered event.

use crate::checker::{Report, Workload, judge_topics, read_all};
use crate::postgres::polling::kill_on_the_way;
use crate::support::{
    Database, PrivatePostgres, Reader, Refusal, Relay, Server, Settings, Topics, kafka_brokers,
    sized, typed,
};

on_postgres!(a02_a_lost_slot_is_recovered, a02_a_lost_slot_of_a_bare_table_is_recovered);

async fn a02_a_lost_slot_is_recovered(server: Server) {
    recovers(server, "seq bigserial, ADD COLUMN xid xid8 NOT NULL DEFAULT pg_current_xact_id()")
        .await;
}

/// Without an `xid` column, the relay must rely on `xmin`, which for some of the workload's rows is a subtransaction.
async fn a02_a_lost_slot_of_a_bare_table_is_recovered(server: Server) {
    recovers(server, "seq bigserial").await;
}

/// Loses the slot and recovers it while the application keeps writing. The relay is killed repeatedly while it creates
/// the new slot. `extra_columns` completes an `ADD COLUMN` clause for the outbox.
async fn recovers(server: Server, extra_columns: &str) {
    let limits = [("max_slot_wal_keep_size", "1MB"), ("max_wal_size", "32MB")];
    let postgres = PrivatePostgres::start(server, &limits).await;
    let database = Database::create_on(&postgres.cluster(), "a02").await;
    database.create_outbox().await;
    let sql = database.sql();
    sql.run(&format!("ALTER TABLE outbox ADD COLUMN {extra_columns}")).await;
    let topics = Topics::new(&kafka_brokers(), "a02");
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());

    let load = Workload::endless().start(&database).await;
    let mut reader = Reader::new(&topics);
    let mut relay = Relay::streaming(&settings).await;
    reader.read_count(100);
    relay.kill();

    // After 40 MB of WAL, the checkpoint invalidates the slot, which may retain only 1 MB.
    let fill = "SELECT pg_logical_emit_message(false, 'x', repeat('x', 1000000))
                FROM generate_series(1, 40)";
    sql.value(fill).await;
    sql.run("CHECKPOINT").await;

    let refusal = Refusal::of(&settings, &[]).await;
    let refusal =
        refusal.says(1, &[database.name(), "is lost", "wal_status lost", "confirmed up to"]);
    let [recover] = &typed(&refusal.fix)[..] else { panic!("{refusal:?}") };
    Relay::follow(&settings, recover);
    let kills = sized(5, 12);
    kill_on_the_way(&settings, &mut reader, kills).await;

    let _relay = Relay::streaming(&settings).await;
    let history = load.stop().await;
    let report = judge_topics(&history, read_all(&history, &mut reader), &topics);
    // Duplicates may differ from their originals, because a backfilled record does not have the time of its commit.
    Report { changed_duplicates: Vec::new(), ..report }.assert_clean();
}
