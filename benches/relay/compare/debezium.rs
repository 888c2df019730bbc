//! Configures Debezium's Kafka Connect worker and its connector for `make compare`.

use serde_json::{Value, json};

use super::stage::Job;
use crate::load::Bench;
pub(super) use crate::support::KafkaConnect as Debezium;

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
    /// Starts a Kafka Connect worker with these connectors. The default JVM options are those of
    /// `connect-standalone.sh`.
    pub(super) async fn start_worker(self, bench: &Bench, connectors: &[&Value]) -> Debezium {
        let brokers = bench.kafka.brokers();
        let (jvm_options, offset_flush_interval_ms): (&[&str], _) = match self {
            Self::Default => {
                (&["-Xms256m", "-Xmx2g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20"], 60_000)
            }
            Self::Tuned => (TUNED_JVM_OPTIONS, 5000),
            Self::ExactlyOnce => {
                return Debezium::start_exactly_once(&brokers, connectors, TUNED_JVM_OPTIONS).await;
            }
        };
        Debezium::start_with(&brokers, connectors, jvm_options, offset_flush_interval_ms).await
    }

    /// Returns the configuration of a connector that is named after the job's slot, and sends the
    /// same records as pgoutbox.
    pub(super) fn connector_config(self, bench: &Bench, job: &Job) -> Value {
        // This URL supplies only the login and the database name. The address comes from the job,
        // because it may be that of a proxy.
        let database: tokio_postgres::Config = bench.database.admin_url().parse().unwrap();
        let mut connector = json!({
            "name": job.slot,
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "database.hostname": job.database.ip().to_string(),
            "database.port": job.database.port().to_string(),
            "database.user": database.get_user(),
            "database.password": String::from_utf8_lossy(database.get_password().unwrap_or_default()),
            "database.dbname": database.get_dbname(),
            "topic.prefix": job.slot,
            "plugin.name": "pgoutput",
            "slot.name": job.slot,
            // The publication is named after the table.
            "publication.name": job.table,
            "publication.autocreate.mode": "disabled",
            "table.include.list": format!("public.{}", job.table),
            "snapshot.mode": "no_data",
            "extended.headers.enabled": "false",
            "transforms": "outbox",
            "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
            "transforms.outbox.route.by.field": "aggregate_type",
            // `Topics::name` prepends the run's topic prefix, and Debezium replaces the placeholder
            // with the aggregate type.
            "transforms.outbox.route.topic.replacement": job.topics.name("${routedByValue}"),
            "transforms.outbox.table.field.event.key": "aggregate_id",
            "transforms.outbox.table.fields.additional.placement": "event_type:header:eventType",
            "producer.override.bootstrap.servers": job.brokers,
        });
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
