//! Tests the alerts about the replication slot, the WAL that it retains, the publication and the PostgreSQL server.

use std::process::Stdio;

use serde_json::{Value, json};

use super::{Watched, annotation};
use crate::support::{
    Database, PrivatePostgres, Process, Proxy, Relay, Server, Settings, Sql, postgres_client,
    wait_until,
};

on_postgres!(
    a06_a_slot_that_another_client_reads_has_no_relay,
    a_slot_without_a_reader_raises_an_alert,
    a_publication_without_the_table_raises_an_alert,
    a_server_that_cannot_be_reached_raises_an_alert,
    a02_an_alert_names_what_holds_wal_that_may_be_lost,
    a02_wal_that_the_next_checkpoint_may_remove_raises_an_alert,
    unlimited_wal_and_a_disk_that_it_fills_raise_alerts,
    a_synchronous_walsender_raises_an_alert,
);

async fn a06_a_slot_that_another_client_reads_has_no_relay(server: Server) {
    let watcher = Watched::new().await;
    let database = database(server).await;
    let settings = settings(&watcher, &database, &[("relay_active", json!({}))]).await;
    let mut receiver = postgres_client("pg_recvlogical");
    receiver
        .args(["-d", &database.admin_url(), "-S", database.name(), "--start", "-f", "-"])
        .args(["-o", "proto_version=1", "-o", &format!("publication_names={}", database.name())])
        .stdout(Stdio::null());
    let mut receiver = Process::new(receiver.spawn().unwrap());
    let holder = wait_until("pg_recvlogical", async || Some(database.walsender().await?.pid)).await;

    let _relay = Relay::start(&settings);
    let pid = format!("pid {holder}");
    let alert = watcher.fires("PgoutboxNoRelayActive", &[database.name(), &pid]).await;
    assert_eq!(alert["labels"]["severity"], "critical");
    receiver.kill();
    watcher.is_over("PgoutboxNoRelayActive").await;
}

async fn a_slot_without_a_reader_raises_an_alert(server: Server) {
    let watcher = Watched::new().await;
    let database = database(server).await;
    let settings = settings(&watcher, &database, &[("slot_active", json!({}))]).await;
    let _relay = Relay::streaming(&settings).await;
    let role = database.name();
    database.sql().run(&format!("ALTER ROLE {role} NOREPLICATION")).await;
    let pid = database.walsender().await.unwrap().pid;
    database.sql().value(&format!("SELECT pg_terminate_backend({pid})")).await;

    // The alert must suggest restoring the relay's privilege, and not dropping the slot.
    let alert = watcher.fires("PgoutboxSlotInactive", &[database.name(), "REPLICATION"]).await;
    assert!(!alert.to_string().contains("pg_drop_replication_slot"), "{alert}");
    database.sql().run(&format!("ALTER ROLE {role} REPLICATION")).await;
    watcher.is_over("PgoutboxSlotInactive").await;
}

async fn a_publication_without_the_table_raises_an_alert(server: Server) {
    let watcher = Watched::new().await;
    let database = database(server).await;
    let settings = settings(&watcher, &database, &[("publication_gap", json!({}))]).await;
    let relay = Relay::streaming(&settings).await;
    let alter = format!("ALTER PUBLICATION {}", database.name());
    database.sql().run(&format!("{alter} DROP TABLE outbox")).await;

    let alert = watcher.fires("PgoutboxPublicationGap", &["public.outbox", database.name()]).await;
    assert!(annotation(&alert, "fix").contains("ADD TABLE"), "{alert}");
    let gap = async || relay.metric("pgoutbox_publication_gap", &[]).await;
    assert_eq!(gap().await, Some(1.0));
    database.sql().run(&format!("{alter} ADD TABLE outbox")).await;
    watcher.is_over("PgoutboxPublicationGap").await;
    assert_eq!(gap().await, Some(0.0));
}

async fn a_server_that_cannot_be_reached_raises_an_alert(server: Server) {
    let watcher = Watched::new().await;
    let database = database(server).await;
    let rules = [("monitor_up", json!({})), ("relay_active", json!({}))];
    let settings = settings(&watcher, &database, &rules).await;
    let proxy = Proxy::start(database.cluster().port()).await;
    let proxied_url = database.relay_url_at(proxy.port());
    let relay = Relay::streaming(&settings.with("source.postgres.url", proxied_url)).await;
    watcher.is_over("PgoutboxMonitorDown").await;

    proxy.cut();
    watcher.fires("PgoutboxMonitorDown", &["cannot be monitored"]).await;
    watcher.fires("PgoutboxNoRelayActive", &["the database is unavailable: "]).await;
    assert_eq!(relay.get("/livez").await.unwrap().0, 200);
    proxy.resume();
    watcher.is_over("PgoutboxMonitorDown").await;
    watcher.is_over("PgoutboxNoRelayActive").await;
}

