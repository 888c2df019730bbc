//! Tests that `check` warns about problems with PostgreSQL's settings, the relay's role and the
//! outbox table.
//!
//! `provoke_warning` runs SQL, waits for the warning with the given words, and returns its fix.
//! `provoke_and_fix_warning` also runs that fix, and waits for a clean check. The outbox has the
//! identity column `seq`.

use super::*;
use crate::admin::verify::record_all_rows_as_processed;

on_postgres!(
    restrictions_on_the_relay_role_are_reported,
    unsuitable_connection_timeouts_are_reported,
    an_invalid_index_is_reported,
    clock_skew_is_reported
);
on_each_postgres!(
    a_server_that_keeps_too_much_or_too_little_wal_is_found,
    a_table_without_an_identity_column_is_reported
);

/// The SQL with which to provoke a warning whose cause is already in place. It does nothing.
const NO_OP_SQL: &str = "SELECT";

async fn restrictions_on_the_relay_role_are_reported(server: Server) {
    let healthy = HealthySetup::new(server).await;
    let name = healthy.database.name();
    let role = format!("role `{name}`");

    let revoke = format!("REVOKE pg_monitor FROM {name}");
    healthy.provoke_and_fix_warning(&revoke, &[&role, "lacks `pg_monitor`"]).await;

    let limit_connections = format!("ALTER ROLE {name} CONNECTION LIMIT 3");
    healthy
        .provoke_and_fix_warning(&limit_connections, &[&role, "is limited to 3 connections"])
        .await;
    let limit_connections = format!("ALTER DATABASE {name} CONNECTION LIMIT 2");
    let fix = healthy
        .provoke_warning(&limit_connections, &["database `", "is limited to 2 connections"])
        .await;
    // The fix is one statement, which lifts the database's limit.
    healthy.database.sql().run(&code_spans(&fix)[0]).await;

    // `VALID UNTIL` takes only a literal, so compute the time first. The extra hour leaves three
    // whole days when `check` runs.
    let soon = "to_char(now() + interval '3 days 1 hour', 'YYYY-MM-DD HH24:MI:SSOF')";
    let soon = healthy.database.sql().value(&format!("SELECT {soon}")).await.unwrap();
    let expire_password = format!("ALTER ROLE {name} VALID UNTIL '{soon}'");
    healthy.provoke_and_fix_warning(&expire_password, &[&role, "password expires in 3d"]).await;

    let enable_row_security = "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY";
    healthy
        .provoke_and_fix_warning(
            enable_row_security,
            &["table `public.outbox`", "row-level security", &role],
        )
        .await;
}

async fn unsuitable_connection_timeouts_are_reported(server: Server) {
    let healthy = HealthySetup::new(server).await;
    let name = healthy.database.name();
    let set_tcp_timeout = format!("ALTER ROLE {name} SET tcp_user_timeout = '30s'");
    healthy.provoke_and_fix_warning(&set_tcp_timeout, &["`tcp_user_timeout`", "is 30s"]).await;

    // Without `wal_sender_timeout`, the server does not detect a dead relay. A short timeout causes
    // redeliveries, and a long one delays a takeover. The relay can override the setting for
    // its own connection, so the fix is a `key: value` line of its configuration.
    for (value, words) in [("0", "does not detect"), ("2s", "redelivered"), ("1h", "takes over")] {
        let set_timeout = format!("ALTER ROLE {name} SET wal_sender_timeout = '{value}'");
        let fix = healthy.provoke_warning(&set_timeout, &["`wal_sender_timeout`", words]).await;
        let (key, value) = code_spans(&fix)[0]
            .split_once(": ")
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .unwrap();
        let fixed_settings =
            healthy.settings.clone().with(&format!("source.postgres.{key}"), value);
        wait_for_clean_check(&fixed_settings).await;
    }
}

