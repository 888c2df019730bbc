//! Tests what `pgoutbox init` creates, and what it reports while an open transaction delays the
//! slot's creation.

use super::*;
use crate::support::{postgres_client, run_to_end};

in_fast_suite!(a_second_init_changes_nothing, the_printed_sql_does_what_init_does);
on_postgres!(
    an_unprivileged_role_is_advised_to_use_an_admin_url_or_print,
    an_existing_slot_is_adopted,
    init_warns_when_it_creates_a_slot_without_a_wal_limit,
    init_and_check_describe_the_tables_again_only_after_a_change,
    init_names_the_transaction_it_waits_for_and_leaves_no_slot,
    init_names_a_prepared_transaction_of_another_database
);
on_each_postgres!(init_creates_everything_that_check_requires);

/// How long `init` may wait for the slot's creation. `init` looks up the blocking transaction every
/// 5 s, so this timeout deliberately coincides with the second lookup. The error must name the
/// transaction even if that lookup finds nothing.
const SLOT_TIMEOUT: &str = "10s";

/// Describes what `init` creates, as sorted rows that can be compared between databases because
/// they omit the names that differ. The parts of the query cover the tables' columns, the
/// publication, the relay's row in `pgoutbox.relay` (`marker`), the slot and the role's privileges.
/// The `UNION` forces each part into the same five columns, so the column names have no meaning.
async fn describe_setup(database: &Database) -> Vec<Vec<Option<String>>> {
    let name = database.name();
    let query = format!(
        "SELECT attrelid::regclass::text, attname, format_type(atttypid, NULL), attnotnull,
                pg_get_expr(adbin, adrelid)
         FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
         WHERE attrelid IN ('outbox'::regclass, 'pgoutbox.relay'::regclass, 'pgoutbox.parked'::regclass)
           AND attnum > 0
         UNION ALL
         SELECT pubinsert, pubupdate, pubdelete, pubtruncate, pubviaroot FROM (
           SELECT 'publication', concat(pubinsert, pubupdate, pubdelete, pubtruncate), tablename,
                  pubviaroot, NULL
           FROM pg_publication JOIN pg_publication_tables USING (pubname) WHERE pubname = '{name}'
         ) AS publication (pubinsert, pubupdate, pubdelete, pubtruncate, pubviaroot)
         UNION ALL
         SELECT 'marker', (created_lsn IS NULL)::text, (created_at IS NULL)::text, NULL, NULL
         FROM pgoutbox.relay WHERE slot = '{name}'
         UNION ALL
         SELECT 'slot', plugin, to_jsonb(slot) ->> 'failover', NULL, NULL
         FROM pg_replication_slots AS slot WHERE slot_name = '{name}'
         UNION ALL
         SELECT 'role', privilege,
                has_table_privilege('{name}', 'pgoutbox.relay', privilege)::text,
                has_table_privilege('{name}', 'outbox', privilege),
                has_table_privilege('{name}', 'pgoutbox.parked', privilege)::text
         FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege"
    );
    let mut rows = database.sql().rows(&query).await;
    rows.sort();
    rows
}

async fn init_creates_everything_that_check_requires(server: Server) {
    let database = Database::create(server, "init").await;
    let settings = stdout_settings(&database);
    let before = check(&settings).await;
    before.expect_finding_and_get_fix("error", &["table `public.outbox`", "does not exist"]);
    before.expect_finding_and_get_fix("error", &["publication `", "does not exist"]);
    assert!(
        before
            .expect_finding_and_get_fix("error", &["pgoutbox.relay"])
            .contains("`pgoutbox init -c ")
    );

    let stdout = init(&database, &settings, &["--create-table"]).await;
    for part in
        ["created  table public.outbox", "created  publication", "created  slot", "granted  SELECT"]
    {
        assert!(stdout.contains(part), "{stdout}");
    }
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);

    // The slot is a failover slot from PostgreSQL 17. Older versions lack that column, so
    // `to_jsonb` is used to read it as NULL.
    let failover = "SELECT to_jsonb(s) ->> 'failover' FROM pg_replication_slots AS s
                    WHERE slot_name = current_database()";
    let expected = (server.major() >= 17).then(|| "true".to_owned());
    assert_eq!(database.sql().value(failover).await, expected);

    // The relay's row in `pgoutbox.relay` records the position at which the slot was created.
    let count_state_rows = "SELECT count(*) FROM pgoutbox.relay JOIN pg_replication_slots AS s
                  ON s.slot_name = slot AND s.confirmed_flush_lsn = created_lsn";
    assert_eq!(database.sql().value(count_state_rows).await.as_deref(), Some("1"));
}