/// An open transaction makes the slot retain more and more WAL. The alerts must name it before the slot is lost.
async fn a02_an_alert_names_what_holds_wal_that_may_be_lost(server: Server) {
    let limits =
        [("max_wal_size", "32MB"), ("min_wal_size", "32MB"), ("max_slot_wal_keep_size", "2GB")];
    let postgres = PrivatePostgres::start(server, &limits).await;
    let watcher = Watched::new().await;
    let database = Database::create_on(&postgres.cluster(), "a02").await;
    database.create_outbox().await;
    // The thresholds are so generous that about 100 MB of retained WAL, and almost any growth, cross them.
    let rules = [
        ("slot_wal_status", json!({"above": "reserved"})),
        ("slot_safe_wal_bytes", json!({"below": "1950MiB", "name": "RoomForWal"})),
        ("slot_seconds_to_exhaustion", json!({"below": "999h"})),
        ("slot_seconds_to_exhaustion", json!({"below": "998h", "severity": "critical"})),
        ("holding_transaction_seconds", json!({"above": "1s"})),
    ];
    let settings = settings(&watcher, &database, &rules).await;
    let _relay = Relay::streaming(&settings).await;

    let transaction = Open::begin(&database).await;
    // Exceed `max_wal_size` at once. Afterwards the WAL grows only slowly, so that the slot is not invalidated.
    transaction.fill(150).await;
    database.sql().run("CHECKPOINT").await;
    let exhaustion_alerts =
        ["PgoutboxSlotExhaustion", "PgoutboxSlotExhaustionImminent", "RoomForWal"];
    transaction.is_named_by(&watcher, "PgoutboxWalStatusExtended").await;
    for name in exhaustion_alerts {
        transaction.is_named_by(&watcher, name).await;
    }
    let terminate = format!("pg_terminate_backend({})", transaction.pid);
    watcher.fires("PgoutboxTransactionHoldsSlot", &[&transaction.words(), &terminate]).await;

    transaction.commit().await;
    for name in exhaustion_alerts {
        transaction.is_over(&watcher, name).await;
    }
    transaction.is_over(&watcher, "PgoutboxTransactionHoldsSlot").await;
    transaction.is_over(&watcher, "PgoutboxWalStatusExtended").await;
}

/// The slot retains more than `max_slot_wal_keep_size`, but no checkpoint has removed that WAL yet.
async fn a02_wal_that_the_next_checkpoint_may_remove_raises_an_alert(server: Server) {
    let limits = [("max_wal_size", "2GB"), ("max_slot_wal_keep_size", "64MB")];
    let postgres = PrivatePostgres::start(server, &limits).await;
    let watcher = Watched::new().await;
    let database = Database::create_on(&postgres.cluster(), "a02").await;
    database.create_outbox().await;
    let rule = json!({"above": "extended", "severity": "critical"});
    let settings = settings(&watcher, &database, &[("slot_wal_status", rule)]).await;
    let _relay = Relay::streaming(&settings).await;

    let transaction = Open::begin(&database).await;
    transaction.fill(150).await;
    let name = "PgoutboxWalStatusUnreserved";
    let alert = watcher.fires(name, &["unreserved", &transaction.words()]).await;
    assert_eq!(alert["labels"]["severity"], "critical");
    transaction.commit().await;
    transaction.is_over_by_itself(&watcher, name).await;
}

async fn unlimited_wal_and_a_disk_that_it_fills_raise_alerts(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("max_wal_size", "2GB")]).await;
    let watcher = Watched::new().await;
    let database = Database::create_on(&postgres.cluster(), "disk").await;
    database.create_outbox().await;
    let rules = [
        ("slot_unlimited_wal_bytes", json!({"above": "16MiB"})),
        ("slot_seconds_to_full_disk", json!({"below": "999h"})),
        ("slot_seconds_to_full_disk", json!({"below": "998h", "severity": "critical"})),
    ];
    let settings = settings(&watcher, &database, &rules).await;
    let settings = settings.with("monitor.wal_volume_size", "4GiB");
    let _relay = Relay::streaming(&settings).await;

    let transaction = Open::begin(&database).await;
    transaction.fill(30).await;
    let names =
        ["PgoutboxWalUnlimited", "PgoutboxDiskExhaustion", "PgoutboxDiskExhaustionImminent"];
    for name in names {
        transaction.is_named_by(&watcher, name).await;
    }
    transaction.commit().await;
    for name in names {
        transaction.is_over(&watcher, name).await;
    }
}

/// An open transaction, which makes the slot retain all WAL that is written meanwhile.
struct Open<'a> {
    database: &'a Database,
    /// The SQL session in which the transaction is open.
    sql: Sql,
    pid: String,
}

impl<'a> Open<'a> {
    async fn begin(database: &'a Database) -> Self {
        let sql = database.connect().await;
        sql.run("SET application_name = 'shop'; CREATE TABLE filler (t text)").await;
        sql.run("BEGIN; INSERT INTO filler VALUES ('open')").await;
        let pid = sql.value("SELECT pg_backend_pid()").await.unwrap();
        Self { database, sql, pid }
    }

    /// Returns the text with which an alert identifies this transaction.
    fn words(&self) -> String {
        format!("transaction of pid {} (`shop`) in database `{}`", self.pid, self.database.name())
    }

