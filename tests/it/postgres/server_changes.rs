//! Tests that the relay skips no event when its slot is recreated, or its server is restored,
//! upgraded or failed over. The progress in `pgoutbox.relay` makes that possible, so these tests
//! also cover when and whether it can be written.
//!
//! The submodules test planned moves to another server (`moving`), outbox tables that are renamed,
//! recreated, detached or unpublished (`tables`), and rows that PostgreSQL cannot send to the relay
//! (`unsendable`).
//!
//! The *WAL guard* is the relay's task that checks the catalog and stores progress, on its own SQL
//! connection. The `application_name` of the relay's connections starts with `pgoutbox:`, and that
//! of the guard ends in ` guard`.

mod moving;
mod tables;
mod unsendable;

use crate::support::{
    Database, PrivatePostgres, Proxy, Reader, Refusal, Relay, Server, Settings, Sql, Topics,
    code_spans, deduplicated_texts, kafka_brokers, wait_until,
};

in_fast_suite!(a_slot_recreated_between_runs_is_backfilled);
on_postgres!(
    a_slot_recreated_under_a_running_relay_is_backfilled,
    a_server_restored_from_a_snapshot_is_read_from_its_restored_position,
    a_restore_that_leaves_the_stored_state_unchanged_skips_no_event,
    a_new_process_repeats_no_stored_progress_after_a_server_crash,
    a_slot_is_confirmed_though_the_state_cannot_be_written,
    a_server_without_free_connections_does_not_stall_the_stream,
    the_status_says_that_sending_waits_for_the_database,
    the_relay_stops_writing_to_an_idle_server,
    init_upgrades_the_state_table_of_an_earlier_release
);

/// A failover tool, Terraform or an operator may recreate the slot while the relay is stopped.
async fn a_slot_recreated_between_runs_is_backfilled(server: Server) {
    let fixture = Fixture::new(Database::create(server, "anew").await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=3).await;
    fixture.assert_delivered_up_to(3);
    assert!(relay.terminate().await.success());

    // The new slot misses only event 4, which is the smallest possible gap.
    fixture.insert(4..=4).await;
    fixture.recreate_slot().await;
    fixture.insert(5..=5).await;

    let check = Relay::command(&fixture.settings, "check", &[]);
    assert!(String::from_utf8_lossy(&check.stdout).contains("slot was recreated"), "{check:?}");
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.assert_delivered_up_to(5);
}

/// The relay is disconnected only briefly, so the new slot's position is close to the old one's.
async fn a_slot_recreated_under_a_running_relay_is_backfilled(server: Server) {
    let fixture = Fixture::new(Database::create(server, "moment").await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=3).await;
    fixture.assert_delivered_up_to(3);

    relay.signal("STOP");
    fixture.terminate_connections_named("pgoutbox:%").await;
    wait_until("the slot to be free", async || {
        fixture.database.walsender().await.is_none().then_some(())
    })
    .await;
    fixture.insert(4..=8).await;
    fixture.recreate_slot().await;
    fixture.insert(9..=9).await;
    relay.signal("CONT");

    relay.wait_for_log(&["ERROR", "slot was recreated"]).await;
    // The gap is stored, so it survives a crash.
    relay.kill();
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.assert_delivered_up_to(9);
}

/// By the time the relay reconnects, the restored server has written new WAL beyond the relay's
/// last position.
async fn a_server_restored_from_a_snapshot_is_read_from_its_restored_position(server: Server) {
    let mut postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let proxy = Proxy::start(postgres.cluster().port()).await;
    let mut fixture = Fixture::new(Database::create_on(&postgres.cluster(), "back").await).await;
    let url = fixture.database.relay_url_at(proxy.port());
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=3).await;
    fixture.assert_delivered_up_to(3);

    // Copy the stopped server's data directory. `cut` closes the relay's connections, and keeps it
    // out until `resume`.
    proxy.cut();
    assert!(postgres.stop("fast").has_stopped);
    postgres.take_snapshot();
    postgres.start_again().await;
    proxy.resume();
    fixture.database.reconnect().await;

    // Events 101 to 103 are delivered, but the restore will erase them from the database.
    fixture.insert(101..=103).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_until("the events before a restore", |all| deduplicated_texts(all).len() == 6);
    fixture.wait_until_all_processed().await;

    // Restore the snapshot, and write new events and filler WAL while the relay is cut off.
    proxy.cut();
    postgres.kill();
    postgres.restore_snapshot();
    postgres.start_again().await;
    fixture.database.reconnect().await;
    fixture.insert(4..=8).await;
    let sql = fixture.database.sql();
    sql.run("CREATE TABLE filler AS SELECT repeat('x', 1000) FROM generate_series(1, 5000)").await;
    proxy.resume();

    fixture.insert(9..=9).await;
    // The twelve events are 1 to 9 and 101 to 103.
    reader.read_until("all twelve events", |all| deduplicated_texts(all).len() == 12);
    let expected = (1..=3).chain(101..=103).chain(4..=9).map(payload).collect::<Vec<_>>();
    assert_eq!(deduplicated_texts(reader.records()), expected);
}

