//! Tests that `init` skips no row unless the operator has chosen that.

use std::fs;
use std::process::Output;

use super::*;
use crate::support::{Refusal, Sql, postgres_client};

on_postgres!(
    existing_rows_need_a_choice_before_anything_is_changed,
    the_rows_of_an_added_table_need_a_choice,
    a_trial_that_sends_needs_a_choice,
    marked_rows_need_no_choice,
    run_with_init_asks_at_a_terminal_without_a_default,
    rows_committed_while_the_slot_is_created_are_sent,
    rows_committed_during_a_killed_init_are_sent,
    the_printed_sql_leaves_the_choice_to_init,
    the_printed_sql_skips_no_row_committed_while_the_slot_is_created,
);

/// Creates an outbox that can be streamed, polled and sharded. The database has no publication.
async fn create_outbox(database: &Database) {
    database.create_outbox().await;
    let prepare = format!(
        "ALTER TABLE outbox ADD seq bigserial, ADD xid xid8 DEFAULT pg_current_xact_id();
         DROP PUBLICATION {}",
        database.name()
    );
    database.sql().run(&prepare).await;
}

/// Creates an outbox with the events 1 and 2.
async fn database_with_two_rows(server: Server) -> Database {
    let database = Database::create(server, "existing").await;
    create_outbox(&database).await;
    database.insert("order", "a", 1).await;
    database.insert("order", "b", 2).await;
    database
}

async fn assert_nothing_is_set_up(database: &Database) {
    let has_objects = "SELECT to_regnamespace('pgoutbox') IS NOT NULL OR EXISTS (SELECT FROM pg_publication)
                           OR EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database())";
    assert_eq!(database.sql().value(has_objects).await.as_deref(), Some("f"));
}

#[track_caller]
fn assert_demands_choice(output: &str, rows: &str) {
    for part in [rows, "`--existing send`", "`--existing skip`"] {
        assert!(output.contains(part), "{part} is not in: {output}");
    }
}

/// Runs the relay until it has printed `count` events, and returns their numbers.
async fn printed_numbers(settings: &Settings, count: usize) -> Vec<u64> {
    let events = Relay::start(settings).wait_printed(count).await;
    let number = |event: &Value| {
        let payload: Value = serde_json::from_str(event["payload"].as_str().unwrap()).unwrap();
        payload["n"].as_u64().unwrap()
    };
    events.iter().map(number).collect()
}

async fn existing_rows_need_a_choice_before_anything_is_changed(server: Server) {
    let database = database_with_two_rows(server).await;
    let settings = stdout_settings(&database).with("source.postgres.url", database.admin_url());
    for mode in ["wal", "table"] {
        let settings = settings.clone().with("source.postgres.mode", mode);
        // `--yes` does not say what becomes of the rows.
        for settings in [settings.clone(), settings.clone().with_shards(2)] {
            let output = run_command(&settings, "init", &["--yes"]).await;
            assert!(!output.success, "{output:?}");
            assert_demands_choice(&output.stderr, "2 rows of public.outbox");
        }

        let Refusal { error, fix, .. } = Refusal::from_run(&settings, &["--init"]).await;
        assert_demands_choice(&format!("{error} {fix}"), "2 rows of public.outbox");
        assert_nothing_is_set_up(&database).await;
    }

    init(&database, &settings, &["--existing", "send"]).await;
    assert_eq!(printed_numbers(&settings, 2).await, [1, 2]);
}

async fn the_rows_of_an_added_table_need_a_choice(server: Server) {
    let database = database_with_two_rows(server).await;
    database.sql().run("CREATE TABLE first (LIKE outbox INCLUDING ALL)").await;
    let settings = stdout_settings(&database).with("source.postgres.tables", ["public.first"]);
    init(&database, &settings, &[]).await;
    let describe_setup =
        "SELECT (SELECT jsonb_agg(relay ORDER BY slot) FROM pgoutbox.relay), count(*)
                          FROM pg_publication_tables";
    let before = database.sql().rows(describe_setup).await;

    let settings = settings.with("source.postgres.tables", ["public.first", "public.outbox"]);
    let output = run_command(&settings, "init", &["--url", &database.admin_url()]).await;
    assert!(!output.success, "{output:?}");
    assert_demands_choice(&output.stderr, "2 rows of public.outbox");
    assert_eq!(database.sql().rows(describe_setup).await, before);
}

