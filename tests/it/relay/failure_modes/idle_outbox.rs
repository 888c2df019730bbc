//! Tests that the slot of an idle outbox does not retain the WAL that other tables and databases
//! write.

use crate::support::{
    Database, PrivateKafka, Reader, Relay, Server, Settings, Sql, Topics, kafka_brokers, wait_until,
};

in_fast_suite!(the_slot_advances_while_another_table_is_busy);
on_postgres!(
    the_slot_advances_while_another_database_is_busy,
    the_slot_advances_without_a_wal_sender_timeout,
    keepalives_never_advance_the_slot_past_an_unacknowledged_event
);

async fn the_slot_advances_while_another_table_is_busy(server: Server) {
    let idle = IdleRelay::start(server, "a01a").await;
    idle.assert_releases_wal_written_by(idle.database.sql()).await;
}

/// The walsender does not even decode the changes of another database.
async fn the_slot_advances_while_another_database_is_busy(server: Server) {
    let idle = IdleRelay::start(server, "a01b").await;
    let busy = Database::create(server, "a01_busy").await;
    idle.assert_releases_wal_written_by(busy.sql()).await;
}

/// With `wal_sender_timeout = 0`, the server never asks for a reply, so the relay must report its
/// position unprompted. The relay's role is named after the database.
async fn the_slot_advances_without_a_wal_sender_timeout(server: Server) {
    let database = Database::create(server, "a01c").await;
    let setting = format!("ALTER ROLE {} SET wal_sender_timeout = 0", database.name());
    database.sql().run(&setting).await;
    let idle = IdleRelay::start_in(database).await;
    idle.assert_releases_wal_written_by(idle.database.sql()).await;
}

/// Keepalives report ever later positions, but the relay must not confirm them while an earlier
/// event is in flight.
async fn keepalives_never_advance_the_slot_past_an_unacknowledged_event(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let database = Database::create(server, "a01d").await;
    let topics = Topics::new(&kafka.brokers(), "a01d");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let settings =
        init_outbox(&database, &topics).await.with("source.postgres.wal_sender_timeout", "2s");
    database.create_witness_slot().await;
    let _relay = Relay::streaming(&settings).await;

    // Suspend the only broker, so that the event is not acknowledged.
    kafka.signal(/* broker */ 0, "STOP");
    database.insert("order", "a", /* event number */ 1).await;
    let commit_end = database.commit_end_lsns().await[0];
    write_unrelated_wal(database.sql()).await;
    let written = database.wal_end().await;

    let assert_event_unconfirmed = async || {
        let confirmed = database.confirmed().await.unwrap();
        assert!(
            confirmed < commit_end,
            "{confirmed} was confirmed, the event ends at {commit_end}"
        );
    };
    wait_until(&format!("the keepalives to reach {written}"), async || {
        assert_event_unconfirmed().await;
        (database.walsender().await?.sent >= written).then_some(())
    })
    .await;
    // The event must stay unconfirmed through the relay's next five status updates.
    database
        .check_during_status_updates(/* count */ 5, async |_| assert_event_unconfirmed().await)
        .await;

    kafka.signal(/* broker */ 0, "CONT");
    database.wait_confirmed(written).await;
    assert_eq!(Reader::new(&topics).read_to_end().len(), 1);
}

/// A running relay whose outbox gets no events.
struct IdleRelay {
    _relay: Relay,
    topics: Topics,
    database: Database,
}

impl IdleRelay {
    async fn start(server: Server, name_hint: &str) -> Self {
        Self::start_in(Database::create(server, name_hint).await).await
    }

    async fn start_in(database: Database) -> Self {
        let topics = Topics::new(&kafka_brokers(), "a01");
        let settings = init_outbox(&database, &topics).await;
        Self { _relay: Relay::streaming(&settings).await, topics, database }
    }

    /// Writes unrelated WAL through the connection `busy`, waits until the slot has released it,
    /// and asserts that the relay has sent nothing.
    async fn assert_releases_wal_written_by(&self, busy: &Sql) {
        write_unrelated_wal(busy).await;
        let written = self.database.wal_end().await;
        self.database.wait_confirmed(written).await;

        // The slot must have moved past that WAL, and retain less than 64 MiB. Checkpoints let
        // `restart_lsn` advance.
        let is_released = format!(
            "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn) < 64 * 1024 * 1024
             FROM pg_replication_slots WHERE slot_name = '{}' AND restart_lsn > '{written}'",
            self.database.name()
        );
        wait_until("the slot to let go of the WAL", async || {
            self.database.sql().run("CHECKPOINT").await;
            let is_released = self.database.sql().value(&is_released).await;
            (is_released.as_deref() == Some("t")).then_some(())
        })
        .await;
        assert!(Reader::new(&self.topics).read_to_end().is_empty());
    }
}

async fn init_outbox(database: &Database, topics: &Topics) -> Settings {
    database.create_outbox().await;
    let settings = Settings::new(database, topics);
    Relay::init(&settings, &database.admin_url());
    settings
}

/// Writes about 100 MB of WAL for a table that is not published.
async fn write_unrelated_wal(sql: &Sql) {
    sql.run("CREATE TABLE IF NOT EXISTS busy (x text)").await;
    // Each insert writes 10 MB of data, plus the overhead of its WAL records.
    for _ in 0..8 {
        sql.run("INSERT INTO busy SELECT repeat('x', 500) FROM generate_series(1, 20000)").await;
    }
}
