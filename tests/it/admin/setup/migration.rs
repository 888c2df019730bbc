//! Tests `pgoutbox init --print --migration`, which prints SQL for the application's schema
//! migration tool.
//!
//! The SQL creates the outbox table, and ends with a comment that names the `init` command that
//! completes the setup.

use super::{check, code_spans, init};
use crate::support::{Database, Relay, Server, Settings};

on_postgres!(
    a_migration_runs_in_a_transaction_and_its_advice_completes_the_setup,
    a_partitioned_table_without_daily_partitions_is_reported
);

async fn a_migration_runs_in_a_transaction_and_its_advice_completes_the_setup(server: Server) {
    // Each case has a source mode, of which `table` means polling, and further options for `init`.
    let partitioned = &["--create-table", "--partitioned"][..];
    for (mode, options) in
        [("wal", &[][..]), ("wal", partitioned), ("table", &["--notify"]), ("table", partitioned)]
    {
        let database = Database::create(server, "migration").await;
        let sql = database.sql();
        let url = database.admin_url();
        let settings = Settings::stdout(&database).with("source.postgres.mode", mode);
        let printed = Relay::command(&settings, "init --print --migration", options);
        let migration = String::from_utf8(printed.stdout).unwrap();

        // The migration can be rolled back, and fails if it is applied twice.
        sql.run(&format!("BEGIN; {migration} ROLLBACK")).await;
        assert_eq!(sql.value("SELECT to_regclass('outbox')").await, None);
        sql.run(&migration).await;
        assert!(sql.try_run(&migration).await.is_err());

        // This event is written between the migration and the advised `init`, and the relay must
        // still deliver it.
        sql.run("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'a', 'early')").await;
        // The migration has created all indexes, so `init` must not add one.
        let indexes = "SELECT count(*) FROM pg_indexes WHERE tablename = 'outbox'";
        let before = sql.value(indexes).await;

        // `ADMIN` is the printed placeholder for the administrator's URL.
        let (_, advised_arguments) = migration.rsplit_once("pgoutbox init").unwrap();
        let advice = advised_arguments.replace("ADMIN", &url);
        let output = Relay::command(&settings, "init", &Vec::from_iter(advice.split_whitespace()));
        assert!(output.status.success(), "{output:?}");
        assert_eq!(sql.value(indexes).await, before);
        assert_eq!(Relay::start(&settings).wait_printed(1).await[0]["event_type"], "early");
    }
}

async fn a_partitioned_table_without_daily_partitions_is_reported(server: Server) {
    const WARNING: &str = "has only its default partition";
    let database = Database::create(server, "migration").await;
    let sql = database.sql();
    let settings = Settings::stdout(&database);
    let printed =
        Relay::command(&settings, "init --print --migration --create-table --partitioned", &[]);
    sql.run(&String::from_utf8(printed.stdout).unwrap()).await;
    // The migration creates only the default partition. A plain `init` adds no daily partitions
    // either, and prints a warning.
    assert!(init(&database, &settings, &[]).await.contains(WARNING));

    // This row goes to the default partition, so the fix cannot create today's partition.
    sql.run("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'a', 'early')").await;
    let fix = check(&settings).await.expect_finding_and_get_fix("warning", &[WARNING]);
    // Run the first command that the fix quotes in backticks. `check` then reports that the daily
    // partitions exist.
    Relay::run_command_line(
        &settings,
        &code_spans(&fix)[0].replace("ADMIN", &database.admin_url()),
    );
    check(&settings).await.expect_finding_and_get_fix("ok", &["partitions of", "exist for"]);
}
