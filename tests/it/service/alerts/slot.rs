//! Tests the alerts about the replication slot, the WAL that it retains, the publication and the
//! PostgreSQL server.
//!
//! Unless a rule has a `name`, its alert keeps the name of the built-in rule that it overrides,
//! such as `PgoutboxSlotInactive` for `slot_active`. The values of `slot_wal_status` ascend from
//! `reserved` through `extended` and `unreserved` to `lost`.

use std::process::Stdio;

use serde_json::{Value, json};

use super::{AlertWatcher, annotation};
use crate::support::{
    Database, PrivatePostgres, Process, Proxy, Relay, Server, Settings, Sql, postgres_client,
    wait_until,
};

on_postgres!(
    a_slot_held_by_another_client_raises_the_no_relay_alert,
    a_slot_without_a_reader_raises_an_alert,
    a_publication_without_the_table_raises_an_alert,
    a_server_that_cannot_be_reached_raises_an_alert,
    wal_retention_alerts_name_the_open_transaction,
    wal_that_the_next_checkpoint_may_remove_raises_an_alert,
    unlimited_wal_and_a_disk_that_it_fills_raise_alerts,
    a_synchronous_walsender_raises_an_alert,
);

async fn a_slot_held_by_another_client_raises_the_no_relay_alert(server: Server) {
    let watcher = AlertWatcher::new().await;
    let database = create_outbox_database(server).await;
    let settings = init_with_alert_rules(&watcher, &database, &[("relay_active", json!({}))]).await;
    let mut receiver = postgres_client("pg_recvlogical");
    receiver
        .args(["-d", &database.admin_url(), "-S", database.name(), "--start", "-f", "-"])
        .args(["-o", "proto_version=1", "-o", &format!("publication_names={}", database.name())])
        .stdout(Stdio::null());
    let mut receiver = Process::new(receiver.spawn().unwrap());
    let holder = wait_until("pg_recvlogical", async || Some(database.walsender().await?.pid)).await;

    let _relay = Relay::start(&settings);
    let pid = format!("pid {holder}");
    let alert = watcher.wait_for_alert("PgoutboxNoRelayActive", &[database.name(), &pid]).await;
    assert_eq!(alert["labels"]["severity"], "critical");
    receiver.kill();
    watcher.wait_until_resolved("PgoutboxNoRelayActive").await;
}

async fn a_slot_without_a_reader_raises_an_alert(server: Server) {
    let watcher = AlertWatcher::new().await;
    let database = create_outbox_database(server).await;
    let settings = init_with_alert_rules(&watcher, &database, &[("slot_active", json!({}))]).await;
    let _relay = Relay::streaming(&settings).await;
    let role = database.name();
    database.sql().run(&format!("ALTER ROLE {role} NOREPLICATION")).await;
    let pid = database.walsender().await.unwrap().pid;
    database.sql().value(&format!("SELECT pg_terminate_backend({pid})")).await;

    // The alert must suggest restoring the relay's privilege, and not dropping the slot.
    let alert =
        watcher.wait_for_alert("PgoutboxSlotInactive", &[database.name(), "REPLICATION"]).await;
    assert!(!alert.to_string().contains("pg_drop_replication_slot"), "{alert}");
    database.sql().run(&format!("ALTER ROLE {role} REPLICATION")).await;
    watcher.wait_until_resolved("PgoutboxSlotInactive").await;
}

async fn a_publication_without_the_table_raises_an_alert(server: Server) {
    let watcher = AlertWatcher::new().await;
    let database = create_outbox_database(server).await;
    let settings =
        init_with_alert_rules(&watcher, &database, &[("publication_gap", json!({}))]).await;
    let relay = Relay::streaming(&settings).await;
    let alter = format!("ALTER PUBLICATION {}", database.name());
    database.sql().run(&format!("{alter} DROP TABLE outbox")).await;

    let alert =
        watcher.wait_for_alert("PgoutboxPublicationGap", &["public.outbox", database.name()]).await;
    assert!(annotation(&alert, "fix").contains("ADD TABLE"), "{alert}");
    let gap = async || relay.metric("pgoutbox_publication_gap", &[]).await;
    assert_eq!(gap().await, Some(1.0));
    database.sql().run(&format!("{alter} ADD TABLE outbox")).await;
    watcher.wait_until_resolved("PgoutboxPublicationGap").await;
    assert_eq!(gap().await, Some(0.0));
}

