//! Guarantee 15: no command blocks a writer, makes it fail, or leaves a setting in a pooled session.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::json;

use crate::support::{
    Cluster, Database, PrivatePooler, PrivatePostgres, Relay, Server, Settings, Sql, Topics,
    kafka_brokers, run_to_end, wait_until,
};

on_each_postgres!(every_command_is_harmless);
on_postgres!(init_warns_about_two_phase_commit, init_publishes_no_table_whose_updates_would_fail);

/// These never connect to the database.
const OFFLINE: [&str; 4] = ["alerts", "config", "help", "import"];

const INSERT: &str =
    "INSERT INTO outbox (aggregate_type, aggregate_id, type) VALUES ('order', 'a', 'happened')";

const TABLES: &str = "\
CREATE TABLE outbox (
    id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, type text, payload jsonb,
    created_at timestamptz DEFAULT now(), seq bigserial, xid xid8 DEFAULT pg_current_xact_id()) PARTITION BY LIST (aggregate_type);
CREATE TABLE \"other USING\" PARTITION OF outbox DEFAULT;
CREATE TABLE orders PARTITION OF outbox FOR VALUES IN ('order') PARTITION BY LIST (type);
CREATE TABLE happened PARTITION OF orders DEFAULT";

/// PgBouncer restores the excluded ones for each client.
const SESSION_SETTINGS: &str = "\
SELECT string_agg(name, ', ') FROM pg_settings
WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding')";

/// Runs commands beside the application.
struct Application {
    database: Database,
    pool: Cluster,
    writer: Sql,
    commands: BTreeSet<String>,
}

async fn every_command_is_harmless(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("autovacuum", "off")]).await;
    let database = Database::create_on(&postgres.cluster(), "harmless").await;
    let name = database.name().to_owned();
    let defaults = format!(
        "ALTER ROLE {name} SUPERUSER; ALTER DATABASE {name} SET default_transaction_isolation = 'serializable'"
    );
    database.sql().run(&format!("{TABLES}; {defaults}")).await;
    let pooler = PrivatePooler::start(&database).await;
    let topics = Topics::new(&kafka_brokers(), "harmless");
    topics.create("order", 1, 1, &[]).await;
    let pooled = database.relay_url_at(pooler.port());
    let table = json!({"table": "public.outbox", "retention": {"keep": "1h"}});
    let streamed = Settings::new(&database, &topics).with("source.postgres.tables", json!([table]));
    let polled = streamed
        .clone()
        .with("source.postgres.mode", "table")
        .with("source.postgres.url", &*pooled);
    let writer = database.connect().await;
    writer.run("SET lock_timeout = '1s'").await;
    let mut application =
        Application { database, pool: Cluster::new(&pooled), writer, commands: BTreeSet::new() };

    application.run(&polled, "init").await;
    let indexes = "SELECT count(*) FROM pg_index WHERE indisvalid AND pg_get_indexdef(indexrelid) LIKE '%(xid, seq)'";
    assert_eq!(application.writer.value(indexes).await.unwrap(), "4");
    application.run(&polled, "init --notify").await;
    application.operate(&polled, "tables").await;
    application.run(&streamed, "init --existing send").await;
    application.run(&streamed, "tail --for 1s").await;
    application.operate(&streamed, "slot").await;

    let help = run_to_end(Command::new(&streamed.program).arg("--help"));
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let listed = listed.map_while(|line| line.split_whitespace().next());
    let listed: BTreeSet<_> =
        listed.filter(|it| !OFFLINE.contains(it)).map(str::to_owned).collect();
    assert_eq!(application.commands, listed);
}

