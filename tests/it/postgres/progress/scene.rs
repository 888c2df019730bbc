//! A private server with an outbox of numbered events, relayed to standard output.

use std::fmt::Debug;

use serde_json::{Value, json};

use crate::support::{
    Database, PrivatePostgres, Relay, Server, Settings, Sql, postgres_client, run_to_end,
    versions_of, wait_until,
};

/// A violated guarantee. Any other failure panics, so that it cannot pass for the effect of a fault.
pub(super) type Verdict = Result<(), String>;

pub(super) const UNPUBLISH: &str = "ALTER PUBLICATION $name DROP TABLE outbox";
pub(super) const PUBLISH: &str = "ALTER PUBLICATION $name ADD TABLE outbox";

pub(super) struct Scene {
    pub(super) settings: Settings,
    pub(super) sql: Sql,
    pub(super) database: Database,
    pub(super) postgres: PrivatePostgres,
}

pub(super) async fn run(
    name: &str,
    fault: Option<&'static str>,
    scenario: impl AsyncFn(Scene) -> Verdict,
) {
    for server in versions_of(name, Server::BOTH) {
        let mut scene = Scene::new(server).await;
        scene.settings.sabotage = fault;
        let verdict = scenario(scene).await;
        assert_eq!(
            verdict.is_ok(),
            fault.is_none(),
            "{server:?} with fault {fault:?}: {verdict:?}"
        );
    }
}

impl Scene {
    pub(super) async fn new(server: Server) -> Self {
        let postgres = PrivatePostgres::start(server, &[("autovacuum", "off")]).await;
        let database = Database::create_on(&postgres.cluster(), "progress").await;
        database.create_outbox().await;
        let sql = database.connect().await;
        sql.run(
            "ALTER TABLE outbox ADD seq bigserial, ADD xid xid8 DEFAULT pg_current_xact_id(),
                 ALTER created_at SET DEFAULT now() - interval '1 day'",
        )
        .await;
        let settings = Settings::stdout(&database).with("monitor.interval", "200ms");
        Self { settings, sql, database, postgres }
    }

