//! Tests the read-only preview, in which a trial finds new rows with plain queries and stores
//! nothing in the database. A trial falls back to it if, for example, its role has only the
//! `SELECT` privilege.
//!
//! `database.relay_url()` logs in as the relay's role, which has `REPLICATION` but initially no
//! table privileges. `small_unless_soak(a, b)` is `b` in the longer soak runs, and `a` otherwise.

use std::fs;

use tokio::time::Instant;

use super::{
    OUTBOX_WITH_STATUS, OUTBOX_WITH_XID, count_rows, database_with, event_number_in,
    printed_until_event, start_trial_at, stop_and_get_output,
};
use crate::support::{
    Database, PrivatePooler, PrivatePostgres, Reader, Relay, Server, Settings, Topics,
    kafka_brokers, small_unless_soak,
};

in_fast_suite!(a_role_with_only_select_sees_the_unprocessed_rows_and_then_the_new_ones);
on_postgres!(
    a_broker_gets_only_new_rows,
    the_preview_works_through_a_pooler_and_follows_a_migration,
    the_preview_reads_every_partition_in_order,
    a_role_that_cannot_create_a_publication_gets_the_preview_and_a_working_fix,
    tail_previews_the_rows_that_a_polling_relay_has_not_delivered,
    the_first_rows_of_a_new_table_that_matches_the_pattern_are_shown,
    the_preview_works_on_a_standby,
    scanning_a_large_table_takes_less_than_a_tenth_of_a_server_core,
);
on_each_postgres!(late_commits_and_savepoints_are_shown_and_updates_are_not);

/// Alternatives for the outbox's last column in `CREATE TABLE`. They make the preview order rows by
/// a serial column, by `created_at`, or by no column.
const ORDER_COLUMN_VARIANTS: [&str; 3] =
    [", seq bigserial", ", created_at timestamptz NOT NULL DEFAULT now()", ""];

async fn grant_only_select(database: &Database) {
    let role = database.name();
    let grants = format!(
        "ALTER ROLE {role} NOREPLICATION; ALTER ROLE {role} SET default_transaction_read_only = on;
         GRANT SELECT ON outbox TO {role}"
    );
    database.sql().run(&grants).await;
}

/// Restricts the relay's role to `SELECT`, and starts a trial with these further command-line
/// `options`, which may be empty.
async fn start_preview(database: &Database, options: &str) -> Relay {
    grant_only_select(database).await;
    let trial = start_trial_at(&database.relay_url(), options).await;
    assert!(trial.log().contains("read-only preview"), "{}", trial.log());
    trial
}

fn insert_sql(n: u32) -> String {
    format!(
        r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
           VALUES ('order', 'a', 'happened', '{{"n": {n}}}')"#
    )
}

