//! Provides the fixture of the progress tests: a private PostgreSQL server with an outbox, relayed
//! to standard output.

use std::fmt::Debug;

use serde_json::{Value, json};

use crate::support::{
    Database, PrivatePostgres, Relay, Server, Settings, Sql, postgres_client, run_to_end,
    versions_of, wait_until,
};

/// The result of a scenario, in which `Err` describes a violated guarantee. Any other failure
/// panics, so that it cannot be mistaken for the effect of a fault.
pub(super) type ScenarioResult = Result<(), String>;

/// Removes the outbox from the publication, so that later inserts form a gap. `Fixture::run_sql`
/// replaces `$name`.
pub(super) const UNPUBLISH_OUTBOX: &str = "ALTER PUBLICATION $name DROP TABLE outbox";
pub(super) const PUBLISH_OUTBOX: &str = "ALTER PUBLICATION $name ADD TABLE outbox";

/// Commits the open transaction as soon as the poller waits for a lock. The loop runs on the
/// server, because a poll waits so briefly that a client could miss it.
pub(super) const COMMIT_WHEN_A_POLL_WAITS: &str = "DO $$ BEGIN LOOP
    PERFORM pg_stat_clear_snapshot();
    EXIT WHEN EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'pgoutbox:orders' AND wait_event_type = 'Lock');
    END LOOP; END $$; COMMIT";

pub(super) struct Fixture {
    pub(super) settings: Settings,
    /// The administrator's connection to the test database.
    pub(super) sql: Sql,
    pub(super) database: Database,
    pub(super) postgres: PrivatePostgres,
}

/// Runs `scenario` with a new fixture, and asserts that it succeeds without a `fault`, and fails
/// with one. [`versions_of`] chooses the PostgreSQL versions from a hash of `name`.
pub(super) async fn run(
    name: &str,
    fault: Option<&'static str>,
    scenario: impl AsyncFn(Fixture) -> ScenarioResult,
) {
    for server in versions_of(name, Server::BOTH) {
        let mut fixture = Fixture::new(server).await;
        fixture.settings.sabotage = fault;
        let verdict = scenario(fixture).await;
        assert_eq!(
            verdict.is_ok(),
            fault.is_none(),
            "{server:?} with fault {fault:?}: {verdict:?}"
        );
    }
}

impl Fixture {
    /// Starts a server and creates an outbox that can be streamed or polled. The caller runs
    /// `pgoutbox init`.
    pub(super) async fn new(server: Server) -> Self {
        let postgres = PrivatePostgres::start(server, &[("autovacuum", "off")]).await;
        let database = Database::create_on(&postgres.cluster(), "progress").await;
        database.create_outbox().await;
        let sql = database.connect().await;
        // Rows are backdated by a day, so that retention deletes them as soon as they are
        // processed.
        sql.run(
            "ALTER TABLE outbox ADD seq bigserial, ADD xid xid8 DEFAULT pg_current_xact_id(),
                 ALTER created_at SET DEFAULT now() - interval '1 day'",
        )
        .await;
        let settings = Settings::stdout(&database).with("monitor.interval", "200ms");
        Self { settings, sql, database, postgres }
    }

    /// Sets a key of `source.postgres`.
    pub(super) fn set_source_option(&mut self, key: &str, value: impl Into<Value>) {
        self.settings = self.settings.clone().with(&format!("source.postgres.{key}"), value);
    }

    /// Names the column `type` in the configuration, so that dropping that column causes a column
    /// hold.
    pub(super) fn name_event_type_column(&mut self) {
        let table = json!({"table": "public.outbox", "columns": {"event_type": "type"}});
        self.set_source_option("tables", json!([table]));
    }

    /// Replaces the `xid` column with the status column `processed_at`, and selects polling.
    pub(super) async fn poll_by_status_column(&mut self) {
        self.run_sql("ALTER TABLE outbox DROP xid, ADD processed_at timestamptz").await;
        self.set_source_option("mode", "table");
    }

    /// Returns the settings of an independent relay on the same tables, with its own slot and
    /// publication.
    pub(super) fn second_relay_settings(&self) -> Settings {
        let settings = self.settings.clone().with_free_http_port();
        settings
            .with("source.postgres.slot", "second")
            .with("source.postgres.publication", "second")
    }

