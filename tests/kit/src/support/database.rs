//! Creates a database for one integration test, with a role for the relay and a standard outbox
//! table, and lets the test observe the relay's slot.
//!
//! The *witness* is an optional second slot that is never advanced. Tests peek into it to learn a
//! transaction's *end LSN*, the end of its commit record, independently of the relay.

use std::collections::HashSet;
use std::thread;

use tokio_postgres::error::SqlState;
use uuid::Uuid;

use super::cluster::Sql;
use super::{Cluster, Server, wait_until, wait_while_progressing};
use crate::common::postgres::cheap_scram_verifier;
use crate::support::Lsn;

/// The password of every test's role.
const PASSWORD: &str = "relay";

/// The outbox table that most tests use.
const CREATE_OUTBOX_SQL: &str = "
    CREATE TABLE outbox (
      id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
      aggregate_type text NOT NULL, aggregate_id text NOT NULL, type text NOT NULL,
      payload jsonb, created_at timestamptz NOT NULL DEFAULT now())";

/// A new database. On a shared server, dropping this value drops the database, its slots and its
/// role. A private server, which a test starts for itself, is discarded as a whole instead.
#[derive(Debug)]
pub struct Database {
    cluster: Cluster,
    is_on_shared_server: bool,
    /// The name of the database, and of the relay's role, slot and publication. It is unique,
    /// because the names of slots and roles are global to the server.
    name: String,
    sql: Sql,
}

/// The server's view of a replication connection.
#[derive(Clone, Debug)]
pub struct Walsender {
    pub pid: u32,
    /// The end of the WAL that the walsender has sent. Keepalives advance it too.
    pub sent: Lsn,
    /// When the last status update was sent, by the relay's clock.
    pub reply_time: Option<String>,
}

impl Database {
    /// Creates a database on a shared server. `name_hint` becomes part of its name.
    pub async fn create(server: Server, name_hint: &str) -> Self {
        Self::create_with(server, name_hint, /* options */ "").await
    }

    /// Creates a database on a shared server, with further `options` for `CREATE DATABASE`.
    pub async fn create_with(server: Server, name_hint: &str, options: &str) -> Self {
        let cluster = server.cluster();
        cluster.make_admin_logins_cheap().await;
        let is_on_shared_server = true;
        Self::create_database_and_role(cluster, name_hint, is_on_shared_server, options).await
    }

    /// Creates a database on a private server.
    pub async fn create_on(cluster: &Cluster, name_hint: &str) -> Self {
        let is_on_shared_server = false;
        let no_options = "";
        Self::create_database_and_role(cluster.clone(), name_hint, is_on_shared_server, no_options)
            .await
    }

    async fn create_database_and_role(
        cluster: Cluster,
        name_hint: &str,
        is_on_shared_server: bool,
        options: &str,
    ) -> Self {
        let suffix = Uuid::new_v4().simple().to_string();
        let name = format!("it_{name_hint}_{}", &suffix[..8]);
        let admin = cluster.connect("postgres").await;
        // The password is stored with a single hash iteration, which speeds up the many logins.
        let verifier = cheap_scram_verifier(PASSWORD);
        admin.run(&format!("CREATE ROLE {name} LOGIN REPLICATION PASSWORD '{verifier}'")).await;

        // `file_copy` keeps the copy out of the WAL, which every walsender of the server would have
        // to read.
        let create =
            format!("CREATE DATABASE {name} TEMPLATE template0 STRATEGY file_copy {options}");
        admin.run(&create).await;
        let sql = cluster.connect(&name).await;
        Self { cluster, is_on_shared_server, name, sql }
    }