async fn a_role_with_only_select_sees_the_unprocessed_rows_and_then_the_new_ones(server: Server) {
    let database = database_with(server, OUTBOX_WITH_STATUS).await;
    for n in 1..=3 {
        database.insert("order", "a", n).await;
    }
    database.sql().run("UPDATE outbox SET processed_at = now() WHERE id = 1").await;

    let mut trial = start_preview(&database, "").await;
    database.insert("order", "a", 4).await;
    assert_eq!(printed_until_event(&mut trial, 4).await, [2, 3, 4]);

    let output = stop_and_get_output(trial).await;
    assert!(
        output.contains(&format!(r#"ALTER ROLE "{}" REPLICATION"#, database.name())),
        "{output}"
    );
    assert_eq!(count_rows(&database, "outbox WHERE processed_at IS NULL").await, 3);
    assert_eq!(count_rows(&database, "pg_publication").await, 0);
}

/// This test starts its own server, because its open transactions would delay the slot creation of
/// other tests.
async fn late_commits_and_savepoints_are_shown_and_updates_are_not(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    for order_column in ORDER_COLUMN_VARIANTS {
        let database = Database::create_on(&postgres.cluster(), "trial").await;
        let outbox = format!(
            "CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregate_type text,
                                  aggregate_id text, type text, payload jsonb, tries int {order_column})"
        );
        database.sql().run(&outbox).await;
        // Event 0 commits before the preview starts, and is never shown. Events 1 and 2 commit only
        // after event 3.
        database.insert("order", "a", 0).await;
        let open_before_start = database.connect().await;
        open_before_start.run(&format!("BEGIN; {}", insert_sql(1))).await;

        let mut trial = start_preview(&database, "").await;
        let with_savepoints = database.connect().await;
        let kept = format!("SAVEPOINT kept; {}; RELEASE kept", insert_sql(2));
        let undone = format!("SAVEPOINT undone; {}; ROLLBACK TO undone", insert_sql(99));
        with_savepoints.run(&format!("BEGIN; {kept}; {undone}")).await;
        database.insert("order", "a", 3).await;
        printed_until_event(&mut trial, 3).await;

        open_before_start.run("COMMIT").await;
        printed_until_event(&mut trial, 1).await;
        with_savepoints.run("COMMIT").await;
        printed_until_event(&mut trial, 2).await;

        // An update creates new row versions, which must not be shown as new events.
        database.sql().run("UPDATE outbox SET tries = 1").await;
        database.insert("order", "a", 4).await;
        assert_eq!(printed_until_event(&mut trial, 4).await, [3, 1, 2, 4], "with `{order_column}`");
    }
}

/// The preview remembers a limited number of rows, so that it can tell an update from an insert.
/// The 51,000 existing rows exceed that limit. Even so, none of them may be sent after it is
/// updated.
async fn a_broker_gets_only_new_rows(server: Server) {
    let database = database_with(server, OUTBOX_WITH_STATUS).await;
    let name = database.name();
    let pending_rows = format!(
        r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
           SELECT '{name}', 'a', 'old', '{{"n": 0}}' FROM generate_series(1, 51000)"#
    );
    database.sql().run(&pending_rows).await;

    let _trial = start_preview(&database, &format!("--kafka {}", kafka_brokers())).await;
    database.sql().run("UPDATE outbox SET processed_at = now() WHERE id IN (1, 51000)").await;
    // The database's unique name serves as the aggregate type, so that the default route gives this
    // test its own topic.
    database.insert(name, "a", 1).await;

    let mut reader = Reader::new(&Topics::named(&kafka_brokers(), &format!("outbox.event.{name}")));
    reader.read_count(1);
    let sent: Vec<u32> =
        reader.read_to_end().iter().map(|record| event_number_in(record.text())).collect();
    assert_eq!(sent, [1]);
}

async fn the_preview_works_through_a_pooler_and_follows_a_migration(server: Server) {
    let database = database_with(server, OUTBOX_WITH_XID).await;
    database.sql().run(&format!("GRANT SELECT ON outbox TO {}", database.name())).await;
    let pooler = PrivatePooler::start(&database).await;

    let mut trial = start_trial_at(&database.relay_url_at(pooler.port()), "").await;
    database.insert("order", "a", 1).await;
    printed_until_event(&mut trial, 1).await;

    // The volatile default rewrites the table, which gives event 1 a new `xmin`. That event must
    // not be printed again.
    let migration = "ALTER TABLE outbox ADD COLUMN token uuid DEFAULT gen_random_uuid()";
    database.sql().run(migration).await;
    database.insert("order", "a", 2).await;
    assert_eq!(printed_until_event(&mut trial, 2).await, [1, 2]);
}

/// The partitions have rows with equal `ctid`s, and 2,500 rows take more than one query to read.
async fn the_preview_reads_every_partition_in_order(server: Server) {
    let outbox = "
        CREATE TABLE outbox (id bigserial, aggregate_type text, aggregate_id text, type text,
                             payload jsonb) PARTITION BY HASH (id);
        CREATE TABLE first_half PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 0);
        CREATE TABLE second_half PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 1)";
    let database = database_with(server, outbox).await;
    let mut trial = start_preview(&database, "").await;
    let rows = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                SELECT 'order', 'a', 'happened', jsonb_build_object('n', n) FROM generate_series(1, 2500) AS n";
    database.sql().run(rows).await;
    assert_eq!(printed_until_event(&mut trial, 2500).await, Vec::from_iter(1..=2500));
}

async fn a_role_that_cannot_create_a_publication_gets_the_preview_and_a_working_fix(
    server: Server,
) {
    let database = database_with(server, OUTBOX_WITH_XID).await;
    database.sql().run(&format!("GRANT SELECT ON outbox TO {}", database.name())).await;
    let output = stop_and_get_output(start_trial_at(&database.relay_url(), "").await).await;
    assert!(output.contains("read-only preview"), "{output}");

    let (_, fix) = output.split_once("as an administrator: `").expect(&output);
    let (statement, _) = fix.split_once('`').unwrap();
    database.sql().run(statement).await;
    let output = stop_and_get_output(start_trial_at(&database.relay_url(), "").await).await;
    assert!(output.contains("public.outbox through a temporary slot"), "{output}");
}

