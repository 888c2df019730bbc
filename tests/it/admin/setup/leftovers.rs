//! Tests the privileges and objects that `pgoutbox drop` leaves behind, and the statements that it
//! prints to remove them.

use super::drop::run_drop_ok;
use super::*;

on_each_postgres!(the_printed_statements_let_the_role_be_dropped);
on_postgres!(
    a_polling_relay_leaves_an_index_and_a_column_privilege,
    a_forced_drop_names_the_polling_relay_that_it_halts,
    privileges_that_others_may_need_come_with_a_caveat_or_no_statement
);

/// Returns the SQL statements in the output of `drop`, which are its indented lines.
fn statements(output: &str) -> Vec<&str> {
    output.lines().filter(|line| line.starts_with(' ')).map(str::trim).collect()
}

/// Runs the printed statements, and fails unless `DROP ROLE` then works.
async fn apply_statements_and_drop_role(database: &Database, output: &str) {
    for statement in statements(output) {
        database.sql().run(statement).await;
    }
    // This is rolled back, because the cleanup of `Database` drops the role at the end of the test.
    database.sql().run(&format!("BEGIN; DROP ROLE {}; ROLLBACK", database.name())).await;
}

async fn the_printed_statements_let_the_role_be_dropped(server: Server) {
    let database = Database::create(server, "revoke").await;
    let role = database.name();
    // This setup gives the role many kinds of privileges, each of which needs its own `REVOKE`.
    database
        .sql()
        .run(&format!(
            r#"CREATE SCHEMA "My App";
               REVOKE CONNECT ON DATABASE {role} FROM PUBLIC;
               GRANT pg_monitor TO {role};
               ALTER DEFAULT PRIVILEGES IN SCHEMA "My App" GRANT SELECT ON TABLES TO {role};
               CREATE TABLE timers (
                   id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, type text, payload jsonb)"#
        ))
        .await;
    let tables = json!([
        {"table": "\"My App\".outbox", "retention": {"keep": "7d"}},
        {"table": "public.timers", "schedule": true},
    ]);
    let settings = stdout_settings(&database).with("source.postgres.tables", tables);
    init(&database, &settings, &["--create-table", "--partitioned"]).await;

    let output = run_drop_ok(&database, &settings, &[]).await;
    for expected in [
        "if nothing else connects as this role",
        "kept     daily partitions of table My App.outbox",
        r#"REVOKE DELETE, SELECT ON TABLE "My App".outbox FROM"#,
        r#"ON TABLE "My App".outbox_default FROM"#,
        "REVOKE USAGE ON SEQUENCE public.timers_id_seq FROM",
        "ON TABLE pgoutbox.scheduled_",
        "REVOKE EXECUTE ON FUNCTION pgoutbox.drop_partition(",
        "REVOKE CONNECT ON DATABASE",
        "REVOKE pg_monitor FROM",
    ] {
        assert!(output.contains(expected), "{expected} in {output}");
    }
    // `drop` says "which `init` does not grant" about a privilege that it does not recognize as the
    // relay's. There is none here.
    assert!(!output.contains("does not grant"), "{output}");
    apply_statements_and_drop_role(&database, &output).await;
}

async fn a_polling_relay_leaves_an_index_and_a_column_privilege(server: Server) {
    let database = Database::create(server, "index").await;
    database.create_outbox().await;
    let sql = database.sql();
    // A polling relay uses `processed_at` as its status column, so `init` grants the privilege to
    // update it, and creates an index. The index on `type` belongs to the application.
    sql.run("ALTER TABLE outbox ADD seq bigint GENERATED ALWAYS AS IDENTITY, ADD processed_at timestamptz; CREATE INDEX ON outbox (type)").await;
    let settings = stdout_settings(&database).with("source.postgres.mode", "table");
    init(&database, &settings, &[]).await;

    let output = run_drop_ok(&database, &settings, &[]).await;
    assert!(output.contains("REVOKE UPDATE (processed_at) ON TABLE public.outbox"), "{output}");
    apply_statements_and_drop_role(&database, &output).await;
    // The statements have dropped the relay's polling index, and kept the application's indexes.
    let indexes = "SELECT string_agg(indexname, ' ' ORDER BY indexname) FROM pg_indexes WHERE tablename = 'outbox'";
    assert_eq!(sql.value(indexes).await.as_deref(), Some("outbox_pkey outbox_type_idx"));
}

async fn a_forced_drop_names_the_polling_relay_that_it_halts(server: Server) {
    let database = Database::create(server, "forced").await;
    let settings = stdout_settings(&database).with("source.postgres.mode", "table");
    init(&database, &settings, &["--create-table"]).await;
    let mut relay = Relay::streaming(&settings).await;

    let output = run_command(&settings, "drop", &["--force", "--url", &database.admin_url()]).await;
    let warning = format!("the relay is still running as pid {} on ", relay.pid());
    assert!(output.success && output.stderr.contains(&warning), "{output:?}");
    relay.wait_state("halted").await;
}

async fn privileges_that_others_may_need_come_with_a_caveat_or_no_statement(server: Server) {
    let database = Database::create(server, "caveat").await;
    let role = database.name();
    let first = stdout_settings(&database);
    init(&database, &first, &["--create-table"]).await;
    let other = format!("{role}_2");
    let second = first
        .clone()
        .with("source.postgres.slot", &*other)
        .with("source.postgres.publication", &*other);
    init(&database, &second, &[]).await;

    // The second relay may use the same role, so nothing is revoked.
    let output = run_drop_ok(&database, &first, &["--dry-run"]).await;
    assert!(output.contains(&format!("a remaining relay ({other}) may need")), "{output}");
    assert!(!output.contains("REVOKE"), "{output}");

    // This drops the second relay with the first relay's configuration. The first relay still needs
    // its role, so nothing is revoked.
    let output = run_drop_ok(&database, &first, &["--slot", &other]).await;
    assert!(!output.contains("REVOKE"), "{output}");

    // A privilege that `init` did not grant is mentioned, but not revoked.
    database.sql().run(&format!("CREATE TABLE users (); GRANT SELECT ON users TO {role}")).await;
    let output = run_drop_ok(&database, &first, &["--dry-run"]).await;
    assert!(output.contains("users, which `init` does not grant"), "{output}");
    assert!(!statements(&output).concat().contains("users"), "{output}");

    // A role that writes to the outbox or owns it may be the application's, so nothing is revoked.
    // That includes `pg_monitor`, for which `drop` otherwise prints a `REVOKE`.
    for change in ["GRANT INSERT ON outbox TO", "ALTER TABLE outbox OWNER TO"] {
        database.sql().run(&format!("{change} {role}; GRANT pg_monitor TO {role}")).await;
        let output = run_drop_ok(&database, &first, &["--dry-run"]).await;
        assert!(output.contains("the application may need them"), "{output}");
        assert!(!output.contains("REVOKE"), "{output}");
    }
}
