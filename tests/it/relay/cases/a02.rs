//! A02, a slot that has lost its WAL: one command brings the relay back, with everything that the slot still had.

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

/// Its rows do not name their transactions, and some are written by subtransactions.
async fn a02_a_lost_slot_of_a_bare_table_is_recovered(server: Server) {
    recovers(server, "seq bigserial").await;
}

/// The application writes all the while, and the relay is killed again and again on its way.
async fn recovers(server: Server, columns: &str) {
    let limits = [("max_slot_wal_keep_size", "1MB"), ("max_wal_size", "32MB")];
    let postgres = PrivatePostgres::start(server, &limits).await;
    let database = Database::create_on(&postgres.cluster(), "a02").await;
    database.create_outbox().await;
    let sql = database.sql();
    sql.run(&format!("ALTER TABLE outbox ADD COLUMN {columns}")).await;
    let topics = Topics::new(&kafka_brokers(), "a02");
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    let load = Workload::endless().start(&database).await;
    let mut reader = Reader::new(&topics);
    let mut relay = Relay::streaming(&settings).await;
    reader.read_count(100);
    relay.kill();
    let fill = "SELECT pg_logical_emit_message(false, 'x', repeat('x', 1000000))
                FROM generate_series(1, 40)";
    sql.value(fill).await;
    sql.run("CHECKPOINT").await;

    let refusal = Refusal::of(&settings, &[]).await;
    let refusal =
        refusal.says(1, &[database.name(), "is lost", "wal_status lost", "confirmed up to"]);
    let [recover] = &typed(&refusal.fix)[..] else { panic!("{refusal:?}") };
    Relay::follow(&settings, recover);
    kill_on_the_way(&settings, &mut reader, sized(5, 12)).await;
    let _relay = Relay::streaming(&settings).await;
    let history = load.stop().await;
    let report = judge_topics(&history, read_all(&history, &mut reader), &topics);
    // The time of a row that was read from the table is not that of its commit.
    Report { changed_duplicates: Vec::new(), ..report }.assert_clean();
}