async fn a_server_that_cannot_be_reached_raises_an_alert(server: Server) {
    let watcher = AlertWatcher::new().await;
    let database = create_outbox_database(server).await;
    let rules = [("monitor_up", json!({})), ("relay_active", json!({}))];
    let settings = init_with_alert_rules(&watcher, &database, &rules).await;
    let proxy = Proxy::start(database.cluster().port()).await;
    let proxied_url = database.relay_url_at(proxy.port());
    let relay = Relay::streaming(&settings.with("source.postgres.url", proxied_url)).await;
    // The alert must not be firing yet when the connection is cut.
    watcher.wait_until_resolved("PgoutboxMonitorDown").await;

    proxy.cut();
    watcher.wait_for_alert("PgoutboxMonitorDown", &["cannot be monitored"]).await;
    watcher.wait_for_alert("PgoutboxNoRelayActive", &["the database is unavailable: "]).await;
    // The relay itself stays live while its database is unreachable.
    let (liveness_code, _body) = relay.get("/livez").await.unwrap();
    assert_eq!(liveness_code, 200);
    proxy.resume();
    watcher.wait_until_resolved("PgoutboxMonitorDown").await;
    watcher.wait_until_resolved("PgoutboxNoRelayActive").await;
}

/// An open transaction makes the slot retain more and more WAL. The alerts must name it before the
/// slot is lost.
async fn wal_retention_alerts_name_the_open_transaction(server: Server) {
    let limits =
        [("max_wal_size", "32MB"), ("min_wal_size", "32MB"), ("max_slot_wal_keep_size", "2GB")];
    let postgres = PrivatePostgres::start(server, &limits).await;
    let watcher = AlertWatcher::new().await;
    let database = Database::create_on(&postgres.cluster(), "a02").await;
    database.create_outbox().await;
    // The thresholds are easy to cross. Retaining about 100 MB of WAL is enough to leave less than
    // 1950 MiB of the 2 GB limit, and almost any growth forecasts an exhaustion within 998 hours.
    // That forecast has two rules: the warning raises `PgoutboxSlotExhaustion`, and the critical
    // rule raises `PgoutboxSlotExhaustionImminent`.
    let rules = [
        ("slot_wal_status", json!({"above": "reserved"})),
        ("slot_safe_wal_bytes", json!({"below": "1950MiB", "name": "RoomForWal"})),
        ("slot_seconds_to_exhaustion", json!({"below": "999h"})),
        ("slot_seconds_to_exhaustion", json!({"below": "998h", "severity": "critical"})),
        ("holding_transaction_seconds", json!({"above": "1s"})),
    ];
    let settings = init_with_alert_rules(&watcher, &database, &rules).await;
    let _relay = Relay::streaming(&settings).await;

    let transaction = OpenTransaction::begin(&database).await;
    // Exceed `max_wal_size` at once. Afterwards the WAL grows only slowly, so that the slot is not
    // invalidated.
    transaction.write_wal_megabytes(150).await;
    database.sql().run("CHECKPOINT").await;
    let exhaustion_alerts =
        ["PgoutboxSlotExhaustion", "PgoutboxSlotExhaustionImminent", "RoomForWal"];
    transaction.wait_until_named_in_alert(&watcher, "PgoutboxWalStatusExtended").await;
    for name in exhaustion_alerts {
        transaction.wait_until_named_in_alert(&watcher, name).await;
    }
    let terminate = format!("pg_terminate_backend({})", transaction.pid);
    watcher
        .wait_for_alert("PgoutboxTransactionHoldsSlot", &[&transaction.description(), &terminate])
        .await;

    transaction.commit().await;
    for name in exhaustion_alerts {
        transaction.checkpoint_until_resolved(&watcher, name).await;
    }
    transaction.checkpoint_until_resolved(&watcher, "PgoutboxTransactionHoldsSlot").await;
    transaction.checkpoint_until_resolved(&watcher, "PgoutboxWalStatusExtended").await;
}

