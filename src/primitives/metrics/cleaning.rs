//! Metrics of what `retention` removes, and of daily partitions.

use prometheus::{IntCounter, IntGauge, Registry};

use super::register;

#[derive(Debug)]
pub struct CleaningMetrics {
    pub rows: IntCounter,
    pub partitions: IntCounter,
    pub overdue_rows: IntGauge,
    pub missing_partitions: IntGauge,
}

impl CleaningMetrics {
    pub(super) fn new(r: &Registry) -> Result<Self, prometheus::Error> {
        let counter = |name: &str, help: &str| register(r, IntCounter::new(name, help)?);
        let gauge = |name: &str, help: &str| register(r, IntGauge::new(name, help)?);
        Ok(Self {
            rows: counter("rows_cleaned_total", "Rows deleted by `retention`")?,
            partitions: counter("partitions_dropped_total", "Partitions dropped by `retention`")?,
            overdue_rows: gauge(
                "overdue_rows",
                "Rows kept past their `retention` because they are not known to be published or cannot be deleted",
            )?,
            missing_partitions: gauge(
                "missing_partitions",
                "Daily-partitioned outbox tables without a partition for tomorrow",
            )?,
        })
    }
}