    /// Returns settings that limit the relay to 20 events per second, and its window to five
    /// events.
    pub(super) fn throttled_settings(&self) -> Settings {
        self.settings
            .clone()
            .with("max_rate", 20)
            .with("source.postgres.window", json!({"events": 5}))
    }

    /// Runs SQL as the administrator. `$name` stands for the name of the database and of the
    /// relay's role, slot and publication.
    pub(super) async fn run_sql(&self, statements: &str) {
        self.sql.run(&statements.replace("$name", self.database.name())).await;
    }

    pub(super) async fn insert_event(&self, n: u32) {
        self.run_sql(&insert_event_sql("outbox", n)).await;
    }

    /// Inserts unnumbered events of another key, which `delivered_numbers` ignores.
    pub(super) async fn insert_filler_rows(&self, rows: u32) {
        self.run_sql(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', 'filler', 'happened', '{{}}' FROM generate_series(1, {rows})"
        ))
        .await;
    }

    /// Runs `statements` in a transaction on a new connection, and returns the connection with the
    /// transaction still open.
    pub(super) async fn open_transaction(&self, statements: &str) -> Sql {
        let sql = self.database.connect().await;
        sql.run(&format!("BEGIN; {statements}")).await;
        sql
    }

    /// Waits until `condition`, a boolean SQL expression or query, is true.
    pub(super) async fn wait_for_sql(&self, condition: &str) {
        let query = format!("SELECT WHERE ({condition})");
        wait_until(condition, async || self.sql.rows(&query).await.pop()).await;
    }

    /// Waits until an SQL condition holds for the stored state of every relay. That state is the
    /// row `<slot>/state`, which uses two columns for other data than their names suggest. The
    /// condition can read them as two JSON values:
    ///
    /// - `checkpoint`, from the column `polled`, holds the progress and the read cursors.
    /// - `registry`, from the column `resend`, holds one entry per table, which has a `pin` while
    ///   the table is pinned.
    pub(super) async fn wait_for_stored_state(&self, condition: &str) {
        // The names of the extra rows, such as the token's, end in `/state` too.
        self.wait_for_sql(&format!(
            "SELECT bool_and({condition}) FROM (
                 SELECT polled::jsonb AS checkpoint, resend AS registry FROM pgoutbox.relay
                 WHERE slot ~ '^[^/]+/state$') AS state"
        ))
        .await;
    }

    /// Runs the `pgoutbox` subcommand and arguments in `words` with the administrator's URL.
    /// Returns whether it succeeded, and its standard output followed by its standard error.
    pub(super) fn try_admin_command(&self, settings: &Settings, words: &[&str]) -> (bool, String) {
        let url = self.postgres.cluster().url(self.database.name());
        let output = Relay::command(settings, words[0], &[&words[1..], &["--url", &url]].concat());
        (
            output.status.success(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    }

    /// Runs a `pgoutbox` subcommand with the administrator's URL and the fixture's settings, and
    /// asserts that it succeeds.
    #[track_caller]
    pub(super) fn admin_command(&self, words: &[&str]) {
        let (is_ok, output) = self.try_admin_command(&self.settings, words);
        assert!(is_ok, "{words:?}: {output}");
    }

    /// Starts a relay, and waits until it reports the state `streaming`.
    pub(super) async fn start_relay(&self) -> Relay {
        Relay::streaming(&self.settings).await
    }

    /// Runs `pgoutbox clean` with the relay's role, and returns the numbers of the events that
    /// remain in `table`.
    pub(super) async fn rows_left_after_clean(&self, table: &str) -> Vec<u32> {
        self.run_sql("GRANT DELETE ON ALL TABLES IN SCHEMA public TO $name").await;
        Relay::run_command_line(&self.settings, "pgoutbox clean --keep 1h");
        let rows = self.sql.rows(&format!("SELECT payload FROM {table} ORDER BY 1")).await;
        rows.iter().map(|row| row[0].as_ref().unwrap().parse().unwrap()).collect()
    }

    /// Repeats `pgoutbox clean` until `table` is empty, which proves that all its rows counted as
    /// processed.
    pub(super) async fn clean_until_empty(&self, table: &str) {
        wait_until("every row to be processed", async || {
            self.rows_left_after_clean(table).await.is_empty().then_some(())
        })
        .await;
    }

    /// Waits until the stored progress of every relay covers all rows that are committed now.
    pub(super) async fn wait_processed(&self) {
        let xid = self.sql.value("SELECT max(xmin::text::bigint) FROM outbox").await.unwrap();
        // The progress is a snapshot, which must see the newest row's transaction. A pinned table
        // has its own, older progress.
        let covers = format!(
            "pg_visible_in_snapshot('{xid}', (checkpoint #>> '{{progress,snapshot}}')::pg_snapshot)"
        );
        self.wait_for_stored_state(&format!(
            "{covers} AND NOT jsonb_path_exists(registry, '$.tables.*.pin')"
        ))
        .await;
    }

    /// Restores a dump of the database on a new server, and points `sql`, `postgres` and the
    /// settings at that server.
    pub(super) async fn restore_on_new_server(&mut self) {
        let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
        let name = self.database.name();
        let cluster = postgres.cluster();
        let dump = tempfile::NamedTempFile::new().unwrap();
        let role = format!("CREATE ROLE {name} LOGIN REPLICATION PASSWORD 'relay'");
        cluster.connect("postgres").await.run(&role).await;

        run_to_end(
            postgres_client("pg_dump")
                .args(["-Cd", &self.postgres.cluster().url(name), "-f"])
                .arg(dump.path()),
        );
        run_to_end(
            postgres_client("psql").args(["-Xqd", &cluster.url("postgres"), "-f"]).arg(dump.path()),
        );

        self.sql = cluster.connect(name).await;
        self.postgres = postgres;
        self.set_source_option("url", self.database.relay_url_at(cluster.port()));
    }
}

/// Returns the statement that inserts event `n` into `table`.
pub(super) fn insert_event_sql(table: &str, n: u32) -> String {
    format!(
        "INSERT INTO {table} (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'a', 'happened', '{n}')"
    )
}

/// Returns the statement that emits event `n` as a logical message.
pub(super) fn emit_message_sql(n: u32) -> String {
    let content = json!({"aggregate_type": "order", "aggregate_id": "a", "payload": n});
    format!("SELECT pg_logical_emit_message(true, 'outbox', '{content}')")
}

/// Returns a statement that commits empty transactions until the server has reached the transaction
/// ID `xid`.
pub(super) fn advance_xid_sql(xid: u32) -> String {
    format!("DO $$ BEGIN WHILE pg_current_xact_id() < '{xid}' LOOP COMMIT; END LOOP; END $$")
}

/// Returns the numbers of the events that `relay` has printed, in order and including duplicates.
pub(super) fn delivered_numbers(relay: &Relay) -> Vec<u32> {
    relay.printed().iter().filter_map(|event| event["payload"].as_str()?.parse().ok()).collect()
}

/// Waits for the last event of `expected`, and checks that exactly these events were delivered, in
/// this order. Only the first delivery of each event counts.
pub(super) async fn expect_first_deliveries(relay: &Relay, expected: &[u32]) -> ScenarioResult {
    let last = expected.last().unwrap();
    let delivered = wait_until(&format!("event {last}"), async || {
        let delivered = delivered_numbers(relay);
        delivered.contains(last).then_some(delivered)
    })
    .await;

    let mut first_deliveries: Vec<u32> = Vec::new();
    for n in delivered {
        if !first_deliveries.contains(&n) {
            first_deliveries.push(n);
        }
    }
    expect_equal(first_deliveries.as_slice(), expected)
        .map_err(|error| format!("{error}\n{}", relay.log()))
}

/// Compares like `assert_eq!`, but returns a difference as an `Err` instead of panicking.
pub(super) fn expect_equal<T: PartialEq<U> + Debug + ?Sized, U: Debug + ?Sized>(
    found: &T,
    expected: &U,
) -> ScenarioResult {
    if found == expected { Ok(()) } else { Err(format!("expected {expected:?}, found {found:?}")) }
}