/// The slot retains more than `max_slot_wal_keep_size`, but no checkpoint has removed that WAL yet.
async fn wal_that_the_next_checkpoint_may_remove_raises_an_alert(server: Server) {
    let limits = [("max_wal_size", "2GB"), ("max_slot_wal_keep_size", "64MB")];
    let postgres = PrivatePostgres::start(server, &limits).await;
    let watcher = AlertWatcher::new().await;
    let database = Database::create_on(&postgres.cluster(), "a02").await;
    database.create_outbox().await;
    let rule = json!({"above": "extended", "severity": "critical"});
    let settings = init_with_alert_rules(&watcher, &database, &[("slot_wal_status", rule)]).await;
    let _relay = Relay::streaming(&settings).await;

    let transaction = OpenTransaction::begin(&database).await;
    transaction.write_wal_megabytes(150).await;
    let name = "PgoutboxWalStatusUnreserved";
    let alert = watcher.wait_for_alert(name, &["unreserved", &transaction.description()]).await;
    assert_eq!(alert["labels"]["severity"], "critical");
    transaction.commit().await;
    transaction.wait_until_resolved_without_checkpoint(&watcher, name).await;
}

/// Without `max_slot_wal_keep_size`, the retained WAL can fill the disk.
async fn unlimited_wal_and_a_disk_that_it_fills_raise_alerts(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("max_wal_size", "2GB")]).await;
    let watcher = AlertWatcher::new().await;
    let database = Database::create_on(&postgres.cluster(), "disk").await;
    database.create_outbox().await;
    // Almost any growth forecasts a full disk within 998 hours, so both the warning and the
    // critical (`Imminent`) alert fire.
    let rules = [
        ("slot_unlimited_wal_bytes", json!({"above": "16MiB"})),
        ("slot_seconds_to_full_disk", json!({"below": "999h"})),
        ("slot_seconds_to_full_disk", json!({"below": "998h", "severity": "critical"})),
    ];
    let settings = init_with_alert_rules(&watcher, &database, &rules).await;
    let settings = settings.with("monitor.wal_volume_size", "4GiB");
    let _relay = Relay::streaming(&settings).await;

    let transaction = OpenTransaction::begin(&database).await;
    transaction.write_wal_megabytes(30).await;
    let names =
        ["PgoutboxWalUnlimited", "PgoutboxDiskExhaustion", "PgoutboxDiskExhaustionImminent"];
    for name in names {
        transaction.wait_until_named_in_alert(&watcher, name).await;
    }
    transaction.commit().await;
    for name in names {
        transaction.checkpoint_until_resolved(&watcher, name).await;
    }
}

/// An open transaction, which makes the slot retain all WAL that is written meanwhile.
struct OpenTransaction<'a> {
    database: &'a Database,
    /// The SQL session in which the transaction is open.
    sql: Sql,
    pid: String,
}

impl<'a> OpenTransaction<'a> {
    async fn begin(database: &'a Database) -> Self {
        let sql = database.connect().await;
        sql.run("SET application_name = 'shop'; CREATE TABLE filler (t text)").await;
        sql.run("BEGIN; INSERT INTO filler VALUES ('open')").await;
        let pid = sql.value("SELECT pg_backend_pid()").await.unwrap();
        Self { database, sql, pid }
    }

    /// Returns the text with which an alert identifies this transaction.
    fn description(&self) -> String {
        format!("transaction of pid {} (`shop`) in database `{}`", self.pid, self.database.name())
    }

    /// Writes about this many megabytes of WAL, from another SQL session.
    async fn write_wal_megabytes(&self, megabytes: usize) {
        let rows = megabytes * 1000;
        let insert =
            format!("INSERT INTO filler SELECT repeat('x', 1000) FROM generate_series(1, {rows})");
        self.database.sql().run(&insert).await;
    }

    /// Waits until the alert `name` fires and names this transaction. It keeps writing a little
    /// WAL, because the alerts that forecast an exhaustion fire only while the retained WAL
    /// grows.
    async fn wait_until_named_in_alert(&self, watcher: &AlertWatcher, name: &str) {
        let insert = "INSERT INTO filler SELECT repeat('x', 1000) FROM generate_series(1, 100)";
        let words = self.description();
        wait_until(&format!("{name} with {words}"), async || {
            self.database.sql().run(insert).await;
            let alert = watcher.firing_alert(name).await?;
            annotation(&alert, "description").contains(&words).then_some(())
        })
        .await;
    }

    async fn commit(&self) {
        self.sql.run("COMMIT").await;
    }