async fn a_server_that_keeps_too_much_or_too_little_wal_is_found(server: Server) {
    let healthy = HealthySetup::new(server).await;
    let sql = healthy.database.sql();
    let setting = "`max_slot_wal_keep_size`";
    sql.alter_system("max_slot_wal_keep_size", "-1").await;
    healthy.provoke_and_fix_warning(NO_OP_SQL, &[setting, "is unlimited"]).await;

    if server.major() >= 18 {
        sql.alter_system("idle_replication_slot_timeout", "1h").await;
        healthy
            .provoke_and_fix_warning(
                NO_OP_SQL,
                &["`idle_replication_slot_timeout`", "loses its slot"],
            )
            .await;
    }

    // The limit of 100 GB that the first fix has set is too large for this WAL volume.
    let small_volume =
        healthy.settings.clone().with("monitor", json!({"wal_volume_size": "20GiB"}));
    let fix = wait_for_warning(&small_volume, &[setting, "the disk fills up before"]).await;
    for statement in code_spans(&fix) {
        sql.run(&statement).await;
    }
    wait_for_clean_check(&small_volume).await;

    let missing_volume = json!({"wal_volume_path": "/no/such/volume"});
    let missing_volume = healthy.settings.clone().with("monitor", missing_volume);
    let fix =
        wait_for_warning(&missing_volume, &["`monitor.wal_volume_path`", "`/no/such/volume`"])
            .await;
    assert!(fix.contains("`monitor.wal_volume_size`"), "{fix}");

    // A limit of 64 MB is too small for a server that has just written about 100 MB. The statistics
    // are reset first, because the data directory is a copy of a template, whose old statistics
    // would lower the measured WAL rate.
    sql.value("SELECT pg_stat_reset_shared('wal')").await;
    sql.run("CREATE TABLE busy AS SELECT repeat('x', 500) FROM generate_series(1, 200000)").await;
    let name = healthy.database.name();
    // Advancing the slot keeps the lower limit from invalidating it.
    sql.value(&format!("SELECT pg_replication_slot_advance('{name}', pg_current_wal_lsn())")).await;
    // The slot has skipped a row, and `check` would otherwise report that gap too.
    record_all_rows_as_processed(&healthy.database).await;
    sql.alter_system("max_slot_wal_keep_size", "64MB").await;
    healthy
        .provoke_and_fix_warning(NO_OP_SQL, &[setting, "is 64MiB", "one-hour relay outage loses"])
        .await;

    // No relay is confirming, so the slot retains the next 100 MB, which exceeds `max_wal_size`.
    sql.alter_system("max_wal_size", "32MB").await;
    let busy = "INSERT INTO busy SELECT repeat('x', 500) FROM generate_series(1, 200000)";
    let slot = format!("slot `{name}`");
    let fix = healthy.provoke_warning(busy, &[&slot, "retains more WAL than `max_wal_size`"]).await;
    assert!(fix.contains("start the relay"), "{fix}");
}

async fn an_invalid_index_is_reported(server: Server) {
    let healthy = HealthySetup::new(server).await;
    let sql = healthy.database.sql();
    // Event 2 has the same aggregate ID as the setup's event, so the unique index fails and is left
    // invalid.
    healthy.database.insert("order", "1", 2).await;
    let create = "CREATE UNIQUE INDEX CONCURRENTLY half ON outbox (aggregate_id)";
    assert!(sql.try_run(create).await.is_err(), "the index was built despite the duplicate");
    // Deleting the duplicate lets the fix rebuild the index.
    sql.run("DELETE FROM outbox WHERE payload @> '{\"n\": 2}'").await;
    healthy
        .provoke_and_fix_warning(
            NO_OP_SQL,
            &["table `public.outbox`", "index `public.half` is invalid"],
        )
        .await;
}

/// The fix adds a column that records the insertion order. It must work on a partitioned table too,
/// and must not break the inserts of a role that has only the `INSERT` privilege.
async fn a_table_without_an_identity_column_is_reported(server: Server) {
    let healthy = HealthySetup::new(server).await;
    let sql = healthy.database.sql();
    let words = ["table `public.outbox`", "no identity or serial column"];
    healthy.provoke_and_fix_warning("ALTER TABLE outbox DROP COLUMN seq", &words).await;

    let partitioned = "
        DROP TABLE outbox;
        CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
                             type text, payload jsonb) PARTITION BY HASH (aggregate_id);
        CREATE TABLE outbox_all PARTITION OF outbox FOR VALUES WITH (MODULUS 1, REMAINDER 0);
        CREATE ROLE \"may insert\"; GRANT INSERT ON outbox TO \"may insert\"";
    sql.run(partitioned).await;
    // The publication lost its table when that was dropped, so let `pgoutbox init` create the
    // publication again for the new table.
    sql.run(&format!("DROP PUBLICATION {}", healthy.database.name())).await;
    init(&healthy.database, &healthy.settings, /* extra arguments */ &[]).await;
    healthy.provoke_and_fix_warning(NO_OP_SQL, &words).await;

    sql.run("SET ROLE \"may insert\"").await;
    healthy.database.insert("order", "a", 1).await;
}

/// The relay and the server share the machine's clock, so the test replaces `clock_timestamp()` to
/// simulate a skew.
async fn clock_skew_is_reported(server: Server) {
    let healthy = HealthySetup::new(server).await;
    let sql = healthy.database.sql();
    sql.run("SET allow_system_table_mods = on").await;
    sql.run("UPDATE pg_proc SET proname = 'true_clock' WHERE proname = 'clock_timestamp'").await;
    sql.run(
        "CREATE FUNCTION pg_catalog.clock_timestamp() RETURNS timestamptz LANGUAGE sql
         AS $$ SELECT pg_catalog.true_clock() + interval '90 s' $$",
    )
    .await;
    let fix = wait_for_warning(&healthy.settings, &["clock", "90.0 s ahead of the relay's"]).await;
    assert!(fix.contains("timedatectl set-ntp true"), "{fix}");
}
