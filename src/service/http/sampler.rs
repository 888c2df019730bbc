//! Samples the relay's status periodically, for as long as the HTTP endpoint runs.
//!
//! Each sample adds an [`HourPoint`] to the journal, from which the web UI draws its
//! charts of the last hour. The last two statuses are also kept, so that the web UI can show rates.

use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use super::EndpointState;
use super::source_figures::SourceFigures;
use crate::primitives::timestamp::Timestamp;
use crate::relay::status::journal::HourPoint;
use crate::service::status::{Audience, Status, StatusSnapshot, confirmed_lag};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The relay's cumulative counters at the time of a sample.
#[derive(Default)]
struct Totals {
    /// When the sample was taken. It has its default value before the first sample.
    at: Timestamp,
    /// The number of events that all sinks have delivered.
    delivered: u64,
}

pub(super) async fn sample_forever(endpoint: &EndpointState) {
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut totals = Totals::default();
    loop {
        ticks.tick().await;
        let status = endpoint.status.borrow().clone();
        let snapshot = status.snapshot(Audience::Operator);
        if let Some(point) = totals.advance(&status, &snapshot) {
            status.journal.record_statistics(point);
        }

        let mut samples = endpoint.samples.lock();
        samples.previous = samples.latest.take();
        samples.latest = Some(snapshot);
    }
}

impl Totals {
    /// Updates the totals, and returns the statistics of the interval since the last sample, or
    /// `None` for the first.
    fn advance(&mut self, status: &Status, snapshot: &StatusSnapshot) -> Option<HourPoint> {
        let at = Timestamp::now();
        let latencies = status.journal.take_latencies();
        let current = Self { at, delivered: status.metrics.total_delivered() };
        let previous = std::mem::replace(self, current);
        if previous.at == Timestamp::default() {
            return None;
        }

        let slot = snapshot.monitor.slot.as_ref();
        let source = SourceFigures::of(&status.config, &snapshot.monitor);
        Some(HourPoint {
            at,
            seconds: at.seconds_since(previous.at),
            delivered: self.delivered - previous.delivered,
            // These are the bytes of WAL that the slot retains, that the relay has not confirmed,
            // and that it has not read yet.
            kept: slot.and_then(|slot| slot.retained_wal_bytes),
            unconfirmed: confirmed_lag(&snapshot.relay, &snapshot.monitor),
            unread: snapshot.monitor.unread_wal_bytes,
            lag_seconds: source.lag_seconds,
            unprocessed: source.unprocessed_rows,
            p50: latencies.quantile(0.5),
            p99: latencies.quantile(0.99),
        })
    }
}