async fn init_warns_when_it_creates_a_slot_without_a_wal_limit(server: Server) {
    for (limit, expected_warnings) in [("-1", 1), ("1GB", 0)] {
        let postgres = PrivatePostgres::start(server, &[("max_slot_wal_keep_size", limit)]).await;
        for shard_count in [1, 2] {
            let database = Database::create_on(&postgres.cluster(), "limit").await;
            let settings = stdout_settings(&database).with_shards(shard_count);
            let stdout = init(&database, &settings, &["--create-table"]).await;
            let warnings = stdout.matches("`max_slot_wal_keep_size` is unlimited").count();
            assert_eq!(warnings, expected_warnings, "{stdout}");
        }
    }
}

async fn a_second_init_changes_nothing(server: Server) {
    let database = Database::create(server, "twice").await;
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    let state_query = "SELECT to_jsonb(r), s.confirmed_flush_lsn FROM pgoutbox.relay AS r
                      JOIN pg_replication_slots AS s ON s.slot_name = slot";
    let first = (describe_setup(&database).await, database.sql().rows(state_query).await);
    let stdout = init(&database, &settings, &["--create-table"]).await;
    assert!(stdout.lines().all(|line| line.starts_with("exists")), "{stdout}");
    assert_eq!((describe_setup(&database).await, database.sql().rows(state_query).await), first);

    // With nothing left to create, `init` also succeeds as the relay's unprivileged role.
    let output = run_command(&settings, "init", &[]).await;
    assert!(output.success, "{output:?}");
}

/// The script must also work while another transaction is open, for which the slot's creation has
/// to wait.
async fn the_printed_sql_does_what_init_does(server: Server) {
    let by_init = Database::create(server, "byinit").await;
    init(&by_init, &stdout_settings(&by_init), &["--create-table"]).await;
    let by_hand = Database::create(server, "byhand").await;
    let printed =
        run_command(&stdout_settings(&by_hand), "init", &["--print", "--create-table"]).await;
    assert!(printed.success, "{printed:?}");
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(script.path(), &printed.stdout).unwrap();
    let psql = || {
        let mut psql = postgres_client("psql");
        psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-d", &by_hand.admin_url(), "-f"]);
        psql.arg(script.path());
        psql
    };

    let writer = by_hand.connect().await;
    writer.run("BEGIN; SELECT pg_current_xact_id()").await;
    let running_script = spawn_blocking({
        let mut psql = psql();
        move || run_to_end(&mut psql)
    });
    let waits = "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted
                 AND pid IN (SELECT pid FROM pg_stat_activity WHERE datname = current_database())";
    wait_until("the slot's creation to wait", async || {
        (by_hand.sql().value(waits).await.as_deref() != Some("0")).then_some(())
    })
    .await;
    writer.run("COMMIT").await;
    running_script.await.unwrap();
    assert_eq!(describe_setup(&by_hand).await, describe_setup(&by_init).await);
    assert_eq!(check(&stdout_settings(&by_hand)).await.findings("error"), [""; 0]);

    // Running the script again changes nothing.
    run_to_end(&mut psql());
    assert_eq!(describe_setup(&by_hand).await, describe_setup(&by_init).await);
}

async fn an_unprivileged_role_is_advised_to_use_an_admin_url_or_print(server: Server) {
    let database = Database::create(server, "denied").await;
    let output = run_command(&stdout_settings(&database), "init", &["--create-table"]).await;
    assert!(!output.success);
    // SQLSTATE 42501 is `insufficient_privilege`.
    for part in
        ["42501", "`pgoutbox init -c ", " --url ADMIN --create-table`", " --print --create-table`"]
    {
        assert!(output.stderr.contains(part), "{output:?}");
    }
    assert_eq!(relay_slot_count(&database).await.as_deref(), Some("0"));
}

/// `init` *adopts* a slot that another client has created: it keeps the slot, and creates the
/// relay's stored state for it.
async fn an_existing_slot_is_adopted(server: Server) {
    let database = Database::create(server, "adopt").await;
    database.create_outbox().await;
    let name = database.name();
    let create = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
    database.sql().value(&create).await;
    let settings = stdout_settings(&database);
    let stdout = init(&database, &settings, &[]).await;
    assert!(stdout.contains(&format!("adopted  slot {name}")), "{stdout}");

    // For an adopted slot, the relay's row in `pgoutbox.relay` has no creation time.
    let created_at_query = "SELECT created_at FROM pgoutbox.relay WHERE slot = current_database()";
    assert_eq!(database.sql().rows(created_at_query).await, [[None]]);
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);

    // Without that row, `check` warns that the existing slot would be adopted.
    database.sql().run("DELETE FROM pgoutbox.relay").await;
    check(&settings).await.expect_finding_and_get_fix("warning", &["adopts it"]);
}

