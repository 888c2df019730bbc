//! Tests the slot monitor: its metrics, the privileges that they need, and whether its warnings are
//! timely and accurate.
//!
//! The monitor samples the slot periodically, and `/status` shows its latest *report* under the key
//! `monitor`. A successful sample is a *look*, and `looked_at` is the time of the last one.
//! `failure` is the latest error, and `seconds_to_exhaustion` predicts when the slot will exceed
//! `max_slot_wal_keep_size`.

mod metrics;
mod warnings;
mod forecast;
mod idle_timeout;
mod unavailable_server;

use std::time::Duration;

use serde_json::Value;

use crate::support::{Database, PrivatePostgres, Relay, Server, Settings, wait_until};

/// A short value for `monitor.interval`, so that tests do not wait long for the next sample.
const SAMPLE_INTERVAL: &str = "200ms";

/// Waits for a report that satisfies `condition`, and returns it. `description` appears in the
/// timeout message.
async fn wait_report(
    relay: &Relay,
    description: &str,
    mut condition: impl FnMut(&Value) -> bool,
) -> Value {
    wait_until(description, async || {
        let report = relay.status().await?["monitor"].take();
        let has_sample = report["looked_at"].is_string();
        (has_sample && condition(&report)).then_some(report)
    })
    .await
}

/// Returns whether an entry of `report[list]`, such as one of its `warnings`, contains all of
/// `words`.
fn has_entry_containing(report: &Value, list: &str, words: &[&str]) -> bool {
    let lines = report[list].as_array().unwrap().iter().map(|line| line.as_str().unwrap());
    lines.into_iter().any(|line| words.iter().all(|word| line.contains(word)))
}

/// A private server and a relay whose broker is unreachable. The relay never reads its slot, which
/// therefore never advances.
struct StalledSlot {
    relay: Relay,
    database: Database,
    postgres: PrivatePostgres,
}

impl StalledSlot {
    /// Starts the server and the relay. Also creates the table `other`, in which tests can write
    /// without producing an event.
    async fn start(
        server: Server,
        server_settings: &[(&str, &str)],
        sample_interval: &str,
    ) -> Self {
        let postgres = PrivatePostgres::start(server, server_settings).await;
        let database = Database::create_on(&postgres.cluster(), "monitor").await;
        database.create_outbox().await;
        // The relay's role has the name of its database.
        let name = database.name();
        database
            .sql()
            .run(&format!("GRANT pg_monitor TO {name}; CREATE TABLE other (x text)"))
            .await;
        // Replace the stdout sink with a Kafka sink on port 1, where nothing listens.
        let settings = Settings::stdout(&database)
            .with("monitor", serde_json::json!({"interval": sample_interval}))
            .with("sinks", serde_json::json!({"events": {"kafka": {"brokers": ["127.0.0.1:1"]}}}));
        Relay::init(&settings, &database.admin_url());
        Self { relay: Relay::start(&settings), database, postgres }
    }

    /// Commits about `bytes` of WAL that contains no event.
    async fn write_wal(&self, bytes: usize) {
        let emit = format!("SELECT pg_logical_emit_message(true, 'it', repeat('x', {bytes}))");
        self.database.sql().run(&emit).await;
    }

    async fn wait_for_report(
        &self,
        description: &str,
        condition: impl FnMut(&Value) -> bool,
    ) -> Value {
        wait_report(&self.relay, description, condition).await
    }
}

const MIB: usize = 1 << 20;

/// The interval between the commits of the writer in the forecast tests.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
