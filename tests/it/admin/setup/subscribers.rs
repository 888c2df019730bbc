//! Tests that `init` needs consent for tables that can stop a subscriber of a publication of all
//! tables, and the SQL that prepares such a subscriber.

use std::fs;

use super::*;
use crate::support::postgres_client;

on_postgres!(
    a_subscriber_that_is_prepared_as_advised_keeps_replicating,
    init_needs_consent_for_its_state_tables,
    init_needs_consent_for_a_new_outbox_table,
    the_printed_sql_needs_consent,
    debeziums_publication_needs_no_consent,
);

/// The words of the warning, which names the publication, the table and the way to the SQL.
const WARNING: [&str; 3] = ["publication `everything`", "`pgoutbox.relay`", "--print --subscriber"];

/// Creates an outbox that can be read in both modes.
async fn create_outbox(database: &Database) {
    database.create_outbox().await;
    let add_columns =
        "ALTER TABLE outbox ADD seq bigserial, ADD xid xid8 DEFAULT pg_current_xact_id()";
    database.sql().run(add_columns).await;
}

/// Gives `database` an outbox, and a publication of all tables as its only one. Returns the
/// settings of a relay in `mode`, for which `init` has not run.
async fn publish_everything(database: &Database, mode: &str) -> Settings {
    create_outbox(database).await;
    let name = database.name();
    let publish = format!("DROP PUBLICATION {name}; CREATE PUBLICATION everything FOR ALL TABLES");
    database.sql().run(&publish).await;
    stdout_settings(database).with("source.postgres.mode", mode)
}

async fn a_subscriber_that_is_prepared_as_advised_keeps_replicating(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    for mode in ["wal", "table"] {
        let publisher = Database::create_on(&postgres.cluster(), "publisher").await;
        let subscriber = Database::create_on(&postgres.cluster(), "subscriber").await;
        let settings = publish_everything(&publisher, mode).await;
        create_outbox(&subscriber).await;
        // A subscription to its own server cannot create its slot.
        let create_slot =
            format!("SELECT pg_create_logical_replication_slot('{mode}_copy', 'pgoutput')");
        publisher.sql().value(&create_slot).await;
        let subscribe = format!(
            "CREATE SUBSCRIPTION {mode}_copy CONNECTION '{}' PUBLICATION everything
             WITH (create_slot = false, copy_data = false, disable_on_error)",
            publisher.admin_url()
        );
        subscriber.sql().run(&subscribe).await;

        let fix = check(&settings).await.expect_finding_and_get_fix("warning", &WARNING);
        // The fix names a configuration file that existed only for `check`.
        let options = code_spans(&fix)[0].split(' ').filter(|word| word.starts_with("--"));
        let printed = run_command(&settings, "init", &Vec::from_iter(options)).await;
        subscriber.sql().run(&printed.stdout).await;

        // The receipt tables are published and written too.
        let settings = settings.with("source.postgres.receipts", "on");
        init(&publisher, &settings, &["--yes"]).await;
        let _relay = Relay::streaming(&settings).await;
        publisher.insert("order", "a", 1).await;
        assert!(run_command(&settings, "wait", &[]).await.success);
        publisher.insert("order", "a", 2).await;
        wait_until("the subscriber to have both rows", async || {
            let count = subscriber.sql().value("SELECT count(*) FROM outbox").await;
            (count.as_deref() == Some("2")).then_some(())
        })
        .await;

        let warnings = check(&settings).await.findings("warning");
        assert!(!warnings.concat().contains("subscriber"), "{warnings:?}");
    }
}