async fn init_names_the_transaction_it_waits_for_and_leaves_no_slot(server: Server) {
    // This needs a private server. On the shared one, `init` might wait for another test's
    // transaction first.
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "a28").await;
    database.create_outbox().await;
    let settings = stdout_settings(&database);
    let writer = database.connect().await;
    writer.run("BEGIN").await;
    let xid = writer.value("SELECT pg_current_xact_id()").await.unwrap();
    let pid = writer.value("SELECT pg_backend_pid()").await.unwrap();

    // Both the progress message and the timeout error name the open transaction.
    let url = database.admin_url();
    let output = run_command(&settings, "init", &["--url", &url, "--timeout", SLOT_TIMEOUT]).await;
    assert!(!output.success);
    let (waiting, timeout_error) = output.stderr.split_once("timed out").expect(&output.stderr);
    for message in [waiting, timeout_error] {
        for part in [&format!("xid {xid}"), &format!("pid {pid}"), database.name()] {
            assert!(message.contains(part), "{part} is not in: {message}");
        }
    }
    assert_eq!(relay_slot_count(&database).await.as_deref(), Some("0"));

    // A second `init` succeeds once the transaction commits.
    let second_init = tokio::spawn({
        let settings = settings.clone();
        async move { run_command(&settings, "init", &["--url", &url]).await }
    });
    wait_until("the slot's creation to wait", async || {
        let waits = "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted
                     AND transactionid::text = ";
        let waits = database.sql().value(&format!("{waits}'{xid}'")).await;
        (waits.as_deref() != Some("0")).then_some(())
    })
    .await;
    writer.run("COMMIT").await;
    let output = second_init.await.unwrap();
    assert!(output.success, "{output:?}");
    assert_eq!(relay_slot_count(&database).await.as_deref(), Some("1"));
}

async fn init_names_a_prepared_transaction_of_another_database(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("max_prepared_transactions", "2")]).await;
    let cluster = postgres.cluster();
    let database = Database::create_on(&cluster, "a28").await;
    database.create_outbox().await;
    let other_database = cluster.connect("postgres").await;
    other_database.run("BEGIN; CREATE TABLE t (x int); PREPARE TRANSACTION 'orphan'").await;

    let settings = stdout_settings(&database);
    let url = database.admin_url();
    let output = run_command(&settings, "init", &["--url", &url, "--timeout", SLOT_TIMEOUT]).await;
    assert!(!output.success);
    for part in ["gid `orphan`", "database `postgres`", "ROLLBACK PREPARED 'orphan'"] {
        assert!(output.stderr.contains(part), "{part} is not in: {output:?}");
    }
    assert_eq!(relay_slot_count(&database).await.as_deref(), Some("0"));

    other_database.run("ROLLBACK PREPARED 'orphan'").await;
    init(&database, &settings, &[]).await;
}

async fn init_and_check_describe_the_tables_again_only_after_a_change(server: Server) {
    let preload = [("shared_preload_libraries", "pg_stat_statements")];
    let postgres = PrivatePostgres::start(server, &preload).await;
    let database = Database::create_on(&postgres.cluster(), "described").await;
    database.create_outbox().await;
    database.sql().run("CREATE EXTENSION pg_stat_statements").await;
    let table = json!({"table": "public.outbox", "retention": {"keep": "1d"}});
    let settings = stdout_settings(&database).with("source.postgres.tables", json!([table]));
    // To *describe* the tables is to read their definitions from the catalog. This closure counts
    // the runs of that query, which it recognizes by its first words.
    let descriptions_since_last_call = async || {
        let count =
            "SELECT sum(calls) FROM pg_stat_statements WHERE query ~ '^SELECT to_json.described'";
        let count = database.sql().value(count).await.unwrap();
        database.sql().run("SELECT pg_stat_statements_reset()").await;
        count
    };

    // The first `init` describes the tables three times: at its start, after publishing them and
    // granting access, and while it writes the relay's state.
    init(&database, &settings, &[]).await;
    assert_eq!(descriptions_since_last_call().await, "3");

    init(&database, &settings, &[]).await;
    assert_eq!(descriptions_since_last_call().await, "1");

    check(&settings).await;
    assert_eq!(descriptions_since_last_call().await, "1");
}
