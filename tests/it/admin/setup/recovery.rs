//! Tests that a dropped or invalidated slot is reported, and that the advised `pgoutbox recover`
//! sends the missed rows.

use super::*;
use crate::support::{self, Refusal, Sql};

in_fast_suite!(a_lost_slot_is_named_with_its_recovery);
on_each_postgres!(the_printed_fix_recovers_from_a_dropped_slot);
on_postgres!(
    state_from_another_server_is_an_error_until_recovery,
    check_warns_about_rows_that_are_deleted_immediately
);

/// The slot is dropped while the relay is stopped. After `recover`, the unprocessed rows are
/// unchanged and are delivered. If a column records their insertion order, they arrive in that
/// order, although their physical order differs.
async fn the_printed_fix_recovers_from_a_dropped_slot(server: Server) {
    for table in TABLES {
        let database = Database::create(server, "a08").await;
        // The short interval makes an idle relay store its progress sooner.
        let settings = stdout_settings(&database).with("monitor.interval", "100ms");
        let sql = database.sql();
        sql.run(table.create).await;
        init(&database, &settings, &["--create-table"]).await;

        // The relay delivers rows 1 to 3, and records them as processed.
        let mut relay = Relay::streaming(&settings).await;
        let began = sql.value("SELECT now()").await.unwrap();
        table.insert(sql, 1..=3).await;
        relay.wait_printed(3).await;
        // The checkpoint in the column `polled` has the time of the stored progress in `at`.
        let has_stored_progress = format!(
            "SELECT (polled::jsonb ->> 'at')::timestamptz > '{began}' FROM pgoutbox.relay
             WHERE slot = current_database() || '/state'"
        );
        wait_until("the rows to be recorded as processed", async || {
            // This writes WAL, so that the relay has a new position to confirm.
            sql.run("SELECT pg_logical_emit_message(true, 'x', 'x')").await;
            (sql.value(&has_stored_progress).await.as_deref() == Some("t")).then_some(())
        })
        .await;
        assert!(relay.terminate().await.success());

        // Rows 6 to 8 reuse the space of the deleted rows, and so are stored before rows 4 and 5.
        table.insert(sql, 4..=5).await;
        sql.run("DELETE FROM outbox WHERE payload IN ('1', '2', '3')").await;
        sql.run("VACUUM outbox").await;
        table.insert(sql, 6..=8).await;
        let rows = "SELECT * FROM outbox ORDER BY payload";
        let before = sql.rows(rows).await;
        sql.value(&format!("SELECT pg_drop_replication_slot('{}')", database.name())).await;

        // The relay exits with code 1 until `recover` has run. A dry run is not enough.
        let refusal = Refusal::from_run(&settings, &[]).await;
        let refusal =
            refusal.assert_error(1, &["no longer exists", "5 rows are not known to be processed"]);
        let [recover] = &support::code_spans(&refusal.fix)[..] else { panic!("{refusal:?}") };

        let dry_run_output = Relay::run_command_line(&settings, &format!("{recover} --dry-run"));
        assert!(
            dry_run_output.contains("5 rows are not known to be processed"),
            "{dry_run_output}"
        );
        Refusal::from_run(&settings, &[]).await.assert_error(1, &["no longer exists"]);
        Relay::run_command_line(&settings, recover);
        assert_eq!(sql.rows(rows).await, before);

        let mut relay = Relay::streaming(&settings).await;
        let mut sent: Vec<_> =
            relay.wait_printed(5).await.iter().map(|event| event["payload"].clone()).collect();
        if !table.is_ordered {
            sent.sort_by_key(ToString::to_string);
        }
        assert_eq!(sent, ["4", "5", "6", "7", "8"]);
    }
}

/// One way in which an application may define its outbox table.
struct OutboxDefinition {
    /// The `CREATE TABLE` statement, or an empty string if `init` creates the table.
    create: &'static str,
    /// The names of the columns for the aggregate type, the aggregate ID and the event type.
    columns: &'static str,
    /// Whether a column records the order of insertion.
    is_ordered: bool,
}

/// The table that `init --create-table` creates.
const DEFAULT_TABLE: OutboxDefinition = OutboxDefinition {
    create: "",
    columns: "aggregate_type, aggregate_id, event_type",
    is_ordered: true,
};

/// The default table, one in Debezium's layout, and one with generated columns.
const TABLES: [OutboxDefinition; 3] = [
    DEFAULT_TABLE,
    OutboxDefinition {
        create: "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
                   aggregatetype varchar(255) NOT NULL, aggregateid varchar(255) NOT NULL,
                   type varchar(255) NOT NULL, payload jsonb)",
        columns: "aggregatetype, aggregateid, type",
        is_ordered: false,
    },
    OutboxDefinition {
        create: "CREATE TABLE outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
                   aggregate_type text, aggregate_id text, event_type text, payload jsonb,
                   size int GENERATED ALWAYS AS (octet_length(payload::text)) STORED)",
        columns: "aggregate_type, aggregate_id, event_type",
        is_ordered: true,
    },
];