async fn init_needs_consent_for_its_state_tables(server: Server) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("relay.yaml");
    for mode in ["wal", "table"] {
        // Each row has the command, what is typed if it runs at a terminal, and whether it sets up
        // the relay.
        for (command, typed, continues) in [
            ("init", Some("\n"), false),
            ("init", Some("y\n"), true),
            ("init --yes", Some(""), true),
            ("init", None, false),
            ("run --init", None, false),
            ("run --init", Some("y\n"), true),
            ("run --init --yes", Some(""), true),
        ] {
            let database = Database::create(server, "subscribed").await;
            let settings = publish_everything(&database, mode).await;
            let settings = settings.with("source.postgres.url", database.admin_url());
            fs::write(&file, settings.text()).unwrap();
            let line = format!("{} {command} -c {}", settings.program.display(), file.display());
            let mut process = match typed {
                Some(typed) => Relay::start_on_terminal(&line, typed),
                None => Relay::start_in_shell(&line),
            };

            if command.starts_with("run") && continues {
                process.wait_for_log(&["created", "table pgoutbox.parked"]).await;
                process.interrupt();
            }
            let status = process.wait_exit().await;
            let output = process.whole_log();
            assert_eq!(status.success(), continues, "{mode} {command}: {output}");
            assert!(WARNING.iter().all(|words| output.contains(words)), "{output}");
            let was_asked = output.contains("[y/N]");
            assert_eq!(was_asked, !command.contains("--yes") && typed.is_some(), "{output}");
            assert_eq!(output.contains("repeat this command with `--yes`"), !continues, "{output}");

            let has_changed = "SELECT to_regnamespace('pgoutbox') IS NOT NULL OR count(*) > 1 FROM pg_publication";
            let has_changed = database.sql().value(has_changed).await.as_deref() == Some("t");
            assert_eq!(has_changed, continues, "{mode} {command}: {output}");
        }
    }
}

async fn init_needs_consent_for_a_new_outbox_table(server: Server) {
    let database = Database::create(server, "subscribed").await;
    let settings = publish_everything(&database, "table").await;
    init(&database, &settings, &["--yes"]).await;

    let settings = settings.with("source.postgres.tables", ["public.outbox", "public.added"]);
    let arguments = ["--create-table", "--url", &database.admin_url()];
    let output = run_command(&settings, "init", &arguments).await;
    assert!(!output.success && output.stdout.contains("table `public.added`"), "{output:?}");
    assert_eq!(database.sql().value("SELECT to_regclass('added')").await, None);
    init(&database, &settings, &["--create-table", "--yes"]).await;
}

async fn the_printed_sql_needs_consent(server: Server) {
    let database = Database::create(server, "subscribed").await;
    let settings = publish_everything(&database, "wal").await;
    for (arguments, continues) in [(&["--print"][..], false), (&["--print", "--yes"], true)] {
        let script = tempfile::NamedTempFile::new().unwrap();
        fs::write(&script, run_command(&settings, "init", arguments).await.stdout).unwrap();
        let mut psql = postgres_client("psql");
        psql.args(["-X", "-d", &database.admin_url(), "-f"]).arg(script.path());
        let output = spawn_blocking(move || psql.output().unwrap()).await.unwrap();

        let state_table = database.sql().value("SELECT to_regclass('pgoutbox.relay')").await;
        assert_eq!(state_table.is_some(), continues, "{output:?}");
    }
}

async fn debeziums_publication_needs_no_consent(server: Server) {
    // The name of a slot is unique on its server.
    let postgres = PrivatePostgres::start(server, &[]).await;
    // Each row has the publication, the slots, whether the relay adopts that publication, and
    // whether `init` continues. `$name` is the relay's slot.
    for (publication, slots, is_adopted, continues) in [
        ("dbz_publication", &["connector"][..], false, true),
        ("everything", &["debezium"], false, true),
        ("everything", &["$name"], true, true),
        ("everything", &["$name", "reporting"], true, false),
    ] {
        let database = Database::create_on(&postgres.cluster(), "debezium").await;
        create_outbox(&database).await;
        database.sql().run(&format!("CREATE PUBLICATION {publication} FOR ALL TABLES")).await;
        for slot in slots {
            let slot = slot.replace("$name", database.name());
            let create = format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')");
            database.sql().value(&create).await;
        }

        let mut settings = stdout_settings(&database);
        if is_adopted {
            settings = settings.with("source.postgres.publication", publication);
        }
        let output = run_command(&settings, "init", &["--url", &database.admin_url()]).await;
        assert_eq!(output.success, continues, "{publication} with {slots:?}: {output:?}");
    }
}
