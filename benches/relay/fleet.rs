//! Measures a directory of relays under one `pgoutbox run`, with a database for each relay.
//!
//! `fleet/connect` compares it with one Kafka Connect worker, and `fleet/idle` shows how the
//! supervisor's cost grows with the number of relays.

#[path = "fleet/connect.rs"]
mod connect;
#[path = "fleet/idle.rs"]
mod idle;

use crate::load::{create_table_sql, selected_server};
use crate::report::Report;
use crate::support::{Database, KafkaOptions, PrivateKafka, PrivatePostgres};

const BYTES_PER_MIB: f64 = 1024.0 * 1024.0;

/// The part of every tenant's database name by which its server processes are found.
const DATABASE_NAME_HINT: &str = "fleetbench";

pub(crate) async fn run_selected(report: &mut Report) {
    if report.selects_any_in("fleet/connect") {
        connect::run(&Servers::start().await, report).await;
    }
    if report.selects_any_in("fleet/idle") {
        idle::run(&Servers::start().await, report).await;
    }
}

/// A Kafka broker, and a PostgreSQL server with room for a hundred relays.
struct Servers {
    postgres: PrivatePostgres,
    kafka: PrivateKafka,
}

impl Servers {
    async fn start() -> Self {
        let settings = [
            ("max_connections", "700"),
            ("max_replication_slots", "120"),
            ("max_wal_senders", "120"),
            ("shared_buffers", "256MB"),
            ("autovacuum", "off"),
        ];
        let postgres = PrivatePostgres::start(selected_server(), &settings).await;
        Self { postgres, kafka: PrivateKafka::start(&KafkaOptions::default()).await }
    }

    /// Creates a tenant's database, with the table `outbox`.
    async fn create_database(&self) -> Database {
        let database = Database::create_on(&self.postgres.cluster(), DATABASE_NAME_HINT).await;
        database.sql().run(&create_table_sql("outbox")).await;
        database
    }
}

/// Returns the name of a tenant's relay, which is also the aggregate type of its events.
fn tenant_name(index: usize) -> String {
    format!("tenant{index}")
}