    /// Writes about this many megabytes of WAL, from another SQL session.
    async fn fill(&self, megabytes: usize) {
        let rows = megabytes * 1000;
        let insert =
            format!("INSERT INTO filler SELECT repeat('x', 1000) FROM generate_series(1, {rows})");
        self.database.sql().run(&insert).await;
    }

    /// Waits until the alert `name` fires and names this transaction. It keeps writing a little WAL, as forecasts need growth.
    async fn is_named_by(&self, watcher: &Watched, name: &str) {
        let insert = "INSERT INTO filler SELECT repeat('x', 1000) FROM generate_series(1, 100)";
        let words = self.words();
        wait_until(&format!("{name} with {words}"), async || {
            self.database.sql().run(insert).await;
            let alert = watcher.of_name(name).await?;
            annotation(&alert, "description").contains(&words).then_some(())
        })
        .await;
    }

    async fn commit(&self) {
        self.sql.run("COMMIT").await;
    }

    /// Runs checkpoints until the alert `name` resolves. They let the slot advance and remove its old WAL.
    async fn is_over(&self, watcher: &Watched, name: &str) {
        wait_until(&format!("the end of {name}"), async || {
            self.database.sql().run("CHECKPOINT").await;
            watcher.of_name(name).await.is_none().then_some(())
        })
        .await;
    }

    /// Waits until the alert `name` resolves. It runs no checkpoint, because that would invalidate the slot.
    async fn is_over_by_itself(&self, watcher: &Watched, name: &str) {
        wait_until(&format!("the end of {name}"), async || {
            // While WAL is being written, the server logs its running transactions every 15 s, which lets the slot advance.
            self.database.sql().run("INSERT INTO filler VALUES ('more')").await;
            watcher.of_name(name).await.is_none().then_some(())
        })
        .await;
    }
}

async fn a_synchronous_walsender_raises_an_alert(server: Server) {
    let names = [("synchronous_standby_names", "*")];
    let postgres = PrivatePostgres::start(server, &names).await;
    let mut database = {
        // Turn synchronous replication off during the setup, because every commit would wait for a standby.
        let admin = postgres.cluster().connect("postgres").await;
        admin.set("synchronous_standby_names", "").await;
        Database::create_on(&postgres.cluster(), "sync").await
    };
    database.reconnect().await;
    database.create_outbox().await;
    let watcher = Watched::new().await;
    let settings = settings(&watcher, &database, &[("walsender_synchronous", json!({}))]).await;
    let _relay = Relay::streaming(&settings).await;

    database.sql().set("synchronous_standby_names", "*").await;
    let words = ["matches the relay", "synchronous_standby_names"];
    watcher.fires("PgoutboxSynchronousWalsender", &words).await;
    database.sql().set("synchronous_standby_names", "").await;
    watcher.is_over("PgoutboxSynchronousWalsender").await;
}

/// Since PostgreSQL 17, a failover slot is not decoded past what the synchronized standbys have received. If one of them
/// is missing, events wait although the relay and the broker are healthy.
#[tokio::test(flavor = "multi_thread")]
async fn an_alert_names_a_missing_standby_as_the_cause() {
    let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "standby").await;
    database.create_outbox().await;
    let watcher = Watched::new().await;
    let rule = json!({"above": "2s", "clear": "1s"});
    let settings = settings(&watcher, &database, &[("slot_lag_seconds", rule)]).await;
    let mut relay = Relay::streaming(&settings).await;

    // No slot named `gone` exists.
    database.sql().set("synchronized_standby_slots", "gone").await;
    let pid = database.walsender().await.unwrap().pid;
    let wait_event_query = format!("SELECT wait_event FROM pg_stat_activity WHERE pid = {pid}");
    wait_until("a walsender that waits", async || {
        // The walsender waits for the standby only if it has new WAL to decode.
        database.sql().value("SELECT pg_logical_emit_message(true, 'it', '')").await;
        let event = database.sql().value(&wait_event_query).await?;
        (event == "WaitForStandbyConfirmation").then_some(())
    })
    .await;

    database.insert("order", "1", 1).await;
    let words = [&*format!("walsender {pid}"), "standby", "synchronized_standby_slots = ''"];
    watcher.fires("PgoutboxSlotLagSeconds", &words).await;
    assert!(relay.printed().is_empty(), "{:?}", relay.printed());

    database.sql().set("synchronized_standby_slots", "").await;
    relay.wait_printed(1).await;
    watcher.is_over("PgoutboxSlotLagSeconds").await;
}

async fn database(server: Server) -> Database {
    let database = Database::create(server, "alerts").await;
    database.create_outbox().await;
    database
}

/// Runs `init`, and returns the settings of a relay that sends the alerts of `rules` to `watcher`. It delivers to standard
/// output, because these tests need no broker.
async fn settings(watcher: &Watched, database: &Database, rules: &[(&str, Value)]) -> Settings {
    let settings = watcher.settings(Settings::stdout(database), rules);
    Relay::init(&settings, &database.admin_url());
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    settings
}
