//! Tests the publication that `init` creates, and how `init` and `check` treat an existing one that
//! is unsuitable.
//!
//! `create_outbox` creates both the table `outbox` and the relay's publication.

use super::*;

on_postgres!(
    the_publication_lets_the_application_update_and_delete,
    a_publication_that_breaks_updates_and_deletes_is_a_warning,
    a_publication_without_publish_via_partition_root_is_refused,
    sharing_a_publication_requires_an_explicit_option
);
on_each_postgres!(omitted_columns_and_inserts_are_reported_with_a_working_fix);

/// Creates an outbox with one row and no primary key. PostgreSQL rejects updates and deletes on
/// such a table if a publication publishes them.
const CREATE_KEYLESS_OUTBOX: &str = "
    CREATE TABLE outbox (id uuid, aggregate_type text, aggregate_id text, type text, payload jsonb);
    INSERT INTO outbox (id) VALUES (gen_random_uuid())";

async fn the_publication_lets_the_application_update_and_delete(server: Server) {
    let database = Database::create(server, "a11").await;
    database.sql().run(CREATE_KEYLESS_OUTBOX).await;
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--existing", "skip"]).await;

    // These updates and deletes would fail if the publication published them.
    database.sql().run("UPDATE outbox SET type = 'x'; DELETE FROM outbox").await;
    database.sql().run("ALTER TABLE outbox REPLICA IDENTITY NOTHING").await;
    database
        .sql()
        .run("INSERT INTO outbox (id) VALUES (gen_random_uuid()); DELETE FROM outbox")
        .await;

    let report = check(&settings).await;
    assert_eq!(report.findings("error"), [""; 0]);
    assert!(!report.findings("warning").iter().any(|line| line.contains("replica identity")));
}

async fn a_publication_that_breaks_updates_and_deletes_is_a_warning(server: Server) {
    let database = Database::create(server, "a11").await;
    database.sql().run(CREATE_KEYLESS_OUTBOX).await;
    database.sql().run(&format!("CREATE PUBLICATION {} FOR TABLE outbox", database.name())).await;
    assert!(database.sql().try_run("DELETE FROM outbox").await.is_err());

    let settings = stdout_settings(&database);
    init(&database, &settings, &["--existing", "skip"]).await;
    let report = check(&settings).await;
    assert_eq!(report.findings("error"), [""; 0]);
    let fix = report.expect_finding_and_get_fix(
        "warning",
        &["`public.outbox`", "no primary key or replica identity"],
    );
    database.sql().run(code_spans(&fix)[0]).await;
    database.sql().run("DELETE FROM outbox").await;
    assert!(
        !check(&settings)
            .await
            .findings("warning")
            .iter()
            .any(|line| line.contains("replica identity"))
    );
}

async fn a_publication_without_publish_via_partition_root_is_refused(server: Server) {
    let database = Database::create(server, "a19").await;
    database
        .sql()
        .run(
            "CREATE TABLE outbox (id uuid, payload jsonb, aggregate_type text, aggregate_id text,
                event_type text, created_at timestamptz NOT NULL) PARTITION BY RANGE (created_at);
              CREATE TABLE outbox_2026 PARTITION OF outbox
                FOR VALUES FROM ('2026-01-01') TO ('2027-01-01')",
        )
        .await;
    let publication = format!(
        "CREATE PUBLICATION {} FOR TABLE outbox WITH (publish = 'insert')",
        database.name()
    );
    database.sql().run(&publication).await;

    let settings = stdout_settings(&database);
    let url = database.admin_url();
    let output = run_command(&settings, "init", &["--url", &url]).await;
    assert!(!output.success && output.stderr.contains("publish_via_partition_root"), "{output:?}");

    let report = check(&settings).await;
    let fix = report
        .expect_finding_and_get_fix("error", &["`public.outbox`", "under the partition names"]);
    database.sql().run(code_spans(&fix)[0]).await;
    init(&database, &settings, &[]).await;
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);
}