/// The relay has delivered an event since the snapshot, but has stored no progress. Nothing then
/// distinguishes the restore from a crash.
async fn a_restore_that_leaves_the_stored_state_unchanged_skips_no_event(server: Server) {
    let mut postgres = PrivatePostgres::start(server, &[("autovacuum", "off")]).await;
    let proxy = Proxy::start(postgres.cluster().port()).await;
    let mut fixture = Fixture::new(Database::create_on(&postgres.cluster(), "same").await).await;
    let url = fixture.database.relay_url_at(proxy.port());
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=1).await;
    fixture.wait_until_all_processed().await;

    // The lock keeps the relay from writing its state. The server is then idle, so its files can be
    // copied while it runs.
    let locker = fixture.database.connect().await;
    locker.run("BEGIN; SELECT FROM pgoutbox.relay FOR UPDATE").await;
    fixture.database.sql().run("CHECKPOINT").await;
    postgres.take_snapshot();

    let filler = |rows: u32| format!("CREATE TABLE filler AS SELECT generate_series(1, {rows})");
    fixture.database.sql().run(&filler(20_000)).await;
    fixture.insert(2..=2).await;
    fixture.assert_delivered_up_to(2);

    // The restored server writes events 3 to 5 before the position of event 2, and then passes it.
    proxy.cut();
    postgres.kill();
    postgres.restore_snapshot();
    postgres.start_again().await;
    fixture.database.reconnect().await;
    fixture.insert(3..=5).await;
    fixture.database.sql().run(&filler(60_000)).await;
    fixture.insert(6..=6).await;
    proxy.resume();

    let mut reader = Reader::new(&fixture.topics);
    let last = payload(6);
    reader.read_until("the last event", |all| deduplicated_texts(all).contains(&last.as_str()));
    assert_eq!(deduplicated_texts(reader.records()), (1..=6).map(payload).collect::<Vec<_>>());
}

/// The crash moves the slot back to where PostgreSQL last saved it.
async fn a_new_process_repeats_no_stored_progress_after_a_server_crash(server: Server) {
    let mut postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let mut fixture = Fixture::new(Database::create_on(&postgres.cluster(), "crash").await).await;
    let save_slot = "SELECT pg_copy_logical_replication_slot(current_database(), 'saved')";
    fixture.database.sql().value(save_slot).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=3).await;
    fixture.wait_until_all_processed().await;
    relay.kill();

    // The new process must still deliver event 4, which no relay has read.
    fixture.insert(4..=4).await;
    assert!(postgres.stop("immediate").has_stopped);
    postgres.start_again().await;
    fixture.database.reconnect().await;
    // PostgreSQL may happen to have saved the slot after event 3, so move it back for certain.
    let sql = fixture.database.sql();
    sql.value("SELECT pg_drop_replication_slot(current_database())").await;
    sql.value("SELECT pg_copy_logical_replication_slot('saved', current_database())").await;

    // Only the stored position may keep the relay from repeating events 1 to 3.
    let _relay = Relay::streaming(&fixture.settings.clone().without_duplicate_prevention()).await;
    fixture.insert(5..=5).await;
    fixture.assert_delivered_up_to(5);
    assert_eq!(Reader::new(&fixture.topics).read_to_end().len(), 5);
}

