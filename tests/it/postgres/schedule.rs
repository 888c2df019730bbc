//! Tests scheduled events, which the relay *moves* from a schedule table to the outbox once their
//! `deliver_at` is due.
//!
//! The relay's role has only the privileges that `init` grants. The fixture has the outbox
//! `public.outbox` and the schedule table `pgoutbox.scheduled_outbox`. The tests identify each
//! event by its event type, and schedule it with a delay, which is negative if it is already
//! overdue.

mod columns;
mod errors;
mod operations;
mod order;
mod setup;
mod unrecorded_migrations;

use serde_json::{Value, json};

use crate::support::{Database, PrivatePostgres, Relay, Server, Settings, wait_until};

in_fast_suite!(an_event_is_sent_when_due_unless_it_was_cancelled);
on_postgres!(
    a_moved_row_gets_fresh_values_so_that_polling_finds_it,
    rows_behind_dead_index_entries_are_found,
    shards_move_each_row_once_and_in_order
);

const SCHEDULE_TABLE: &str = "pgoutbox.scheduled_outbox";

/// A database, and the settings of a relay that has a schedule table and prints its events.
struct Fixture {
    database: Database,
    settings: Settings,
}

impl Fixture {
    /// Creates a database, in which `init` creates the standard outbox and its schedule table.
    async fn initialized(server: Server) -> Self {
        Self::with_settings(server, |settings| settings).await
    }

    /// Creates a database with the standard outbox, and runs `init` with the settings that `adjust`
    /// returns.
    async fn with_settings(server: Server, adjust: impl FnOnce(Settings) -> Settings) -> Self {
        Self::with_setup_sql(server, /* setup_sql */ "", adjust).await
    }

    /// Creates a database, runs `setup_sql` in it, and runs `init` with the settings that `adjust`
    /// returns. Unless `setup_sql` creates an outbox table, `init` creates the standard one.
    async fn with_setup_sql(
        server: Server,
        setup_sql: &str,
        adjust: impl FnOnce(Settings) -> Settings,
    ) -> Self {
        let this = Self::uninitialized_with_setup_sql(server, setup_sql).await;
        let this = Self { settings: adjust(this.settings), ..this };
        this.init().unwrap();
        this
    }

    async fn uninitialized_with_setup_sql(server: Server, setup_sql: &str) -> Self {
        let database = Database::create(server, "schedule").await;
        database.sql().run(setup_sql).await;
        Self::in_database(database)
    }

    /// Creates a database on a private server, without running `init`. A test that keeps a
    /// transaction open needs such a server, because every new slot on the same server waits
    /// for that transaction.
    async fn uninitialized_on(postgres: &PrivatePostgres) -> Self {
        Self::in_database(Database::create_on(&postgres.cluster(), "schedule").await)
    }

    fn in_database(database: Database) -> Self {
        let tables = json!([{"table": "public.outbox", "schedule": true}]);
        Self {
            settings: Settings::stdout(&database)
                .with("source.postgres.tables", tables)
                .with("monitor.interval", "1s"),
            database,
        }
    }

    /// Runs `pgoutbox init --create-table` as the administrator, and returns its output or its
    /// error.
    fn init(&self) -> Result<String, String> {
        self.run_command("init", &["--create-table", "--url", &self.database.admin_url()])
    }

