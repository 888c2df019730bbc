//! Scheduled events, moved by a role that has only what `init` grants.

mod errors;
mod operations;
mod order;
mod setup;

use serde_json::{Value, json};

use crate::support::{Database, PrivatePostgres, Relay, Server, Settings, wait_until};

quick!(an_event_is_sent_when_due_unless_it_was_cancelled);
on_postgres!(
    a_polled_event_gets_fresh_values,
    rows_behind_dead_index_entries_are_found,
    shards_move_each_row_once_and_in_order
);

const TABLE: &str = "pgoutbox.scheduled_outbox";

struct Schedule {
    database: Database,
    settings: Settings,
}

impl Schedule {
    /// Without a table in `setup`, `init` creates the usual one.
    async fn new(server: Server, setup: &str, adjust: impl FnOnce(Settings) -> Settings) -> Self {
        let this = Self::without_init(server, setup).await;
        let this = Self { settings: adjust(this.settings), ..this };
        this.init().unwrap();
        this
    }

    async fn without_init(server: Server, setup: &str) -> Self {
        let database = Database::create(server, "schedule").await;
        database.sql().run(setup).await;
        Self::in_database(database)
    }

    /// The caller runs `init`. A test that keeps a transaction open needs a private server, because every new slot on
    /// the same server waits for that transaction.
    async fn on(postgres: &PrivatePostgres) -> Self {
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

    fn init(&self) -> Result<String, String> {
        self.command("init", &["--create-table", "--url", &self.database.admin_url()])
    }

    fn command(&self, name: &str, arguments: &[&str]) -> Result<String, String> {
        let output = Relay::command(&self.settings, name, arguments);
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    async fn run(&self, sql: &str) {
        self.database.sql().run(sql).await;
    }

    async fn value(&self, sql: &str) -> String {
        self.database.sql().value(sql).await.unwrap()
    }

    /// Schedules an event of each type for the key `k`.
    async fn add(&self, types: &str, delay: &str) {
        self.add_for("k", types, delay).await;
    }

    async fn add_for(&self, key: &str, types: &str, delay: &str) {
        self.run(&format!("INSERT INTO {TABLE} (aggregate_type, aggregate_id, event_type, deliver_at) SELECT 'order', '{key}', unnest('{{{types}}}'::text[]), now() + '{delay}'")).await;
    }

    async fn wait_for_row(&self, condition: &str) {
        wait_until(condition, async || {
            self.database.sql().value(&format!("SELECT 1 FROM {TABLE} WHERE {condition}")).await
        })
        .await;
    }
}

async fn types(relay: &mut Relay, count: usize) -> Vec<Value> {
    relay.wait_printed(count).await.into_iter().map(|mut it| it["event_type"].take()).collect()
}

async fn an_event_is_sent_when_due_unless_it_was_cancelled(server: Server) {
    let it = Schedule::new(server, "", |it| it).await;
    it.add("cancelled,later,pending", "1 day").await;
    it.add("second", "-1 min").await;
    it.add("first", "-1 year").await;
    assert!(it.command("wait", &["--timeout", "1ms"]).unwrap_err().contains(TABLE));
    let mut relay = Relay::start(&it.settings);
    it.command("wait", &[]).unwrap();
    assert_eq!(it.value("SELECT count(*) FROM outbox").await, "2");

    let id = it.value(&format!("SELECT id FROM {TABLE} WHERE event_type = 'later'")).await;
    let state = || {
        serde_json::from_str::<Value>(&it.command("trace", &[&id, "--json"]).unwrap()).unwrap()["events"][0]["state"].take()
    };
    assert_eq!(state(), "scheduled");
    it.run(&format!("DELETE FROM {TABLE} WHERE event_type = 'cancelled'")).await;
    let due = it.value(&format!("UPDATE {TABLE} SET deliver_at = now() + '2 s' WHERE event_type <> 'pending' RETURNING deliver_at")).await;
    assert_eq!(types(&mut relay, 3).await, ["first", "second", "later"]);
    // The slot can deliver a commit before other sessions see it.
    let was_due = format!("SELECT created_at >= '{due}' FROM outbox WHERE id = '{id}'");
    let was_due =
        wait_until("the row to be visible", async || it.database.sql().value(&was_due).await).await;
    assert_eq!(was_due, "t");
    it.command("wait", &[]).unwrap();
    assert_eq!(state(), "delivered");

    relay.terminate().await;
    assert!(
        it.command("drop", &["--force", "--url", &it.database.admin_url()])
            .unwrap()
            .contains(TABLE)
    );
    assert_eq!(
        it.value(&format!("SELECT string_agg(event_type, ',') FROM {TABLE}")).await,
        "pending"
    );
}

async fn a_polled_event_gets_fresh_values(server: Server) {
    let marked = "CREATE TYPE state AS ENUM ('new', 'sent');
        CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload jsonb,
            created_at timestamp NOT NULL, status state NOT NULL, error int, size int GENERATED ALWAYS AS (length(event_type)) STORED)";
    for setup in ["", marked] {
        let it = Schedule::new(server, setup, |settings| {
            let settings = settings.with("source.postgres.mode", "table");
            let mark = json!({"column": "status", "unsent": "new", "sent": "sent"});
            if setup.is_empty() {
                settings
            } else {
                settings.with("source.postgres.tables.0.mark", mark)
            }
        })
        .await;
        let mut relay = Relay::streaming(&it.settings).await;
        it.add("old", "1 day").await;
        it.add("new", "0").await;
        it.command("wait", &[]).unwrap();
        it.run(&format!("UPDATE {TABLE} SET deliver_at = '-infinity'")).await;
        assert_eq!(types(&mut relay, 2).await, ["new", "old"]);
    }
}

/// The dead entries make a full scan expensive, so most rounds start after them.
async fn rows_behind_dead_index_entries_are_found(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let it = Schedule::on(&postgres).await;
    it.init().unwrap();
    it.add("locked", "-2 hours").await;
    let dump = it.database.connect().await;
    let application = it.database.connect().await;
    dump.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    it.add(&["cancelled"; 50_000].join(","), "-1 hour").await;
    it.run(&format!("DELETE FROM {TABLE} WHERE event_type = 'cancelled'")).await;
    application.run(&format!("BEGIN; DELETE FROM {TABLE}")).await;
    it.add_for("other", "first", "0").await;
    let mut relay = Relay::start(&it.settings);
    relay.wait_printed(1).await;
    it.add("backdated", "-1 day").await;
    relay.wait_printed(2).await;
    it.add("follower", "0").await;
    it.add_for("other", "second", "0").await;
    relay.wait_printed(3).await;
    application.run("ROLLBACK").await;
    assert_eq!(types(&mut relay, 5).await, ["first", "backdated", "second", "locked", "follower"]);
}

async fn shards_move_each_row_once_and_in_order(server: Server) {
    let it = Schedule::new(server, "", |it| it.with_shards(2)).await;
    it.run(&format!(
        "INSERT INTO {TABLE} (aggregate_type, aggregate_id, event_type, deliver_at)
         SELECT 'order', n % 50, n, now() - n * interval '1 ms' FROM generate_series(1, 2000) AS n"
    ))
    .await;
    let relays = [0, 1].map(|shard| Relay::start_shard(&it.settings, shard));
    it.command("wait", &[]).unwrap();
    let order = "SELECT count(*) = 2000 AND array_agg(id ORDER BY seq) = array_agg(id ORDER BY event_type::int DESC) FROM outbox";
    assert_eq!(it.value(order).await, "t");
    wait_until("every event", async || {
        (relays.iter().map(|it| it.printed().len()).sum::<usize>() >= 2000).then_some(())
    })
    .await;
}
