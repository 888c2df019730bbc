//! Delivery receipts, and `audit`, `trace` and `wait` (docs/receipts.md).

mod audit;
mod background;
mod exemptions;
mod identity;
mod lifecycle;
mod trace;

use serde_json::{Value, json};

use crate::support::{Database, Relay, Server, Settings, wait_until};

/// An outbox with serial IDs, whose relay prints orders and drops audit events.
struct Outbox {
    database: Database,
    settings: Settings,
}

impl Outbox {
    /// `columns` and `rest` complete the table's definition.
    async fn create(server: Server, columns: &str, rest: &str) -> Self {
        Self::create_in(Database::create(server, "receipts").await, columns, rest).await
    }

    async fn create_in(database: Database, columns: &str, rest: &str) -> Self {
        let routes = json!([{"sink": "out", "match": {"event_type": "order"}}, {"drop": true, "match": {"event_type": "audit"}}]);
        let settings =
            Settings::stdout(&database).with("routes", routes).with("monitor.interval", "200ms");
        let this = Self { database, settings };
        this.run(&format!("CREATE TABLE outbox (id bigserial, {COLUMNS}{columns}) {rest}")).await;
        this
    }

    async fn new(server: Server) -> Self {
        let this = Self::create(server, ", PRIMARY KEY (id)", "").await;
        this.init().await;
        this
    }

    async fn init(&self) {
        Relay::init(&self.settings, &self.database.admin_url());
        self.run("GRANT DELETE ON outbox TO $name").await;
    }

    fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.settings = self.settings.clone().with(&format!("source.postgres.{key}"), value);
    }

    /// `$name` stands for the relay's role, slot and publication.
    async fn run(&self, statements: &str) {
        self.database.sql().run(&statements.replace("$name", self.database.name())).await;
    }

    async fn value(&self, query: &str) -> String {
        self.database.sql().value(query).await.unwrap_or_default()
    }

    async fn insert(&self, id: u32, event_type: &str, key: &str) {
        self.run(&row("outbox", id, event_type, key)).await;
    }

    /// The exit code, and both outputs.
    fn command(&self, line: &str) -> (i32, String) {
        let words: Vec<_> = line.split(' ').collect();
        let output =
            tokio::task::block_in_place(|| Relay::command(&self.settings, words[0], &words[1..]));
        (
            output.status.code().unwrap(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    }

    #[track_caller]
    fn says(&self, line: &str, code: i32, words: &[&str]) {
        let (found, text) = self.command(line);
        assert!(
            found == code && words.iter().all(|it| text.contains(it)),
            "`{line}` exits {found}:\n{text}"
        );
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        let text = self.command(&format!("{line} --json")).1;
        let first = serde_json::Deserializer::from_str(&text).into_iter().next();
        first.and_then(Result::ok).unwrap_or_else(|| panic!("`{line}`: {text}"))
    }

    #[track_caller]
    fn state(&self, id: u32) -> Value {
        self.json(&format!("trace {id}"))["events"][0]["state"].clone()
    }

    /// Waits until the stored progress of every shard covers all rows.
    async fn wait_published(&self) {
        let xid = self.value("SELECT max(xid) FROM outbox").await;
        let query = format!(
            "SELECT bool_and(pg_visible_in_snapshot('{xid}', (polled::jsonb #>> '{{progress,snapshot}}')::pg_snapshot)
                             AND NOT jsonb_path_exists(resend, '$.tables.*.pin'))
             FROM pgoutbox.relay WHERE slot LIKE '%/state'"
        );
        wait_until("every row to be published", async || {
            (self.value(&query).await == "t").then_some(())
        })
        .await;
    }

    async fn wait_value(&self, query: &str, expected: &str) {
        wait_until(&format!("`{query}` to return {expected}"), async || {
            (self.value(query).await == expected).then_some(())
        })
        .await;
    }

    /// Inserts a row that counts as published, but that no relay reads. A polled `table` must have a published row.
    async fn insert_missed(&self, table: &str, id: u32) {
        self.run(&format!(
            "INSERT INTO {table} (id, payload, xid) SELECT {id}, '{id}', min(xid) FROM {table}"
        ))
        .await;
    }

    /// The IDs that `pgoutbox audit` lists.
    fn unaccounted(&self) -> Vec<String> {
        let audit = self.json("audit");
        audit["unaccounted"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["id"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Cleans until only the rows with these IDs remain.
    async fn wait_cleaned(&self, remaining: &str) {
        wait_until(&format!("only the rows `{remaining}` to remain"), async || {
            self.says("clean --keep 1ms", 0, &[]);
            (self.value("SELECT string_agg(id::text, ' ' ORDER BY id) FROM outbox").await
                == remaining)
                .then_some(())
        })
        .await;
    }
}

const COLUMNS: &str =
    "aggregate_type text DEFAULT 'order', aggregate_id text, type text DEFAULT 'order', payload text,
    created_at timestamptz NOT NULL DEFAULT now(), xid xid8 DEFAULT pg_current_xact_id()";

fn row(table: &str, id: u32, event_type: &str, key: &str) -> String {
    format!(
        "INSERT INTO {table} (id, type, aggregate_id, payload) VALUES ({id}, '{event_type}', '{key}', '{id}')"
    )
}

fn payloads(relay: &Relay) -> Vec<String> {
    relay.printed().iter().map(|event| event["payload"].as_str().unwrap().to_owned()).collect()
}
