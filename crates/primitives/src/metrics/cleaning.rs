//! Defines the metrics of retention, which deletes old rows. If an outbox table has one PostgreSQL
//! partition per day, retention can drop whole partitions, and the metrics also show whether the
//! next day's partition exists.

use prometheus::{IntCounter, IntGauge, Registry};

use super::{Counters, register};

#[derive(Debug)]
pub struct CleaningMetrics {
    pub rows_deleted: IntCounter,
    pub partitions_dropped: IntCounter,
    /// The number of rows that are kept past their retention period, because they may be
    /// unprocessed or cannot be deleted.
    pub overdue_rows: IntGauge,
    /// The number of tables with daily partitions that lack a partition for tomorrow.
    pub missing_partitions: IntGauge,
}

impl CleaningMetrics {
    pub(super) fn new(registry: &Registry, counters: &Counters) -> Result<Self, prometheus::Error> {
        let counter =
            |name: &str, help: &str| counters.register(registry, IntCounter::new(name, help)?);
        let gauge = |name: &str, help: &str| register(registry, IntGauge::new(name, help)?);
        Ok(Self {
            rows_deleted: counter("rows_cleaned_total", "Rows deleted by `retention`")?,
            partitions_dropped: counter(
                "partitions_dropped_total",
                "Partitions dropped by `retention`",
            )?,
            overdue_rows: gauge(
                "overdue_rows",
                "Rows kept past their `retention` because they are not known to be processed or cannot be deleted",
            )?,
            missing_partitions: gauge(
                "missing_partitions",
                "Daily-partitioned outbox tables without a partition for tomorrow",
            )?,
        })
    }
}