async fn a_trial_that_sends_needs_a_choice(server: Server) {
    let database = database_with_two_rows(server).await;
    let (url, slot, brokers) = (database.admin_url(), database.name(), kafka_brokers());
    let line = format!("pgoutbox run --url {url} --slot {slot} --kafka {brokers}");
    let mut trial = Relay::start_in_shell(&line);
    assert!(!trial.wait_exit().await.success());
    assert_demands_choice(&trial.whole_log(), "2 rows of public.outbox");
    assert_nothing_is_set_up(&database).await;
}

/// The row that is written between `init` and `run` is streamed once, without a backfill.
async fn marked_rows_need_no_choice(server: Server) {
    let database = database_with_two_rows(server).await;
    let mark =
        "ALTER TABLE outbox ADD processed_at timestamptz; UPDATE outbox SET processed_at = now()";
    database.sql().run(mark).await;
    let settings = stdout_settings(&database);
    init(&database, &settings, &[]).await;

    database.insert("order", "a", 3).await;
    let mut relay = Relay::start(&settings);
    assert_eq!(relay.wait_printed(1).await[0]["payload"], r#"{"n": 3}"#);
    assert!(!relay.log().contains("backfill started"), "{}", relay.log());
}

async fn run_with_init_asks_at_a_terminal_without_a_default(server: Server) {
    let database = database_with_two_rows(server).await;
    let settings = stdout_settings(&database).with("source.postgres.url", database.admin_url());
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, settings.text()).unwrap();
    let line = format!("{} run --init -c {}", settings.program.display(), file.path().display());

    // An empty line is no answer, and Ctrl-C ends the command while it waits for one.
    let mut undecided = Relay::start_on_terminal(&line, "\n");
    undecided.wait_for_log(&["found", "2 rows of public.outbox"]).await;
    undecided.interrupt();
    undecided.wait_exit().await;
    assert_nothing_is_set_up(&database).await;

    let mut relay = Relay::start_on_terminal(&line, "\nyes\n");
    relay.wait_for_log(&[r#"{"n": 2}"#]).await;
    assert!(relay.log().contains("Please answer yes or no. [y/n]"), "{}", relay.log());
    relay.interrupt();
    relay.wait_exit().await;
}

/// An empty outbox on a server where an open transaction delays the creation of every slot.
struct DelayedSlot {
    database: Database,
    /// The connection with the open transaction.
    blocker: Sql,
    _postgres: PrivatePostgres,
}

impl DelayedSlot {
    async fn new(server: Server) -> Self {
        let postgres = PrivatePostgres::start(server, &[]).await;
        let database = Database::create_on(&postgres.cluster(), "delayed").await;
        create_outbox(&database).await;
        let blocker = database.connect().await;
        blocker.run("BEGIN; SELECT pg_current_xact_id()").await;
        Self { database, blocker, _postgres: postgres }
    }

    fn start_init(&self, settings: &Settings) -> Relay {
        Relay::start_command(settings, "init", &["--url", &self.database.admin_url()])
    }

    /// Commits event 1 once the creation of a slot waits for the open transaction.
    async fn insert_during_creation(&self) {
        let find_wait = "SELECT 1 FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted";
        wait_until("the slot's creation", async || self.database.sql().value(find_wait).await)
            .await;
        self.database.insert("order", "a", 1).await;
    }
}

async fn rows_committed_while_the_slot_is_created_are_sent(server: Server) {
    for shard_count in [1, 2] {
        let delayed = DelayedSlot::new(server).await;
        let settings = stdout_settings(&delayed.database).with_shards(shard_count);
        let mut init = delayed.start_init(&settings);
        delayed.insert_during_creation().await;
        delayed.blocker.run("COMMIT").await;
        assert!(init.wait_exit().await.success(), "{}", init.whole_log());

        // Event 2 has the same key, so it goes to the same shard.
        delayed.database.insert("order", "a", 2).await;
        let shards: Vec<_> = (0..shard_count).map(|it| Relay::start_shard(&settings, it)).collect();
        let events = wait_until("event 2", async || {
            let events: Vec<_> = shards.iter().flat_map(Relay::printed).collect();
            events.iter().any(|event| event["payload"] == r#"{"n": 2}"#).then_some(events)
        })
        .await;
        assert_eq!(events[0]["payload"], r#"{"n": 1}"#, "{shard_count} shards: {events:?}");
    }
}

/// A backfill cannot tell the origin of a row, so it waits for the operator.
#[tokio::test(flavor = "multi_thread")]
async fn an_origin_filter_makes_a_concurrent_row_a_gap() {
    let delayed = DelayedSlot::new(Server::Newest).await;
    let settings = stdout_settings(&delayed.database).with("source.postgres.origin", "none");
    let mut init = delayed.start_init(&settings);
    delayed.insert_during_creation().await;
    delayed.blocker.run("COMMIT").await;
    assert!(init.wait_exit().await.success(), "{}", init.whole_log());

    let mut relay = Relay::streaming(&settings).await;
    relay.wait_status("the gap", |status| status["monitor"]["gaps"][0].is_object()).await;
    assert!(relay.printed().is_empty());
}

async fn rows_committed_during_a_killed_init_are_sent(server: Server) {
    let delayed = DelayedSlot::new(server).await;
    let settings = stdout_settings(&delayed.database);
    let mut first_init = delayed.start_init(&settings);
    delayed.insert_during_creation().await;
    first_init.kill();
    delayed.blocker.run("COMMIT").await;

    init(&delayed.database, &settings, &[]).await;
    delayed.database.insert("order", "a", 2).await;
    assert_eq!(printed_numbers(&settings, 1).await[0], 1);
}

/// Starts psql on the script of `init --print`.
async fn start_printed_sql(
    database: &Database,
    settings: &Settings,
) -> tokio::task::JoinHandle<Output> {
    let script = tempfile::NamedTempFile::new().unwrap();
    fs::write(&script, run_command(settings, "init", &["--print"]).await.stdout).unwrap();
    let mut psql = postgres_client("psql");
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-d", &database.admin_url(), "-f"]);
    spawn_blocking(move || psql.arg(script.path()).output().unwrap())
}

/// Asserts that the script has failed, and that the command which it advises sends event 1 first.
async fn assert_init_finishes_script(script_output: &Output, settings: &Settings) {
    let error = String::from_utf8_lossy(&script_output.stderr);
    assert!(!script_output.status.success(), "{script_output:?}");
    Relay::run_command_line(settings, code_spans(&error)[0]);
    assert_eq!(printed_numbers(settings, 1).await[0], 1);
}

async fn the_printed_sql_leaves_the_choice_to_init(server: Server) {
    for (mode, table) in [("wal", "outbox"), ("table", "outbox"), ("table", "out*")] {
        let database = database_with_two_rows(server).await;
        // The script grants no privileges on the tables that match a pattern.
        database
            .sql()
            .run("GRANT SELECT ON outbox TO PUBLIC; CREATE INDEX ON outbox (xid, seq)")
            .await;
        let settings = stdout_settings(&database)
            .with("source.postgres.mode", mode)
            .with("source.postgres.tables", [format!("public.{table}")]);
        let output = start_printed_sql(&database, &settings).await.await.unwrap();
        assert_init_finishes_script(&output, &settings).await;
    }
}

async fn the_printed_sql_skips_no_row_committed_while_the_slot_is_created(server: Server) {
    let delayed = DelayedSlot::new(server).await;
    let settings = stdout_settings(&delayed.database);
    let psql = start_printed_sql(&delayed.database, &settings).await;
    delayed.insert_during_creation().await;
    delayed.blocker.run("COMMIT").await;
    assert_init_finishes_script(&psql.await.unwrap(), &settings).await;
}
