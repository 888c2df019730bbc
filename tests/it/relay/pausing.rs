//! Tests `pgoutbox pause` and `pgoutbox resume` with real relays. The simulation covers rejections
//! and a full store of parked events during a pause.
//!
//! | Submodule | Tests |
//! |---|---|
//! | `draining` | The events that are in flight when a pause begins |
//! | `full_window` | The replication connection while the relay does not read it |
//! | `lifetime` | What a pause survives, and what ends it |
//! | `stuck_connection` | A terminated or silent walsender behind a full window |
//! | `waiting_events` | Where the paused events wait, and how other operations treat them |
//!
//! Invoices go to the sink `billing`, and orders to `shipping`.

mod draining;
mod full_window;
mod lifetime;
mod stuck_connection;
mod waiting_events;

use std::collections::HashSet;

use serde_json::{Value, json};
use tokio::task::block_in_place;

use crate::support::{Database, Relay, Server, Settings, Webhook, wait_while_progressing};

/// An outbox, two receivers, and the settings of a relay between them.
struct Fixture {
    database: Database,
    billing: Webhook,
    shipping: Webhook,
    settings: Settings,
}

impl Fixture {
    async fn new(server: Server) -> Self {
        Self::in_database(Database::create(server, "pausing").await).await
    }

    async fn in_database(database: Database) -> Self {
        database.create_outbox().await;
        let billing = Webhook::start().await;
        let shipping = Webhook::start().await;
        let routes = json!([
            {"match": {"aggregate_type": "invoice"}, "sink": "billing"},
            {"match": {"aggregate_type": "order"}, "sink": "shipping"},
        ]);
        let settings = Settings::stdout(&database)
            .with("source.postgres.tables", json!([{"table": "public.outbox"}]))
            .with(
                "sinks",
                json!({"billing": http_sink(&billing), "shipping": http_sink(&shipping)}),
            )
            .with("routes", routes)
            .with("monitor.interval", "300ms");
        Self { database, billing, shipping, settings }
    }

    /// Sets the configuration key at a dotted `path`.
    fn configure(&mut self, path: &str, value: impl Into<Value>) {
        self.settings = self.settings.clone().with(path, value);
    }

    fn init(&self) {
        Relay::init(&self.settings, &self.database.admin_url());
    }

    /// Runs `init`, starts a relay, and waits until it streams.
    async fn init_and_start(&self) -> Relay {
        self.init();
        Relay::streaming(&self.settings).await
    }

    /// Runs a `pgoutbox` command line, asserts that it succeeds, and returns its output.
    fn run(&self, line: &str) -> String {
        block_in_place(|| Relay::run_command_line(&self.settings, line))
    }

    /// Asserts that `pgoutbox wait` times out and names the pause of `billing`. Returns the error
    /// message.
    fn assert_wait_names_pause(&self) -> String {
        let output =
            block_in_place(|| Relay::command(&self.settings, "wait", &["--timeout", "1s"]));
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{message}");
        assert!(message.contains("sink `billing` is paused"), "{message}");
        message
    }

    /// Asserts that `billing` has received nothing, resumes every sink, and waits until `billing`
    /// has received `numbers`.
    async fn assert_delivered_only_after_resume(&self, numbers: &[u64]) {
        assert!(self.billing.requests().is_empty(), "{:?}", self.billing.requests());
        self.run("pgoutbox resume");
        wait_received(&self.billing, numbers).await;
    }
}

fn http_sink(receiver: &Webhook) -> Value {
    json!({"http": {"url": format!("http://127.0.0.1:{}", receiver.port())}})
}

/// Returns the numbers of the received events, in order and including duplicates.
fn received_numbers(receiver: &Webhook) -> Vec<u64> {
    receiver.requests().iter().map(|request| request.body["n"].as_u64().unwrap()).collect()
}

/// Waits for the `expected` events, and asserts that their first deliveries have that order.
async fn wait_received(receiver: &Webhook, expected: &[u64]) {
    let numbers = wait_while_progressing(&format!("events {expected:?}"), async || {
        let mut seen = HashSet::new();
        let mut numbers = received_numbers(receiver);
        numbers.retain(|number| seen.insert(*number));
        if numbers.len() >= expected.len() { Ok(numbers) } else { Err(numbers) }
    })
    .await;
    assert_eq!(numbers, expected);
}

fn is_firing(status: &Value, name: &str) -> bool {
    let mut alerts = status["alerts"].as_array().into_iter().flatten();
    alerts.any(|alert| alert["name"] == name && alert["state"] == "firing")
}