    /// Runs a `pgoutbox` subcommand. Returns its standard output if it succeeds, and otherwise its
    /// standard error.
    fn run_command(&self, name: &str, arguments: &[&str]) -> Result<String, String> {
        let output = Relay::command(&self.settings, name, arguments);
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    async fn run_sql(&self, sql: &str) {
        self.database.sql().run(sql).await;
    }

    async fn query_value(&self, sql: &str) -> String {
        self.database.sql().value(sql).await.unwrap()
    }

    /// Schedules events like `add_events_for_key`, for the key `k`.
    async fn add_events(&self, types: &str, delay: &str) {
        self.add_events_for_key("k", types, delay).await;
    }

    /// Schedules one event for each of the comma-separated `types`. `delay` is the SQL interval
    /// from now until they are due, and is negative for overdue events.
    async fn add_events_for_key(&self, key: &str, types: &str, delay: &str) {
        self.run_sql(&format!("INSERT INTO {SCHEDULE_TABLE} (aggregate_type, aggregate_id, event_type, deliver_at) SELECT 'order', '{key}', unnest('{{{types}}}'::text[]), now() + '{delay}'")).await;
    }

    /// Waits until a row of the schedule table satisfies the SQL `condition`.
    async fn wait_for_scheduled_row(&self, condition: &str) {
        wait_until(condition, async || {
            self.database
                .sql()
                .value(&format!("SELECT 1 FROM {SCHEDULE_TABLE} WHERE {condition}"))
                .await
        })
        .await;
    }
}

/// Waits until the relay has printed `count` events, and returns the types of the printed events in
/// order.
async fn wait_for_event_types(relay: &mut Relay, count: usize) -> Vec<Value> {
    relay
        .wait_printed(count)
        .await
        .into_iter()
        .map(|mut event| event["event_type"].take())
        .collect()
}

async fn an_event_is_sent_when_due_unless_it_was_cancelled(server: Server) {
    let fixture = Fixture::initialized(server).await;
    fixture.add_events("cancelled,later,pending", "1 day").await;
    fixture.add_events("second", "-1 min").await;
    fixture.add_events("first", "-1 year").await;

    // `pgoutbox wait` waits for the two overdue events, so it times out until a relay runs. It
    // ignores the events due tomorrow.
    assert!(
        fixture.run_command("wait", &["--timeout", "1ms"]).unwrap_err().contains(SCHEDULE_TABLE)
    );
    let mut relay = Relay::start(&fixture.settings);
    fixture.run_command("wait", &[]).unwrap();
    assert_eq!(fixture.query_value("SELECT count(*) FROM outbox").await, "2");

    let id = fixture
        .query_value(&format!("SELECT id FROM {SCHEDULE_TABLE} WHERE event_type = 'later'"))
        .await;
    let traced_state = || {
        let output = fixture.run_command("trace", &[&id, "--json"]).unwrap();
        let mut trace: Value = serde_json::from_str(&output).unwrap();
        trace["events"][0]["state"].take()
    };
    assert_eq!(traced_state(), "scheduled");

    // Cancel one event, and bring `later` forward. It must not enter the outbox before its new
    // time.
    fixture.run_sql(&format!("DELETE FROM {SCHEDULE_TABLE} WHERE event_type = 'cancelled'")).await;
    let due = fixture.query_value(&format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = now() + '2 s' WHERE event_type <> 'pending' RETURNING deliver_at")).await;
    assert_eq!(wait_for_event_types(&mut relay, 3).await, ["first", "second", "later"]);
    // Wait for the outbox row, because the slot can deliver a commit before other SQL sessions see
    // it.
    let was_due_query = format!("SELECT created_at >= '{due}' FROM outbox WHERE id = '{id}'");
    let was_due = wait_until("the row to be visible", async || {
        fixture.database.sql().value(&was_due_query).await
    })
    .await;
    assert_eq!(was_due, "t");
    fixture.run_command("wait", &[]).unwrap();
    assert_eq!(traced_state(), "delivered");

    // `drop` keeps the schedule table with its pending event, and says so.
    relay.terminate().await;
    assert!(
        fixture
            .run_command("drop", &["--force", "--url", &fixture.database.admin_url()])
            .unwrap()
            .contains(SCHEDULE_TABLE)
    );
    assert_eq!(
        fixture
            .query_value(&format!("SELECT string_agg(event_type, ',') FROM {SCHEDULE_TABLE}"))
            .await,
        "pending"
    );
}

/// A moved row must get the transaction ID and the status of a newly inserted row, or the poller
/// would consider it processed. The event `old` is scheduled first but moved last. The test polls
/// the standard outbox by transaction ID, and then a custom outbox by its status column.
async fn a_moved_row_gets_fresh_values_so_that_polling_finds_it(server: Server) {
    // This outbox has two more difficulties: `error` is also the name of one of the schedule
    // table's own columns, and the generated column `size` cannot be copied.
    let outbox_with_status_column = "CREATE TYPE state AS ENUM ('new', 'sent');
        CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload jsonb,
            created_at timestamp NOT NULL, status state NOT NULL, error int, size int GENERATED ALWAYS AS (length(event_type)) STORED)";
    for setup_sql in ["", outbox_with_status_column] {
        let fixture = Fixture::with_setup_sql(server, setup_sql, |settings| {
            let settings = settings.with("source.postgres.mode", "table");
            // `mode: table` selects polling, and the setting `mark` names the status column and its
            // values.
            let mark = json!({"column": "status", "unsent": "new", "sent": "sent"});
            if setup_sql.is_empty() {
                settings
            } else {
                settings.with("source.postgres.tables.0.mark", mark)
            }
        })
        .await;

        let mut relay = Relay::streaming(&fixture.settings).await;
        fixture.add_events("old", "1 day").await;
        fixture.add_events("new", "0").await;
        fixture.run_command("wait", &[]).unwrap();
        // `new` has been delivered, so the only scheduled event is `old`. Make it due.
        fixture.run_sql(&format!("UPDATE {SCHEDULE_TABLE} SET deliver_at = '-infinity'")).await;
        assert_eq!(wait_for_event_types(&mut relay, 2).await, ["new", "old"]);
    }
}

/// Deleted rows leave dead entries in the index on `deliver_at`, which are slow to pass, so most of
/// the relay's scans start after those entries. It must still find rows with an earlier due time: a
/// row that is inserted with a past time, and a row that was locked.
async fn rows_behind_dead_index_entries_are_found(server: Server) {
    let postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let fixture = Fixture::uninitialized_on(&postgres).await;
    fixture.init().unwrap();
    fixture.add_events("locked", "-2 hours").await;
    let dump = fixture.database.connect().await;
    let application = fixture.database.connect().await;

    // An old snapshot, like that of pg_dump, keeps the index entries of the deleted rows from being
    // removed.
    dump.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    fixture.add_events(&["cancelled"; 50_000].join(","), "-1 hour").await;
    fixture.run_sql(&format!("DELETE FROM {SCHEDULE_TABLE} WHERE event_type = 'cancelled'")).await;
    // This uncommitted deletion locks the only remaining row, `locked`. The event `follower`, added
    // below, has the same key and a later due time, so it must wait. The event `backdated` has
    // that key too, but is due earlier, so it need not wait.
    application.run(&format!("BEGIN; DELETE FROM {SCHEDULE_TABLE}")).await;
    fixture.add_events_for_key("other", "first", "0").await;

    let mut relay = Relay::start(&fixture.settings);
    relay.wait_printed(1).await;
    fixture.add_events("backdated", "-1 day").await;
    relay.wait_printed(2).await;
    fixture.add_events("follower", "0").await;
    fixture.add_events_for_key("other", "second", "0").await;
    relay.wait_printed(3).await;
    application.run("ROLLBACK").await;
    assert_eq!(
        wait_for_event_types(&mut relay, 5).await,
        ["first", "backdated", "second", "locked", "follower"]
    );
}

async fn shards_move_each_row_once_and_in_order(server: Server) {
    let fixture = Fixture::with_settings(server, |settings| settings.with_shards(2)).await;
    // The event type is the number `n`, and a higher number is due earlier.
    fixture
        .run_sql(&format!(
            "INSERT INTO {SCHEDULE_TABLE} (aggregate_type, aggregate_id, event_type, deliver_at)
         SELECT 'order', n % 50, n, now() - n * interval '1 ms' FROM generate_series(1, 2000) AS n"
        ))
        .await;

    let relays = [0, 1].map(|shard| Relay::start_shard(&fixture.settings, shard));
    fixture.run_command("wait", &[]).unwrap();
    // The outbox must have every row once, and its insertion order (`seq`) must be the order of the
    // due times.
    let order = "SELECT count(*) = 2000 AND array_agg(id ORDER BY seq) = array_agg(id ORDER BY event_type::int DESC) FROM outbox";
    assert_eq!(fixture.query_value(order).await, "t");
    wait_until("every event", async || {
        let delivered: usize = relays.iter().map(|relay| relay.printed().len()).sum();
        (delivered >= 2000).then_some(())
    })
    .await;
}