/// PostgreSQL has failover slots from 17 on.
#[tokio::test(flavor = "multi_thread")]
async fn the_relay_resumes_on_a_promoted_standby_that_has_the_slot() {
    let mut primary = PrivatePostgres::start(Server::Newest, &[]).await;
    let standby = primary.start_failover_standby().await;
    let mut fixture = Fixture::new(Database::create_on(&primary.cluster(), "synced").await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=5).await;
    fixture.assert_delivered_up_to(5);

    let standby_sql = standby.cluster().connect("postgres").await;
    let ready = format!(
        "SELECT synced AND NOT temporary AND invalidation_reason IS NULL
         FROM pg_replication_slots WHERE slot_name = '{}'",
        fixture.database.name()
    );
    wait_until("the standby to have the slot", async || {
        (standby_sql.value(&ready).await.as_deref() == Some("t")).then_some(())
    })
    .await;

    assert!(relay.terminate().await.success());
    fixture.insert(6..=8).await;
    let end = fixture.database.wal_end().await;
    wait_until("the standby to catch up", async || {
        (standby_sql.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;
    primary.kill();
    standby.promote().await;

    let url = fixture.database.relay_url_at(standby.cluster().port());
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    let check = Relay::command(&fixture.settings, "check", &[]);
    assert_eq!(check.status.code(), Some(0), "{}", String::from_utf8_lossy(&check.stdout));
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.assert_delivered_up_to(8);
}

/// The relay and the primary crash together, and a failover tool immediately creates a new slot on
/// the promoted standby.
#[tokio::test(flavor = "multi_thread")]
async fn rows_missed_by_a_slot_created_at_failover_are_backfilled() {
    let mut primary = PrivatePostgres::start(Server::Newest, &[]).await;
    let standby = primary.start_standby(&[]).await;
    let mut fixture = Fixture::new(Database::create_on(&primary.cluster(), "failover").await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=3).await;
    fixture.assert_delivered_up_to(3);
    fixture.wait_until_all_processed().await;
    relay.kill();
    fixture.insert(4..=6).await;
    let end = fixture.database.wal_end().await;
    let standby_sql = standby.cluster().connect("postgres").await;
    wait_until("the standby to catch up", async || {
        (standby_sql.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;
    primary.kill();
    standby.promote().await;

    let standby_sql = standby.cluster().connect(fixture.database.name()).await;
    standby_sql
        .value("SELECT pg_create_logical_replication_slot(current_database(), 'pgoutput')")
        .await;
    let url = fixture.database.relay_url_at(standby.cluster().port());
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    let mut relay = Relay::streaming(&fixture.settings).await;
    relay.wait_for_log(&["ERROR", "slot was recreated"]).await;
    fixture.assert_delivered_up_to(6);
}

/// From PostgreSQL 17 on, `pg_upgrade` preserves slots, but the server gets a new system
/// identifier.
#[tokio::test(flavor = "multi_thread")]
async fn the_relay_resumes_after_pg_upgrade() {
    let old = PrivatePostgres::start(Server::Newest, &[]).await;
    let mut fixture = Fixture::new(Database::create_on(&old.cluster(), "upgrade").await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=3).await;
    fixture.assert_delivered_up_to(3);
    assert!(relay.terminate().await.success());
    fixture.database.disconnect().await;
    let new = old.upgrade(Server::Newest).await;

    let url = fixture.database.relay_url_at(new.cluster().port());
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    let sql = new.cluster().connect(fixture.database.name()).await;
    insert_on(&sql, 4..=6).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    relay.wait_for_log(&["the server was upgraded"]).await;
    fixture.assert_delivered_up_to(6);
    // The relay must not ask for `pgoutbox recover`.
    assert!(!relay.log().contains("recover"));
    assert!(relay.terminate().await.success());
    // The relay has stored the new identifier, so the next start reports no upgrade.
    let relay = Relay::streaming(&fixture.settings).await;
    assert!(!relay.log().contains("upgraded"));
}

/// The relay must keep confirming despite a read-only state table or a lack of connections, or the
/// retained WAL would fill the disk. When it reconnects, it must not mistake its advanced slot for
/// a recreated one.
async fn a_slot_is_confirmed_though_the_state_cannot_be_written(server: Server) {
    // Autovacuum is off because an ANALYZE makes pgoutput describe the table again. The relay would
    // then hold back the next row until the guard has checked the catalog, which the guard
    // cannot do without a connection.
    let postgres = PrivatePostgres::start(server, &[("autovacuum", "off")]).await;
    let fixture = Fixture::new(Database::create_on(&postgres.cluster(), "limit").await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let sql = fixture.database.sql();
    let name = fixture.database.name();
    let faults = [
        ("REVOKE UPDATE ON pgoutbox.relay FROM {}", "GRANT UPDATE ON pgoutbox.relay TO {}"),
        ("ALTER ROLE {} CONNECTION LIMIT 0", "ALTER ROLE {} CONNECTION LIMIT -1"),
    ];
    // Event `n` is written before each fault, and event `n + 1` during it.
    for (n, (inject_fault, undo_fault)) in [1, 3].into_iter().zip(faults) {
        fixture.insert(n..=n).await;
        fixture.wait_until_all_processed().await;
        sql.run(&inject_fault.replace("{}", name)).await;
        fixture.terminate_connections_named("pgoutbox:% guard").await;
        // This is one byte past the current end of the WAL, so confirming the next event's commit
        // is enough to reach it.
        let position = fixture.database.wal_end().await.plus(1);
        fixture.insert(n + 1..=n + 1).await;
        fixture.assert_delivered_up_to(n + 1);
        // Do not wait for the end of the WAL. While the guard cannot connect, the relay may confirm
        // only up to the event's commit.
        fixture.database.wait_confirmed(position).await;
        relay.wait_for_log(&["cannot write `pgoutbox.relay`"]).await;

        // Make the relay reconnect, and find its slot ahead of the stored progress.
        fixture.terminate_connections_named("pgoutbox:%").await;
        sql.run(&undo_fault.replace("{}", name)).await;
    }
    fixture.wait_until_all_processed().await;
    assert!(!relay.log().contains("slot was recreated"));
}

/// The first row of a table waits for a catalog check, which needs the guard's connection.
async fn a_server_without_free_connections_does_not_stall_the_stream(server: Server) {
    let fixture = Fixture::new(Database::create(server, "full").await).await;
    // Lower `wal_sender_timeout`, which makes the guard try to replace its connection after 12 s.
    // Less would make the test unreliable: the relay ends its session after a stall of half the
    // timeout, and the connection limit would prevent a new session.
    let settings = fixture.settings.clone().with("source.postgres.wal_sender_timeout", "12s");
    let _relay = Relay::streaming(&settings).await;
    fixture
        .database
        .sql()
        .run(&format!("ALTER ROLE {} CONNECTION LIMIT 0", fixture.database.name()))
        .await;
    // A connection that is 14 s old shows that the guard has kept it when the renewal after 12 s
    // failed.
    let has_outlived_renewal =
        "SELECT backend_start < now() - interval '14 s' FROM pg_stat_activity
                      WHERE datname = current_database() AND application_name LIKE '% guard'";
    fixture.wait_until_query_is_true(has_outlived_renewal).await;
    fixture.insert(1..=1).await;
    fixture.assert_delivered_up_to(1);
}

/// With a full window and no SQL connection, nothing shows that the relay still has its slot.
async fn the_status_says_that_sending_waits_for_the_database(server: Server) {
    let fixture = Fixture::new(Database::create(server, "silent").await).await;
    let settings = fixture.settings.clone().with("source.postgres.wal_sender_timeout", "12s");
    let settings = settings.with("source.postgres.window.events", 10).with("max_rate", 1);
    let mut relay = Relay::streaming(&settings).await;
    // The relay would read a small backlog to its end, and then hear the server's keepalives.
    let insert_backlog = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                          SELECT 'order', 'a', 'happened', '{}' FROM generate_series(1, 20000)";
    fixture.database.sql().run(insert_backlog).await;
    relay.wait_status("a full window", |status| status["window_at_limit"] == true).await;

    let refuse_logins = format!("ALTER ROLE {} CONNECTION LIMIT 0", fixture.database.name());
    fixture.database.sql().run(&refuse_logins).await;
    fixture.terminate_connections_named("pgoutbox:% guard").await;
    let names_the_database = |status: &serde_json::Value| {
        let reason = status["blocked_by"]["reason"].as_str().unwrap_or_default();
        reason.contains("until the database answers")
    };
    relay.wait_status("sending to wait", names_the_database).await;
}

async fn the_relay_stops_writing_to_an_idle_server(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("autovacuum", "off")]).await;
    let fixture = Fixture::new(Database::create_on(&postgres.cluster(), "rest").await).await;
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=3).await;
    fixture.assert_delivered_up_to(3);
    // The relay stores its progress once or twice, and then leaves its row unchanged.
    fixture.wait_until_query_is_true("SELECT updated_at < now() - interval '3 s' FROM pgoutbox.relay WHERE slot = current_database()").await;
}

/// `run` refuses to start and names the missing columns, and `init` adds them.
async fn init_upgrades_the_state_table_of_an_earlier_release(server: Server) {
    let fixture = Fixture::new(Database::create(server, "older").await).await;
    let sql = fixture.database.sql();
    // Imitate the table of an earlier release, which lacked these two columns. Their content does
    // not matter here.
    sql.run("ALTER TABLE pgoutbox.relay DROP COLUMN slot_limit, DROP COLUMN published_of").await;
    let refusal = Refusal::from_run(&fixture.settings, /* arguments */ &[]).await;
    let exit_code = 1;
    let refusal = refusal
        .assert_error(exit_code, &["`pgoutbox.relay`", "lacks `published_of`, `slot_limit`"]);
    assert!(refusal.fix.contains("`pgoutbox init -c "), "{refusal:?}");
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    let _relay = Relay::streaming(&fixture.settings).await;
}

/// Inserts the numbered events through `sql`, for tests that have left the fixture's original
/// server.
async fn insert_on(sql: &Sql, numbers: std::ops::RangeInclusive<u32>) {
    for n in numbers {
        let row = format!("('order', 'a', 'happened', '{}')", payload(n));
        let columns = "aggregate_type, aggregate_id, type, payload";
        sql.run(&format!("INSERT INTO outbox ({columns}) VALUES {row}")).await;
    }
}

fn payload(n: u32) -> String {
    format!("{{\"n\": {n}}}")
}

/// An outbox, a topic with one partition, and the settings of a relay for which `init` has run.
struct Fixture {
    settings: Settings,
    topics: Topics,
    database: Database,
}

impl Fixture {
    async fn new(database: Database) -> Self {
        database.create_outbox().await;
        // `seq` is the order column, by which a backfill sorts the rows.
        database.sql().run("ALTER TABLE outbox ADD COLUMN seq bigserial").await;
        Self::with_table(database).await
    }

    /// Creates the fixture for a database that already has an outbox table.
    async fn with_table(database: Database) -> Self {
        let topics = Topics::new(&kafka_brokers(), "history");
        topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
        let settings = Settings::new(&database, &topics).with("monitor.interval", "100ms");
        Relay::init(&settings, &database.admin_url());
        Self { settings, topics, database }
    }

    /// Commits one event of the order `a` for each of `numbers`.
    async fn insert(&self, numbers: std::ops::RangeInclusive<u32>) {
        for n in numbers {
            self.database.insert("order", "a", n).await;
        }
    }

    /// Waits for the events from 1 to `last`, and asserts that exactly they arrived, in order.
    /// Duplicates are allowed.
    fn assert_delivered_up_to(&self, last: u32) {
        let expected: Vec<_> = (1..=last).map(payload).collect();
        let mut reader = Reader::new(&self.topics);
        reader.read_until("all events", |all| deduplicated_texts(all).len() >= expected.len());
        assert_eq!(deduplicated_texts(reader.read_to_end()), expected);
    }

    async fn recreate_slot(&self) {
        let sql = self.database.sql();
        sql.value("SELECT pg_drop_replication_slot(current_database())").await;
        let create = "SELECT pg_create_logical_replication_slot(current_database(), 'pgoutput')";
        sql.value(create).await;
    }

    async fn terminate_connections_named(&self, like_pattern: &str) {
        let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()";
        self.database
            .sql()
            .run(&format!("{terminate} AND application_name LIKE '{like_pattern}'"))
            .await;
    }

    /// Runs each `pgoutbox` command or SQL statement that `fix` contains between backticks.
    async fn apply_fix(&self, fix: &str) {
        for step in code_spans(fix) {
            if step.starts_with("pgoutbox ") {
                Relay::run_command_line(&self.settings, &step);
            } else {
                self.database.sql().run(&step).await;
            }
        }
    }

    /// Waits until every row is visible in the snapshot that records the relay's progress.
    async fn wait_until_all_processed(&self) {
        let all = "SELECT bool_and(pg_visible_in_snapshot(outbox.xmin::text::xid8, (polled::jsonb #>> '{progress,snapshot}')::pg_snapshot))
                   FROM outbox, pgoutbox.relay WHERE slot ~ '^[^/]+/state$'";
        self.wait_until_query_is_true(all).await;
    }

    async fn wait_until_query_is_true(&self, query: &str) {
        wait_until(query, async || {
            (self.database.sql().value(query).await.as_deref() == Some("t")).then_some(())
        })
        .await;
    }
}