impl Application {
    /// Everything from the relay's start to its removal.
    async fn operate(&mut self, settings: &Settings, source: &str) {
        let mut relay = Relay::start(settings);
        self.commands.insert("run".to_owned());
        self.write_until(async || relay.state().await.as_deref() == Some("streaming")).await;
        let is_backfilled = format!(
            "SELECT 1 FROM pgoutbox.relay WHERE slot LIKE '%/state' AND polled::jsonb ->> 'source' = '{source}'
             AND NOT jsonb_path_exists(resend, '$.tables.*.pin')"
        );
        self.write_until(async || self.writer.value(&is_backfilled).await.is_some()).await;
        relay.wait_state("streaming").await;
        for line in [
            "check",
            "status",
            "parked list",
            "trace --key a",
            "wait",
            "audit",
            "resend --all --no-wait",
            "resend --cancel",
            "verify --until 1h",
            "clean --keep 1s",
            "recover",
        ] {
            self.run(settings, line).await;
        }
        self.run(settings, "reshard --to 2").await;
        relay.kill();
        self.run(&settings.clone().with_shards(2), "drop --force").await;
    }

    async fn run(&mut self, settings: &Settings, line: &str) {
        self.commands.extend(line.split(' ').next().map(str::to_owned));
        let mut command = Relay::start_command(settings, line, &[]);
        self.write_until(async || command.ended().is_some()).await;
        // The replay may have finished already.
        let may_fail = line == "resend --cancel";
        assert!(command.wait_exit().await.success() || may_fail, "{line}: {}", command.whole_log());
        let mut clients = Vec::new();
        for _ in 0..PrivatePooler::SESSIONS {
            let client = self.pool.connect(self.database.name()).await;
            assert_eq!(client.value(&format!("BEGIN; {SESSION_SETTINGS}")).await, None, "{line}");
            clients.push(client);
        }
        for client in clients {
            client.run("COMMIT").await;
        }
    }

    /// Keeps a writing transaction open until something waits for it, and then inserts behind that. Repeats this until `is_done`.
    async fn write_until(&self, mut is_done: impl AsyncFnMut() -> bool) {
        let open = self.database.connect().await;
        let mut has_ended = false;
        let is_waited_for = "SELECT 1 FROM pg_locks WHERE NOT granted";
        // The insert outlasts the command's lock timeout, so every second transaction ends without it.
        let mut inserts = false;
        while !has_ended {
            inserts = !inserts;
            open.run(&format!("BEGIN; {INSERT}")).await;
            let mut checks = 0;
            has_ended = wait_until("the command to end or wait", async || {
                // A backfill waits without a lock.
                checks += 1;
                let waits = checks > 50 || self.writer.value(is_waited_for).await.is_some();
                Some(is_done().await).filter(|is_done| *is_done || waits)
            })
            .await;
            if inserts {
                self.writer
                    .run(&format!("BEGIN; SELECT count(*) FROM outbox; {INSERT}; COMMIT"))
                    .await;
            }
            open.run("COMMIT").await;
        }
    }
}

async fn init_warns_about_two_phase_commit(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("max_prepared_transactions", "2")]).await;
    let database = Database::create_on(&postgres.cluster(), "prepared").await;
    database.sql().run(TABLES).await;
    let settings = Settings::stdout(&database).with("source.postgres.mode", "table");
    let init = format!("pgoutbox init --notify --url {}", database.admin_url());
    for command in [&*init, "pgoutbox check"] {
        let output = Relay::follow(&settings, command);
        assert!(output.contains("makes PREPARE TRANSACTION fail"), "{output}");
    }
}

async fn init_publishes_no_table_whose_updates_would_fail(server: Server) {
    let database = Database::create(server, "keyless").await;
    let publication =
        format!("CREATE PUBLICATION {} WITH (publish_via_partition_root)", database.name());
    database.sql().run(&format!("{TABLES}; {publication}; {INSERT}")).await;
    let output =
        Relay::command(&Settings::stdout(&database), "init", &["--url", &database.admin_url()]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("replica identity"), "{output:?}");
    database.sql().run("UPDATE outbox SET type = 'changed'").await;
}