async fn sharing_a_publication_requires_an_explicit_option(server: Server) {
    let database = Database::create(server, "shared").await;
    let sql = database.sql();
    database.create_outbox().await;
    sql.run("CREATE TABLE other (LIKE outbox INCLUDING ALL)").await;
    let first = stdout_settings(&database);
    init(&database, &first, &[]).await;

    let slot = format!("{}_2", database.name());
    let second = first
        .clone()
        .with("source.postgres.slot", slot)
        .with("source.postgres.tables", json!([{"table": "public.other"}]));
    let url = database.admin_url();
    let output = run_command(&second, "init", &["--url", &url]).await;
    let names_first_relay =
        output.stderr.contains(&format!("used by the relay with slot `{}`", database.name()));
    assert!(!output.success && names_first_relay, "{output:?}");

    init(&database, &second, &["--share-publication"]).await;
    // From now on, neither relay needs the option.
    init(&database, &second, &[]).await;
    init(&database, &first, &[]).await;
    assert_eq!(check(&first).await.findings("error"), [""; 0]);
    sql.value(&format!("SELECT pg_drop_replication_slot('{}_2')", database.name())).await;
}

/// This test needs the newest server, because `EXCEPT` for publications was added in PostgreSQL 19.
#[tokio::test(flavor = "multi_thread")]
async fn the_fix_for_an_excluded_outbox_keeps_other_tables_excluded() {
    let database = Database::create(Server::Newest, "exclude").await;
    database.create_outbox().await;
    let sql = database.sql();
    let name = database.name();
    sql.run("CREATE TABLE \"Other\" (id integer)").await;
    sql.run(&format!("DROP PUBLICATION {name}")).await;
    let create = format!("CREATE PUBLICATION {name} FOR ALL TABLES");
    sql.run(&format!("{create} EXCEPT (TABLE outbox, \"Other\")")).await;

    let settings = stdout_settings(&database);
    let output = run_command(&settings, "init", &["--url", &database.admin_url()]).await;
    assert!(!output.success && output.stderr.contains("is excluded from"), "{output:?}");
    let fix = check(&settings)
        .await
        .expect_finding_and_get_fix("error", &["`public.outbox`", "is excluded from"]);
    sql.run(code_spans(&fix)[0]).await;
    init(&database, &settings, &[]).await;
    let published = "SELECT string_agg(tablename, ' ') FROM pg_publication_tables
                     WHERE schemaname = 'public'";
    assert_eq!(sql.value(published).await.as_deref(), Some("outbox"));
}

async fn omitted_columns_and_inserts_are_reported_with_a_working_fix(server: Server) {
    let database = Database::create(server, "gaps").await;
    database.create_outbox().await;
    let name = database.name();
    let settings = stdout_settings(&database);
    init(&database, &settings, &[]).await;

    let republish_with = |clauses: &str| {
        format!(
            "ALTER PUBLICATION {name} DROP TABLE outbox; ALTER PUBLICATION {name} ADD TABLE outbox{clauses}"
        )
    };
    for (breaking_change, words) in [
        (
            republish_with(" (id, aggregate_type) WHERE (aggregate_type = 'order')"),
            vec!["table `public.outbox`", "without", "`payload`"],
        ),
        (
            format!("ALTER PUBLICATION {name} SET (publish = 'update')"),
            vec!["does not publish inserts"],
        ),
    ] {
        database.sql().run(&breaking_change).await;
        let fix = check(&settings).await.expect_finding_and_get_fix("error", &words);
        database.sql().run(code_spans(&fix)[0]).await;
        assert_eq!(check(&settings).await.findings("error"), [""; 0], "{breaking_change}");
    }

    // The fix for the column list has kept the row filter, which may be intentional.
    let filter = "SELECT rowfilter FROM pg_publication_tables";
    let filter = database.sql().value(filter).await;
    assert_eq!(filter.as_deref(), Some("(aggregate_type = 'order'::text)"), "the filter changed");

    // Remove the row filter, which would keep `aggregate_type` from being dropped.
    database.sql().run(&format!("ALTER PUBLICATION {name} SET TABLE outbox")).await;
    let generated = "ALTER TABLE outbox DROP COLUMN aggregate_type;
                     ALTER TABLE outbox ADD COLUMN aggregate_type text
                       GENERATED ALWAYS AS ('order') STORED";
    database.sql().run(generated).await;
    let fix = check(&settings)
        .await
        .expect_finding_and_get_fix("error", &["`public.outbox`", "generated", "`aggregate_type`"]);
    // PostgreSQL can publish a generated column only from version 18, so only there is the fix run.
    if server.major() >= 18 {
        database.sql().run(code_spans(&fix)[0]).await;
        assert_eq!(check(&settings).await.findings("error"), [""; 0]);
    }
}