async fn tail_previews_the_rows_that_a_polling_relay_has_not_delivered(server: Server) {
    let database = database_with(server, OUTBOX_WITH_XID).await;
    database.insert("order", "a", 1).await;
    let settings = Settings::stdout(&database).with("source.postgres.mode", "table");
    Relay::init_skipping_rows(&settings, &database.admin_url());
    database.insert("order", "a", 2).await;

    // `init` recorded event 1 as processed, so the first unconfirmed event is 2.
    let output = Relay::command(&settings, "tail", &["--unconfirmed", "-n", "1", "--json"]);
    let event: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(event_number_in(event["payload"].as_str().unwrap()), 2);

    let mut tail = Relay::start_command(&settings, "tail", &["--json"]);
    tail.wait_for_log(&["read-only preview"]).await;
    database.insert("order", "a", 3).await;
    let line = tail.wait_for_log(&["payload"]).await;
    assert!(line.contains(r#"{\"n\": 3}"#), "{line}");

    // `tail` has not consumed the events that it showed, so the relay still delivers both.
    let mut relay = Relay::streaming(&settings).await;
    assert_eq!(printed_until_event(&mut relay, 3).await, [2, 3]);
}

async fn the_first_rows_of_a_new_table_that_matches_the_pattern_are_shown(server: Server) {
    let database = database_with(server, OUTBOX_WITH_STATUS).await;
    grant_only_select(&database).await;
    let mut trial = start_trial_at(&database.relay_url(), "--table 'public.outbox*'").await;
    let tenant = format!(
        "CREATE TABLE outbox_b (LIKE outbox INCLUDING ALL); GRANT SELECT ON outbox_b TO {}; {}",
        database.name(),
        insert_sql(1).replace("INTO outbox", "INTO outbox_b")
    );
    database.sql().run(&tenant).await;
    assert_eq!(printed_until_event(&mut trial, 1).await, [1]);
}

/// A standby refuses every write, so this also proves that the preview makes none.
async fn the_preview_works_on_a_standby(server: Server) {
    let primary = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&primary.cluster(), "trial").await;
    database.sql().run(OUTBOX_WITH_STATUS).await;
    database.insert("order", "a", 1).await;
    let standby = primary.start_standby(&[]).await;

    let mut trial = start_trial_at(&standby.cluster().url(database.name()), "").await;
    let late = database.connect().await;
    late.run(&format!("BEGIN; {}", insert_sql(2))).await;
    database.insert("order", "a", 3).await;
    printed_until_event(&mut trial, 3).await;
    late.run("COMMIT").await;
    assert_eq!(printed_until_event(&mut trial, 2).await, [1, 3, 2]);
}

/// The preview waits longer after a slower scan, so the bound does not depend on the machine's
/// speed.
async fn scanning_a_large_table_takes_less_than_a_tenth_of_a_server_core(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "trial").await;
    let table_without_index = format!(
        "CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregate_type text,
                              aggregate_id text, type text, payload jsonb, seq bigserial);
         INSERT INTO outbox (type) SELECT 'old' FROM generate_series(1, {})",
        small_unless_soak(200_000, 5_000_000)
    );
    database.sql().run(&table_without_index).await;

    let mut trial = start_preview(&database, "").await;
    database.insert("order", "a", 1).await;
    printed_until_event(&mut trial, 1).await;

    // Each new event makes the preview's next poll scan the table.
    let backend_pid_query =
        "SELECT pid FROM pg_stat_activity WHERE application_name = 'pgoutbox preview'";
    let mut cpu_seconds = 0.0;
    let mut elapsed_seconds = 0.0;
    for n in 2..=6 {
        let pid = database.sql().value(backend_pid_query).await.unwrap();
        let before = cpu_seconds_of(&pid);
        let began = Instant::now();
        database.insert("order", "a", n).await;
        printed_until_event(&mut trial, n).await;
        // The preview replaces its connection once a minute. Skip the measurement if that has ended
        // the backend.
        if let Some((before, after)) = before.zip(cpu_seconds_of(&pid)) {
            cpu_seconds += after - before;
            elapsed_seconds += began.elapsed().as_secs_f64();
        }
    }
    let core_fraction = cpu_seconds / elapsed_seconds;
    eprintln!("the preview used {core_fraction:.3} of a core in {elapsed_seconds:.1} s");
    assert!(core_fraction <= 0.1, "{cpu_seconds} s of CPU time in {elapsed_seconds} s");
}

/// The CPU time of a process, or `None` if it has ended.
fn cpu_seconds_of(pid: &str) -> Option<f64> {
    let schedstat = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    // The first field is the time spent on a CPU.
    let nanoseconds: f64 = schedstat.split(' ').next()?.parse().ok()?;
    Some(nanoseconds / 1e9)
}