impl OutboxDefinition {
    /// Inserts one row per number, each in its own transaction and with the number as its payload.
    async fn insert(&self, sql: &Sql, numbers: std::ops::RangeInclusive<u32>) {
        for n in numbers {
            let columns = self.columns;
            let values = format!("('order', 'a', 'placed', '{n}')");
            sql.run(&format!("INSERT INTO outbox ({columns}, payload) VALUES {values}")).await;
        }
    }
}

/// State from another server is an error, because the URL may point to the wrong server. If the
/// operator runs the advised `recover`, every row in the table is sent.
async fn state_from_another_server_is_an_error_until_recovery(server: Server) {
    let database = Database::create(server, "system").await;
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--create-table"]).await;
    // This simulates a restored dump. The state records the server's system identifier and, in
    // `home`, the OID of the state table. Neither matches after a restore.
    database.sql().run("UPDATE pgoutbox.relay SET system_identifier = '42', home = 1").await;
    // The rows of such a dump can have transaction IDs that this server has not assigned yet.
    DEFAULT_TABLE.insert(database.sql(), 1..=2).await;
    database.sql().run("UPDATE outbox SET xid = '1000000'").await;

    let fix = check(&settings)
        .await
        .expect_finding_and_get_fix("error", &["was created on system 42", "2 rows are not known"]);
    let output = run_command(&settings, "init", &[]).await;
    assert!(!output.success && output.stderr.contains("system 42"), "{output:?}");

    Relay::run_command_line(&settings, &support::code_spans(&fix)[0]);
    let mut relay = Relay::streaming(&settings).await;
    DEFAULT_TABLE.insert(database.sql(), 3..=3).await;
    let sent = relay.wait_printed(3).await;
    let sent: Vec<_> = sent.iter().map(|event| event["payload"].clone()).collect();
    assert_eq!(sent, ["1", "2", "3"]);
}

async fn a_lost_slot_is_named_with_its_recovery(server: Server) {
    let settings_of_server = [("max_slot_wal_keep_size", "1MB"), ("max_wal_size", "32MB")];
    let postgres = PrivatePostgres::start(server, &settings_of_server).await;
    let database = Database::create_on(&postgres.cluster(), "lost").await;
    let name = database.name();
    let settings = stdout_settings(&database);
    init(&database, &settings, &["--create-table"]).await;

    // 40 MB of WAL exceeds the slot's limit, so the checkpoint invalidates the slot.
    let write_wal = "SELECT pg_logical_emit_message(false, 'x', repeat('x', 1000000))
                FROM generate_series(1, 40)";
    database.sql().value(write_wal).await;
    database.sql().run("CHECKPOINT").await;

    let fix = check(&settings)
        .await
        .expect_finding_and_get_fix("error", &[&format!("slot `{name}`"), "is lost"]);
    let [recover] = &support::code_spans(&fix)[..] else { panic!("{fix}") };
    Relay::run_command_line(&settings, recover);
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);
}

/// Deleted rows cannot be backfilled after a slot is lost, so `check` must warn before that
/// happens.
async fn check_warns_about_rows_that_are_deleted_immediately(server: Server) {
    let database = Database::create(server, "deleted").await;
    // The short interval makes an idle relay store its progress sooner.
    let settings = stdout_settings(&database).with("monitor.interval", "100ms");
    init(&database, &settings, &["--create-table"]).await;
    let words = "rows that are deleted immediately cannot be backfilled";
    let is_warned =
        async || check(&settings).await.findings("warning").iter().any(|it| it.contains(words));
    let mut relay = Relay::streaming(&settings).await;
    assert!(!is_warned().await, "`check` warns before any row was sent");

    let sql = database.sql();
    DEFAULT_TABLE.insert(sql, 1..=1).await;
    relay.wait_printed(1).await;
    // The relay has stored progress once the snapshot in its checkpoint differs from its initial
    // one (`published_from`).
    let has_stored_progress =
        "SELECT state.polled::jsonb #>> '{progress,snapshot}' <> relay.published_from::text
        FROM pgoutbox.relay JOIN pgoutbox.relay AS state ON state.slot = relay.slot || '/state'
        WHERE relay.slot = current_database()";
    wait_until("the row to be known as processed", async || {
        // This writes WAL, so that the relay has a new position to confirm.
        sql.run("SELECT pg_logical_emit_message(true, 'x', 'x')").await;
        (sql.value(has_stored_progress).await.as_deref() == Some("t")).then_some(())
    })
    .await;
    assert!(!is_warned().await, "`check` warns although the row was not deleted");

    sql.run("DELETE FROM outbox").await;
    // The stored snapshot may predate the event. In that case, `check` warns only after the relay
    // has stored its next snapshot.
    wait_until("the warning", async || is_warned().await.then_some(())).await;
}