    /// The database, the role, the slot and the publication all have this name.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub fn admin_url(&self) -> String {
        self.cluster.url(&self.name)
    }

    /// Returns the URL of the relay's role, which owns nothing and is not a superuser.
    pub fn relay_url(&self) -> String {
        self.cluster.url_for_role(&self.name, PASSWORD, &self.name)
    }

    /// Returns [`Self::relay_url`] with another port, such as that of a proxy.
    pub fn relay_url_at(&self, port: u16) -> String {
        let server_port = format!(":{}/", self.cluster.port());
        self.relay_url().replace(&server_port, &format!(":{port}/"))
    }

    /// Returns the default connection, which belongs to the administrator.
    pub fn sql(&self) -> &Sql {
        &self.sql
    }

    /// Opens another connection as the administrator.
    pub async fn connect(&self) -> Sql {
        self.cluster.connect(&self.name).await
    }

    /// Replaces the default connection, for example after a restart. It waits until the server
    /// accepts connections.
    pub async fn reconnect(&mut self) {
        let cluster = &self.cluster;
        let name = &self.name;
        self.sql = wait_until("a connection", async || cluster.try_connect(name).await.ok()).await;
    }

    /// Closes the default connection, for which a smart shutdown would wait.
    /// [`Database::reconnect`] opens a new one.
    pub async fn disconnect(&self) {
        self.sql.terminate().await;
    }

    /// Creates the table `outbox` and a publication of its inserts.
    pub async fn create_outbox(&self) {
        self.sql.run(CREATE_OUTBOX_SQL).await;
        let name = &self.name;
        let publication =
            format!("CREATE PUBLICATION {name} FOR TABLE outbox WITH (publish = 'insert')");
        self.sql.run(&publication).await;
    }

    /// Commits event number `n`. Its payload is `{"n": N}`, which is exactly how PostgreSQL prints
    /// that `jsonb` value.
    pub async fn insert(&self, aggregate_type: &str, aggregate_id: &str, n: u32) {
        self.sql
            .run(&format!(
                "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                 VALUES ('{aggregate_type}', '{aggregate_id}', 'happened', '{{\"n\": {n}}}')"
            ))
            .await;
    }

    /// Returns the ID of event number `n`.
    pub async fn event_id(&self, n: u32) -> String {
        let query = format!("SELECT id FROM outbox WHERE payload->>'n' = '{n}'");
        self.sql.value(&query).await.unwrap()
    }

    /// Returns the slot's `confirmed_flush_lsn`, or `None` while there is no slot.
    ///
    /// The relay may confirm a tagged position, usually one byte before the real one. This adds
    /// that byte back, so that tests can compare the result with the end of a commit. WAL records
    /// are aligned to 8 bytes, so such a position has the remainder 7. A position that is two bytes
    /// short is returned unchanged.
    pub async fn confirmed(&self) -> Option<Lsn> {
        let query = format!(
            "SELECT confirmed_flush_lsn + ((confirmed_flush_lsn - '0/0') % 8 = 7)::int
             FROM pg_replication_slots WHERE slot_name = '{}'",
            self.name
        );
        self.sql.value(&query).await.map(|lsn| lsn.parse().unwrap())
    }

    /// Waits until the slot's confirmed position has reached `at_least`.
    pub async fn wait_confirmed(&self, at_least: Lsn) {
        wait_while_progressing(&format!("the slot to reach {at_least}"), async || {
            match self.confirmed().await {
                Some(lsn) if lsn >= at_least => Ok(lsn),
                behind => Err(behind),
            }
        })
        .await;
    }

    /// Drops all slots of the database, after terminating their walsenders.
    pub async fn drop_slots(&self) {
        drop_slots(&self.sql, &self.name).await;
    }

    /// Returns the current end of the server's WAL.
    pub async fn wal_end(&self) -> Lsn {
        self.sql.lsn("SELECT pg_current_wal_lsn()").await
    }

    /// Returns the walsender that streams the slot, if any. One that is still creating the slot
    /// does not count.
    pub async fn walsender(&self) -> Option<Walsender> {
        let query = format!(
            "SELECT r.pid, r.sent_lsn, r.reply_time FROM pg_stat_replication r
             JOIN pg_replication_slots s ON s.active_pid = r.pid
             WHERE r.state <> 'startup' AND s.slot_name = '{}'",
            self.name
        );
        let row = self.sql.rows(&query).await.into_iter().next()?;
        let [pid, sent, reply_time] = row.try_into().unwrap();
        // `sent_lsn` is NULL until something has been sent, which can take a while on an idle
        // server.
        let sent = sent.map_or(Lsn::ZERO, |sent| sent.parse().unwrap());
        Some(Walsender { pid: pid?.parse().unwrap(), sent, reply_time })
    }

    /// Repeatedly calls `check` with the walsender's current state, until the relay has sent
    /// `count` further status updates. Tests use this instead of a sleep to show that a
    /// condition keeps holding.
    pub async fn check_during_status_updates(
        &self,
        count: usize,
        mut check: impl AsyncFnMut(Walsender),
    ) {
        let mut reply_times = HashSet::new();
        wait_until(&format!("{count} status updates"), async || {
            let walsender = self.walsender().await.expect("a connection of the slot");
            reply_times.insert(walsender.reply_time.clone());
            check(walsender).await;
            // Each status update has its own reply time. The first one in the set is from before
            // this call, and does not count.
            (reply_times.len() > count).then_some(())
        })
        .await;
    }

    /// Creates the witness slot, which the methods that return end LSNs require.
    pub async fn create_witness_slot(&self) {
        let query = format!(
            "SELECT pg_create_logical_replication_slot('{}_witness', 'pgoutput')",
            self.name
        );
        self.sql.value(&query).await;
    }

    /// Returns the end LSN of every transaction that has changed a published table since the
    /// witness was created, in commit order.
    pub async fn commit_end_lsns(&self) -> Vec<Lsn> {
        let messages = self.witness_messages_sql();
        // The first byte of a pgoutput message is its type, and `C` is Commit.
        let query = format!("SELECT lsn FROM {messages} WHERE get_byte(data, 0) = ascii('C')");
        let rows = self.sql.rows(&query).await;
        rows.into_iter().map(|row| row[0].as_ref().unwrap().parse().unwrap()).collect()
    }

    /// Returns the ID of each event in the witness slot, with the end LSN of its transaction. The
    /// ID must be a UUID in the table's first column.
    pub async fn event_end_lsns(&self) -> Vec<(String, Lsn)> {
        let messages = self.witness_messages_sql();
        // The query pairs each Insert message with the Commit of its transaction. The UUID's 36
        // characters start at byte 14, after `I`, the relation (4 bytes), `N`, the number
        // of columns (2), and the column's `t` and length (4).
        let query = format!(
            "SELECT convert_from(substr(data, 14, 36), 'UTF8'), commit FROM (
               SELECT data, get_byte(data, 0) AS kind,
                 max(lsn) FILTER (WHERE get_byte(data, 0) = ascii('C'))
                   OVER (PARTITION BY xid::text) AS commit
               FROM {messages}
             ) AS rows WHERE kind = ascii('I')"
        );
        let rows = self.sql.rows(&query).await;
        let event = |row: Vec<Option<String>>| {
            let [id, end] = row.try_into().unwrap();
            (id.unwrap(), end.unwrap().parse().unwrap())
        };
        rows.into_iter().map(event).collect()
    }

    /// Runs statements in one transaction, and returns its end LSN, which it reads from the witness
    /// slot.
    pub async fn transaction(&self, statements: &str) -> Lsn {
        let sql = &self.sql;
        sql.run("BEGIN").await;
        let xid = sql.value("SELECT pg_current_xact_id()::xid").await.unwrap();
        sql.run(statements).await;
        sql.run("COMMIT").await;

        let messages = self.witness_messages_sql();
        let end_lsn_query = format!(
            "SELECT lsn FROM {messages} WHERE get_byte(data, 0) = ascii('C') AND xid = '{xid}'"
        );
        sql.lsn(&end_lsn_query).await
    }

    /// Returns a `FROM` item that yields the pgoutput messages of the witness slot without
    /// consuming them.
    fn witness_messages_sql(&self) -> String {
        let name = &self.name;
        format!(
            "pg_logical_slot_peek_binary_changes('{name}_witness', NULL, NULL,
               'proto_version', '1', 'publication_names', '{name}')"
        )
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if !self.is_on_shared_server {
            return;
        }
        let cluster = self.cluster.clone();
        let name = self.name.clone();
        // The cleanup needs its own runtime, because that of the test may already be shutting down.
        let cleanup = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(clean_up(&cluster, &name));
        });
        if cleanup.join().is_err() {
            eprintln!("the database {} was left behind", self.name);
        }
    }
}

async fn clean_up(cluster: &Cluster, name: &str) {
    let admin = cluster.connect("postgres").await;
    drop_slots(&admin, name).await;
    admin.run(&format!("DROP DATABASE {name} WITH (FORCE)")).await;
    admin.run(&format!("DROP ROLE {name}")).await;
}

async fn drop_slots(admin: &Sql, database: &str) {
    let drop_slots = format!(
        "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots
         WHERE database = '{database}' AND active_pid IS NOT NULL;
         SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
         WHERE database = '{database}'"
    );
    // A terminated walsender holds its slot for a moment longer, so retry while a slot is in use.
    wait_until("the slots to go", async || match admin.try_run(&drop_slots).await {
        Ok(()) => Some(()),
        Err(error) if error.code() == Some(&SqlState::OBJECT_IN_USE) => None,
        Err(error) => panic!("{drop_slots}: {error:?}"),
    })
    .await;
}