    /// Runs checkpoints until the alert `name` resolves. They let the slot advance and remove its
    /// old WAL.
    async fn checkpoint_until_resolved(&self, watcher: &AlertWatcher, name: &str) {
        wait_until(&format!("the end of {name}"), async || {
            self.database.sql().run("CHECKPOINT").await;
            watcher.firing_alert(name).await.is_none().then_some(())
        })
        .await;
    }

    /// Waits until the alert `name` resolves. It runs no checkpoint, because that would invalidate
    /// the slot.
    async fn wait_until_resolved_without_checkpoint(&self, watcher: &AlertWatcher, name: &str) {
        wait_until(&format!("the end of {name}"), async || {
            // While WAL is being written, the server logs its running transactions every 15 s,
            // which lets the slot advance.
            self.database.sql().run("INSERT INTO filler VALUES ('more')").await;
            watcher.firing_alert(name).await.is_none().then_some(())
        })
        .await;
    }
}

async fn a_synchronous_walsender_raises_an_alert(server: Server) {
    let names = [("synchronous_standby_names", "*")];
    let postgres = PrivatePostgres::start(server, &names).await;
    let mut database = {
        // Turn synchronous replication off during the setup, because every commit would wait for a
        // standby.
        let admin = postgres.cluster().connect("postgres").await;
        admin.alter_system("synchronous_standby_names", "").await;
        Database::create_on(&postgres.cluster(), "sync").await
    };
    database.reconnect().await;
    database.create_outbox().await;
    let watcher = AlertWatcher::new().await;
    let settings =
        init_with_alert_rules(&watcher, &database, &[("walsender_synchronous", json!({}))]).await;
    let _relay = Relay::streaming(&settings).await;

    database.sql().alter_system("synchronous_standby_names", "*").await;
    let words = ["matches the relay", "synchronous_standby_names"];
    watcher.wait_for_alert("PgoutboxSynchronousWalsender", &words).await;
    database.sql().alter_system("synchronous_standby_names", "").await;
    watcher.wait_until_resolved("PgoutboxSynchronousWalsender").await;
}

/// Since PostgreSQL 17, a failover slot is not decoded past what the synchronized standbys have
/// received. If one of them is missing, events wait although the relay and the broker are healthy.
#[tokio::test(flavor = "multi_thread")]
async fn an_alert_names_a_missing_standby_as_the_cause() {
    let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "standby").await;
    database.create_outbox().await;
    let watcher = AlertWatcher::new().await;
    let rule = json!({"above": "2s", "clear": "1s"});
    let settings = init_with_alert_rules(&watcher, &database, &[("slot_lag_seconds", rule)]).await;
    let mut relay = Relay::streaming(&settings).await;

    // No slot named `gone` exists.
    database.sql().alter_system("synchronized_standby_slots", "gone").await;
    let pid = database.walsender().await.unwrap().pid;
    let wait_event_query = format!("SELECT wait_event FROM pg_stat_activity WHERE pid = {pid}");
    wait_until("a walsender that waits", async || {
        // The walsender waits for the standby only if it has new WAL to decode.
        database.sql().value("SELECT pg_logical_emit_message(true, 'it', '')").await;
        let event = database.sql().value(&wait_event_query).await?;
        (event == "WaitForStandbyConfirmation").then_some(())
    })
    .await;

    let aggregate_id = "1";
    let event_number = 1;
    database.insert("order", aggregate_id, event_number).await;
    let words = [&*format!("walsender {pid}"), "standby", "synchronized_standby_slots = ''"];
    watcher.wait_for_alert("PgoutboxSlotLagSeconds", &words).await;
    assert!(relay.printed().is_empty(), "{:?}", relay.printed());

    database.sql().alter_system("synchronized_standby_slots", "").await;
    relay.wait_printed(1).await;
    watcher.wait_until_resolved("PgoutboxSlotLagSeconds").await;
}

async fn create_outbox_database(server: Server) -> Database {
    let database = Database::create(server, "alerts").await;
    database.create_outbox().await;
    database
}

/// Runs `init`, and returns the settings of a relay that sends the alerts of `rules` to `watcher`.
/// Each rule is a metric's name and the options that override its default rule, so `{}` keeps the
/// default threshold. The relay delivers to standard output, because these tests need no broker.
async fn init_with_alert_rules(
    watcher: &AlertWatcher,
    database: &Database,
    rules: &[(&str, Value)],
) -> Settings {
    let settings = watcher.configure_alerts(Settings::stdout(database), rules);
    Relay::init(&settings, &database.admin_url());
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    settings
}
