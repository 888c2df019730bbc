//! Tests an `init --existing skip` that is killed while the server waits for an open transaction,
//! before it can create the slot.

use super::*;
use crate::support::{Proxy, Sql};

on_each_postgres!(the_server_abandons_the_slot_of_a_killed_init);
on_postgres!(
    the_next_init_waits_for_the_slot_and_recognizes_it,
    run_recognizes_the_slot,
    drop_removes_the_slot,
    a_slot_that_another_client_has_created_or_read_since_is_adopted,
);

/// A database in which an open transaction has kept `init` waiting.
struct Interrupted {
    database: Database,
    settings: Settings,
    /// The connection with the open transaction.
    writer: Sql,
    /// The proxy through which `init` connects.
    proxy: Proxy,
    init: Relay,
    /// On the shared server, `init` might wait for another test's transaction too.
    _postgres: PrivatePostgres,
}

impl Interrupted {
    /// Starts `init`, and returns while it waits for the transaction.
    async fn start(server: Server) -> Self {
        let postgres = PrivatePostgres::start(server, &[]).await;
        let database = Database::create_on(&postgres.cluster(), "interrupted").await;
        database.create_outbox().await;
        let settings = stdout_settings(&database);
        let writer = database.connect().await;
        writer.run("BEGIN; SELECT pg_current_xact_id()").await;

        let port = database.cluster().port();
        let proxy = Proxy::start(port).await;
        let url =
            database.admin_url().replace(&format!(":{port}/"), &format!(":{}/", proxy.port()));
        let arguments = ["--url", &url, "--timeout", "1h", "--existing", "skip"];
        let init = Relay::start_command(&settings, "init", &arguments);
        let find_wait = "SELECT 1 FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted";
        wait_until("the slot's creation", async || database.sql().value(find_wait).await).await;
        Self { database, settings, writer, proxy, init, _postgres: postgres }
    }

    /// Lets the server finish creating the slot, and kills `init` before it receives the result.
    async fn with_finished_slot(server: Server) -> Self {
        let mut this = Self::start(server).await;
        this.proxy.freeze();
        this.writer.run("COMMIT").await;
        this.wait_for_rows("pg_replication_slots WHERE NOT active", "1").await;
        this.wait_for_rows(
            "pg_stat_activity WHERE application_name = 'pgoutbox init' AND state <> 'idle'",
            "0",
        )
        .await;
        this.init.kill();
        this
    }

    /// Waits until `rows`, a table with an optional `WHERE` clause, has the row count `expected`.
    async fn wait_for_rows(&self, rows: &str, expected: &str) {
        let count = format!("SELECT count(*) FROM {rows}");
        wait_until(&format!("{expected} from {count}"), async || {
            self.database.sql().value(&count).await.filter(|it| it == expected)
        })
        .await;
    }

    /// Starts the relay, and asserts that it treats the slot as its own, not as adopted from
    /// another client. An adopted slot would have no stored `created_at` and no default WAL budget,
    /// and `drop` would keep it.
    async fn assert_relay_owns_slot(&self) {
        let mut relay = Relay::streaming(&self.settings).await;
        let is_own =
            "SELECT created_at IS NOT NULL FROM pgoutbox.relay WHERE slot = current_database()";
        assert_eq!(self.database.sql().value(is_own).await.unwrap(), "t");
        relay.wait_status("the WAL budget", |it| it["wal_budget"].is_object()).await;
        assert!(relay.terminate().await.success());
        self.wait_for_rows("pg_replication_slots WHERE active", "0").await;
        self.assert_drop_leaves_slots("0").await;
    }

    /// Runs `drop`, and asserts that `expected` is the number of slots that remain.
    async fn assert_drop_leaves_slots(&self, expected: &str) {
        let url = self.database.admin_url();
        let output = run_command(&self.settings, "drop", &["--url", &url]).await;
        assert!(output.success, "{output:?}");
        let slots = self.database.sql().value("SELECT count(*) FROM pg_replication_slots").await;
        assert_eq!(slots.unwrap(), expected, "{output:?}");
    }
}

async fn the_server_abandons_the_slot_of_a_killed_init(server: Server) {
    let mut interrupted = Interrupted::start(server).await;
    interrupted.init.kill();
    interrupted.wait_for_rows("pg_replication_slots", "0").await;

    interrupted.writer.run("COMMIT").await;
    init(&interrupted.database, &interrupted.settings, &[]).await;
    interrupted.assert_relay_owns_slot().await;
}

async fn the_next_init_waits_for_the_slot_and_recognizes_it(server: Server) {
    let interrupted = Interrupted::start(server).await;
    // As in a network partition, the first `init` and the server receive nothing more from each
    // other.
    interrupted.proxy.freeze();
    let url = interrupted.database.admin_url();
    let mut second = Relay::start_command(&interrupted.settings, "init", &["--url", &url]);
    second.wait_for_log(&["slot creation is waiting for"]).await;

    interrupted.writer.run("COMMIT").await;
    assert!(second.wait_exit().await.success(), "{}", second.whole_log());
    interrupted.assert_relay_owns_slot().await;
}

async fn run_recognizes_the_slot(server: Server) {
    let interrupted = Interrupted::with_finished_slot(server).await;
    check(&interrupted.settings).await.expect_finding_and_get_fix("warning", &["did not finish"]);
    interrupted.assert_relay_owns_slot().await;
}

async fn drop_removes_the_slot(server: Server) {
    Interrupted::with_finished_slot(server).await.assert_drop_leaves_slots("0").await;
}

/// Another client reads or recreates the slot after `init` is killed. The next `init` must not
/// treat that slot as its own.
async fn a_slot_that_another_client_has_created_or_read_since_is_adopted(server: Server) {
    let read = "SELECT pg_replication_slot_advance(current_database(), pg_current_wal_lsn())";
    let create_again = "SELECT pg_drop_replication_slot(current_database());
                        SELECT pg_create_logical_replication_slot(current_database(), 'pgoutput')";
    for other_client in [read, create_again] {
        let interrupted = Interrupted::with_finished_slot(server).await;
        // The insert advances the WAL, so the other client leaves the slot at a later position
        // than the one at which `init` created it.
        interrupted.database.insert("order", "a", 1).await;
        interrupted.database.sql().run(other_client).await;

        let output = init(&interrupted.database, &interrupted.settings, &[]).await;
        assert!(output.contains("adopted  slot"), "{output}");
        interrupted.assert_drop_leaves_slots("1").await;
    }
}
