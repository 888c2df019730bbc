//! Selects the monitor's figures that the web UI shows on its first screen.

use pgoutbox_config::{Config, SourceMode};
use pgoutbox_postgres::monitor::SlotReport;
use serde::Serialize;

/// How many tables with a gap are named.
const MAX_NAMED_TABLES: usize = 20;

/// The figures of the source, as in [`SlotReport`]. They are all unknown while the monitor fails,
/// because its last sample would then pass for the present.
#[derive(Debug, Serialize)]
pub(super) struct SourceFigures {
    reading: Reading,
    pub(super) lag_seconds: Option<f64>,
    is_lag_lower_bound: bool,
    /// Only a polling relay counts these.
    pub(super) unprocessed_rows: Option<u64>,
    retained_wal_bytes: Option<u64>,
    seconds_to_exhaustion: Option<f64>,
    seconds_to_full_disk: Option<f64>,
    seconds_to_full_parking: Option<f64>,
    tables_with_gaps: Vec<String>,
}

/// How the relay reads its events, which decides the figures that it can have.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Reading {
    Wal,
    Polling,
    /// A trial that only reads the tables, and has no position.
    Preview,
    Cassandra,
}

impl SourceFigures {
    pub(super) fn of(config: &Config, monitor: &SlotReport) -> Self {
        let reading = match config.source.postgres().map(|source| &source.mode) {
            None => Reading::Cassandra,
            Some(_) if monitor.is_preview => Reading::Preview,
            Some(SourceMode::Wal) => Reading::Wal,
            Some(SourceMode::Table) => Reading::Polling,
        };
        let unknown = SlotReport::default();
        let sample = if monitor.lag.failure.is_none() { monitor } else { &unknown };
        let waiting_gaps = sample.gaps.iter().filter(|gap| !gap.is_loss);
        let tables_with_gaps = waiting_gaps.filter_map(|gap| gap.table.clone());
        Self {
            reading,
            lag_seconds: sample.lag.lag_seconds,
            is_lag_lower_bound: sample.is_lag_lower_bound,
            unprocessed_rows: sample.unsent_events,
            retained_wal_bytes: sample.slot.as_ref().and_then(|slot| slot.retained_wal_bytes),
            seconds_to_exhaustion: sample.seconds_to_exhaustion,
            seconds_to_full_disk: sample.seconds_to_full_disk,
            seconds_to_full_parking: sample.seconds_to_full_parking,
            tables_with_gaps: tables_with_gaps.take(MAX_NAMED_TABLES).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_sample_of_a_failing_monitor_is_not_reported() {
        let config = "{name: orders, source: {postgres: {url: postgres://localhost/shop}}}";
        let config = Config::parse(config, None, &|_| None).unwrap();
        let mut monitor = SlotReport::default();
        monitor.lag.lag_seconds = Some(0.5);
        assert!(SourceFigures::of(&config, &monitor).lag_seconds.is_some());

        monitor.lag.failure = Some("connection refused".to_owned());
        assert!(SourceFigures::of(&config, &monitor).lag_seconds.is_none());
    }
}
