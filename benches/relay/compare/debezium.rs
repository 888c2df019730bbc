//! Configures Debezium's Kafka Connect worker and its connector for `make compare` and `make
//! bench-fleet`.

use std::net::SocketAddr;

use serde_json::{Value, json};

use super::stage::Job;
use crate::load::Bench;
pub(super) use crate::support::KafkaConnect as Debezium;
use crate::support::{Database, Topics};

/// Whether Debezium runs with its default settings, or is tuned for throughput and latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tuning {
    Default,
    Tuned,
    /// Tuned in the same way, but each batch is a Kafka transaction that includes its offset.
    ExactlyOnce,
}

const TUNED_JVM_OPTIONS: &[&str] = &["-Xmx2g", "-XX:+UseParallelGC"];

impl Tuning {
    /// Starts a Kafka Connect worker with these connectors.
    pub(super) async fn start_worker(self, bench: &Bench, connectors: &[&Value]) -> Debezium {
        let brokers = bench.kafka.brokers();
        match self {
            Self::Default => start_default_worker(&brokers, connectors).await,
            Self::Tuned => {
                let offset_flush_interval_ms = 5000;
                Debezium::start_with(
                    &brokers,
                    connectors,
                    TUNED_JVM_OPTIONS,
                    offset_flush_interval_ms,
                )
                .await
            }
            Self::ExactlyOnce => {
                Debezium::start_exactly_once(&brokers, connectors, TUNED_JVM_OPTIONS).await
            }
        }
    }

    /// Returns the configuration of a connector that is named after the job's slot, and sends the
    /// same records as pgoutbox.
    pub(super) fn connector_config(self, bench: &Bench, job: &Job) -> Value {
        let connector = OutboxConnector {
            database: &bench.database,
            address: job.database,
            table: &job.table,
            slot: &job.slot,
            topics: &job.topics,
            brokers: &job.brokers,
        };
        let mut connector = connector.default_config();
        if self != Self::Default {
            connector["max.batch.size"] = json!("16384");
            connector["max.queue.size"] = json!("65536");
            connector["poll.interval.ms"] = json!("10");
            connector["producer.override.compression.type"] = json!("lz4");
            // Longer lingering forms larger batches, which pays off if all rows were written before
            // the run.
            connector["producer.override.linger.ms"] =
                json!(if job.is_backlog { "10" } else { "1" });
        }
        if self == Self::ExactlyOnce {
            connector["exactly.once.support"] = json!("required");
            connector["transaction.boundary"] = json!("poll");
            // A transaction's first request is retried until the previous transaction has ended.
            // The default pause of 100 ms would count as latency.
            connector["producer.override.retry.backoff.ms"] = json!("1");
        }
        connector
    }
}

/// Starts a worker with the JVM options of `connect-standalone.sh`, and Connect's default settings.
pub(crate) async fn start_default_worker(brokers: &str, connectors: &[&Value]) -> Debezium {
    let jvm_options = ["-Xms256m", "-Xmx2g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20"];
    let offset_flush_interval_ms = 60_000;
    Debezium::start_with(brokers, connectors, &jvm_options, offset_flush_interval_ms).await
}

/// What a connector reads, and where it sends its records.
pub(crate) struct OutboxConnector<'a> {
    /// This supplies the administrator's login and the database name.
    pub(crate) database: &'a Database,
    /// PostgreSQL's address, which may be that of a proxy.
    pub(crate) address: SocketAddr,
    pub(crate) table: &'a str,
    /// The name of an existing slot, and of the connector.
    pub(crate) slot: &'a str,
    pub(crate) topics: &'a Topics,
    pub(crate) brokers: &'a str,
}

impl OutboxConnector<'_> {
    /// Returns the configuration, without any tuning.
    pub(crate) fn default_config(&self) -> Value {
        let database: tokio_postgres::Config = self.database.admin_url().parse().unwrap();
        json!({
            "name": self.slot,
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "database.hostname": self.address.ip().to_string(),
            "database.port": self.address.port().to_string(),
            "database.user": database.get_user(),
            "database.password": String::from_utf8_lossy(database.get_password().unwrap_or_default()),
            "database.dbname": database.get_dbname(),
            "topic.prefix": self.slot,
            "plugin.name": "pgoutput",
            "slot.name": self.slot,
            // The publication is named after the table.
            "publication.name": self.table,
            "publication.autocreate.mode": "disabled",
            "table.include.list": format!("public.{}", self.table),
            "snapshot.mode": "no_data",
            "extended.headers.enabled": "false",
            "transforms": "outbox",
            "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
            "transforms.outbox.route.by.field": "aggregate_type",
            // `Topics::name` prepends the run's topic prefix, and Debezium replaces the placeholder
            // with the aggregate type.
            "transforms.outbox.route.topic.replacement": self.topics.name("${routedByValue}"),
            "transforms.outbox.table.field.event.key": "aggregate_id",
            "transforms.outbox.table.fields.additional.placement": "event_type:header:eventType",
            "producer.override.bootstrap.servers": self.brokers,
        })
    }
}