    /// Sets a key of `source.postgres`.
    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.settings = self.settings.clone().with(&format!("source.postgres.{key}"), value);
    }

    /// Polls by `processed_at`.
    pub(super) async fn use_status_column(&mut self) {
        self.run("ALTER TABLE outbox DROP xid, ADD processed_at timestamptz").await;
        self.set("mode", "table");
    }

    /// An independent relay on the same tables.
    pub(super) fn second_relay(&self) -> Settings {
        let settings = self.settings.clone().with_free_http_port();
        settings
            .with("source.postgres.slot", "second")
            .with("source.postgres.publication", "second")
    }

    /// Sends 20 events per second, five at a time.
    pub(super) fn throttled(&self) -> Settings {
        self.settings
            .clone()
            .with("max_rate", 20)
            .with("source.postgres.window", json!({"events": 5}))
    }

    /// `$name` stands for the relay's role, slot and publication.
    pub(super) async fn run(&self, statements: &str) {
        self.sql.run(&statements.replace("$name", self.database.name())).await;
    }

    pub(super) async fn insert(&self, n: u32) {
        self.run(&event("outbox", n)).await;
    }

    /// Inserts events of another key, which [`numbers`] ignores.
    pub(super) async fn fill(&self, rows: u32) {
        self.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', 'filler', 'happened', '{{}}' FROM generate_series(1, {rows})"
        ))
        .await;
    }

    /// Leaves a transaction open after these statements.
    pub(super) async fn begin(&self, statements: &str) -> Sql {
        let sql = self.database.connect().await;
        sql.run(&format!("BEGIN; {statements}")).await;
        sql
    }

    pub(super) async fn wait_for(&self, condition: &str) {
        let query = format!("SELECT WHERE ({condition})");
        wait_until(condition, async || self.sql.rows(&query).await.pop()).await;
    }

    /// Waits for a condition on the JSON values `checkpoint` and `registry` of every relay.
    pub(super) async fn wait_for_state(&self, condition: &str) {
        self.wait_for(&format!(
            "SELECT bool_and({condition}) FROM (
                 SELECT polled::jsonb AS checkpoint, resend AS registry FROM pgoutbox.relay WHERE slot LIKE '%/state') AS state"
        )).await;
    }

    /// Runs a command as the administrator, and returns whether it succeeded, with its output.
    pub(super) fn try_as(&self, settings: &Settings, words: &[&str]) -> (bool, String) {
        let url = self.postgres.cluster().url(self.database.name());
        let output = Relay::command(settings, words[0], &[&words[1..], &["--url", &url]].concat());
        (
            output.status.success(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    }

    #[track_caller]
    pub(super) fn admin(&self, words: &[&str]) {
        let (is_ok, output) = self.try_as(&self.settings, words);
        assert!(is_ok, "{words:?}: {output}");
    }

    pub(super) async fn start(&self) -> Relay {
        Relay::streaming(&self.settings).await
    }

    /// Cleans as the relay, and returns the numbers that remain in `table`.
    pub(super) async fn clean(&self, table: &str) -> Vec<u32> {
        self.run("GRANT DELETE ON ALL TABLES IN SCHEMA public TO $name").await;
        Relay::follow(&self.settings, "pgoutbox clean --keep 1h");
        let rows = self.sql.rows(&format!("SELECT payload FROM {table} ORDER BY 1")).await;
        rows.iter().map(|row| row[0].as_ref().unwrap().parse().unwrap()).collect()
    }

    pub(super) async fn wait_cleaned(&self, table: &str) {
        wait_until("every row to be published", async || {
            self.clean(table).await.is_empty().then_some(())
        })
        .await;
    }

    /// Waits until the stored progress of every relay covers all rows that are committed now.
    pub(super) async fn wait_published(&self) {
        let xid = self.sql.value("SELECT max(xmin::text::bigint) FROM outbox").await.unwrap();
        let covers = format!(
            "pg_visible_in_snapshot('{xid}', (checkpoint #>> '{{progress,snapshot}}')::pg_snapshot)"
        );
        self.wait_for_state(&format!(
            "{covers} AND NOT jsonb_path_exists(registry, '$.tables.*.pin')"
        ))
        .await;
    }

    /// Continues on a new server with a dump of the database.
    pub(super) async fn restore(&mut self) {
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
        self.set("url", self.database.relay_url_at(cluster.port()));
    }
}

/// The statement that inserts event `n`. All such events share one aggregate.
pub(super) fn event(table: &str, n: u32) -> String {
    format!(
        "INSERT INTO {table} (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'a', 'happened', '{n}')"
    )
}

/// The statement that emits event `n` as a logical message.
pub(super) fn message(n: u32) -> String {
    let content = json!({"aggregate_type": "order", "aggregate_id": "a", "payload": n});
    format!("SELECT pg_logical_emit_message(true, 'outbox', '{content}')")
}

/// The statement that consumes all transaction IDs up to `xid`.
pub(super) fn advance_xid(xid: u32) -> String {
    format!("DO $$ BEGIN WHILE pg_current_xact_id() < '{xid}' LOOP COMMIT; END LOOP; END $$")
}

/// The delivered events, including duplicates.
pub(super) fn numbers(relay: &Relay) -> Vec<u32> {
    relay.printed().iter().filter_map(|event| event["payload"].as_str()?.parse().ok()).collect()
}

/// Waits for the last expected event, then compares the first deliveries.
pub(super) async fn delivers(relay: &Relay, expected: &[u32]) -> Verdict {
    let last = expected.last().unwrap();
    let all = wait_until(&format!("event {last}"), async || {
        Some(numbers(relay)).filter(|all| all.contains(last))
    })
    .await;
    let firsts = all.iter().enumerate().filter(|(index, n)| !all[..*index].contains(n));
    equal(&*firsts.map(|(_, n)| *n).collect::<Vec<_>>(), expected)
        .map_err(|error| format!("{error}\n{}", relay.log()))
}

pub(super) fn equal<T: PartialEq<U> + Debug + ?Sized, U: Debug + ?Sized>(
    found: &T,
    expected: &U,
) -> Verdict {
    if found == expected { Ok(()) } else { Err(format!("expected {expected:?}, found {found:?}")) }
}
