//! Tests a migration from a Debezium connector whose slot the relay cannot adopt, with the
//! configuration that `pgoutbox import` generates.
//!
//! The tests play the connector's part by advancing and dropping its slot. The application deletes
//! each row at once, so only a slot can deliver its events.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::support::run_to_end;

on_each_postgres!(a_copy_of_the_connectors_slot_delivers_its_backlog);
on_postgres!(
    an_interrupted_init_continues_with_its_copy,
    a_new_slot_is_refused_until_the_connector_has_passed_it,
    init_changes_nothing_if_the_backlog_cannot_be_kept,
    the_printed_script_leaves_the_slot_to_init,
);

/// The connector option for which the import chooses a copy.
const DROPS_SLOT: (&str, &str) = ("slot.drop.on.stop", "true");

/// The connector option for which the import chooses a new slot.
const OTHER_PLUGIN: (&str, &str) = ("plugin.name", "decoderbufs");

/// A database with a connector's slot, which holds the events 1 to 3.
struct Migration {
    database: Database,
    connector_slot: String,
    /// The imported configuration.
    settings: Settings,
}

impl Migration {
    async fn start(server: Server, (option, value): (&str, &str)) -> Self {
        let database = Database::create(server, "previous").await;
        database.create_outbox().await;
        let connector_slot = format!("{}_dbz", database.name());
        let create =
            format!("SELECT pg_create_logical_replication_slot('{connector_slot}', 'pgoutput')");
        database.sql().run(&create).await;

        let mut connector = json!({
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "slot.name": connector_slot,
            "publication.name": database.name(),
            "table.include.list": "public.outbox",
            "transforms": "outbox",
            "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        });
        connector[option] = value.into();
        let settings = Settings::stdout(&database)
            .with("source", import_source(&database, &connector))
            .with("source.postgres.url", database.relay_url())
            .with("source.postgres.tables", json!(["public.outbox"]));

        let migration = Self { database, connector_slot, settings };
        for number in 1..=3 {
            migration.emit(number).await;
        }
        migration
    }

    fn relay_slot(&self) -> String {
        format!("{}_pgoutbox", self.connector_slot)
    }

    /// Commits the event `number`, and deletes its row.
    async fn emit(&self, number: u32) {
        self.database.insert("order", "a", number).await;
        self.database.sql().run("DELETE FROM outbox").await;
    }

    async fn drop_connector_slot(&self) {
        let drop = format!("SELECT pg_drop_replication_slot('{}')", self.connector_slot);
        self.database.sql().run(&drop).await;
    }

    /// Returns a column of `pg_replication_slots` for the relay's slot, if that exists.
    async fn relay_slot_column(&self, column: &str) -> Option<String> {
        let slot = self.relay_slot();
        let query = format!("SELECT {column} FROM pg_replication_slots WHERE slot_name = '{slot}'");
        self.database.sql().value(&query).await
    }

    /// Runs an `init` that must fail, and returns its error.
    async fn failing_init(&self, settings: &Settings) -> String {
        let output = run_command(settings, "init", &["--url", &self.database.admin_url()]).await;
        assert!(!output.success, "{output:?}");
        output.stderr
    }

    /// Commits the event `last`, runs the relay until it has printed that, and returns the numbers
    /// of all printed events.
    async fn deliver_up_to(&self, last: u32) -> Vec<u64> {
        self.emit(last).await;
        let mut relay = Relay::streaming(&self.settings).await;
        let numbers = wait_until("the last event", async || {
            let numbers: Vec<u64> = relay.printed().iter().map(event_number).collect();
            numbers.contains(&last.into()).then_some(numbers)
        })
        .await;
        assert!(relay.terminate().await.success());
        numbers
    }
}

/// Imports `connector`, and returns the section `source` of the result.
fn import_source(database: &Database, connector: &Value) -> Value {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("connector.json");
    fs::write(&file, connector.to_string()).unwrap();
    let mut import = Command::new(Settings::stdout(database).program);
    let yaml = run_to_end(import.args(["import", "debezium"]).arg(file));
    serde_saphyr::from_str::<Value>(&yaml).unwrap()["source"].take()
}

fn event_number(event: &Value) -> u64 {
    let payload: Value = serde_json::from_str(event["payload"].as_str().unwrap()).unwrap();
    payload["n"].as_u64().unwrap()
}

async fn a_copy_of_the_connectors_slot_delivers_its_backlog(server: Server) {
    let migration = Migration::start(server, DROPS_SLOT).await;
    let Migration { database, settings, .. } = &migration;
    // An existing row needs no `--existing`, because the slot's position decides about it.
    database.insert("order", "a", 4).await;
    init(database, settings, &[]).await;

    // The setting has no further effect, so the connector may stop and drop its slot.
    migration.drop_connector_slot().await;
    init(database, settings, &[]).await;
    assert_eq!(migration.deliver_up_to(5).await, [1, 2, 3, 4, 5]);
    if server.major() >= 17 {
        assert_eq!(migration.relay_slot_column("failover").await.unwrap(), "t");
    }

    // The copy is the relay's own slot, but the publication is still the connector's.
    wait_until("the slot to be released", async || {
        migration.relay_slot_column("active").await.filter(|active| active == "f")
    })
    .await;
    let output = run_command(settings, "drop", &["--url", &database.admin_url(), "--force"]).await;
    assert!(output.success, "{output:?}");
    assert_eq!(migration.relay_slot_column("slot_name").await, None);
    assert_eq!(database.sql().value("SELECT count(*) FROM pg_publication").await.unwrap(), "1");
}

async fn an_interrupted_init_continues_with_its_copy(server: Server) {
    let migration = Migration::start(server, DROPS_SLOT).await;
    let Migration { database, settings, .. } = &migration;
    // The script creates the state tables. A constraint on one of them then stops `init` after it
    // has copied the slot, and before it has stored the relay's state.
    run_printed_script(&migration).await;
    let reject_relay = format!(
        "ALTER TABLE pgoutbox.relay ADD CONSTRAINT interrupt CHECK (slot <> '{}')",
        migration.relay_slot()
    );
    database.sql().run(&reject_relay).await;
    migration.failing_init(settings).await;
    database.sql().run("ALTER TABLE pgoutbox.relay DROP CONSTRAINT interrupt").await;

    migration.drop_connector_slot().await;
    init(database, settings, &[]).await;
    assert_eq!(migration.deliver_up_to(4).await, [1, 2, 3, 4]);
}

async fn a_new_slot_is_refused_until_the_connector_has_passed_it(server: Server) {
    let migration = Migration::start(server, OTHER_PLUGIN).await;
    let Migration { database, settings, connector_slot } = &migration;
    let error = migration.failing_init(settings).await;
    assert!(error.contains("start its connector, commit a test event"), "{error}");
    let position = migration.relay_slot_column("confirmed_flush_lsn").await.unwrap();

    // The relay must not adopt the slot that the failed `init` has left.
    let mut relay = Relay::start(settings);
    assert!(!relay.wait_exit().await.success());
    assert!(relay.whole_log().contains("`init` has not finished"), "{}", relay.log());

    // The second `init` waits for the same position, which the connector reaches meanwhile.
    migration.emit(4).await;
    let mut second = Relay::start_command(settings, "init", &["--url", &database.admin_url()]);
    second.wait_for_log(&["waiting", &position]).await;
    let advance = format!("SELECT pg_replication_slot_advance('{connector_slot}', '{position}')");
    database.sql().run(&advance).await;
    assert!(second.wait_exit().await.success(), "{}", second.whole_log());

    migration.drop_connector_slot().await;
    init(database, settings, &[]).await;
    assert_eq!(migration.deliver_up_to(5).await, [4, 5]);
}

async fn init_changes_nothing_if_the_backlog_cannot_be_kept(server: Server) {
    let migration = Migration::start(server, DROPS_SLOT).await;
    let Migration { database, settings, .. } = &migration;

    let new_publication = settings.clone().with("source.postgres.publication", "younger");
    let error = migration.failing_init(&new_publication).await;
    assert!(error.contains("a new one cannot decode the backlog"), "{error}");

    migration.drop_connector_slot().await;
    for backlog in ["copy", "wait"] {
        let settings = settings.clone().with("source.postgres.previous_slot.backlog", backlog);
        let error = migration.failing_init(&settings).await;
        assert!(error.contains("its backlog is unknown"), "{error}");
    }

    assert_eq!(migration.relay_slot_column("slot_name").await, None);
    let created = "SELECT (SELECT count(*) FROM pg_namespace WHERE nspname = 'pgoutbox')
                        + (SELECT count(*) FROM pg_publication WHERE pubname = 'younger')";
    assert_eq!(database.sql().value(created).await.unwrap(), "0");
}

async fn the_printed_script_leaves_the_slot_to_init(server: Server) {
    let migration = Migration::start(server, DROPS_SLOT).await;
    run_printed_script(&migration).await;
    assert_eq!(migration.relay_slot_column("slot_name").await, None);

    // The relay's own role can do the rest.
    let output = run_command(&migration.settings, "init", &[]).await;
    assert!(output.success, "{output:?}");
    assert_eq!(migration.deliver_up_to(4).await, [1, 2, 3, 4]);
}

/// Runs the SQL of `init --print` as the administrator.
async fn run_printed_script(migration: &Migration) {
    let script = run_command(&migration.settings, "init", &["--print"]).await;
    assert!(script.success, "{script:?}");
    migration.database.sql().run(&script.stdout).await;
}
