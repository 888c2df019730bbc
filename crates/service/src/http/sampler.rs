//! Samples the relay's status after each evaluation of the alerts, for as long as the HTTP endpoint
//! runs.
//!
//! Each sample adds an [`HourPoint`] to the journal, from which the web UI draws its
//! charts of the last hour. The last two statuses are also kept, so that the web UI can show rates.

use std::time::Duration;

use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::journal::HourPoint;
use tokio::sync::watch;
use tokio::time::Instant;

use super::EndpointState;
use super::source_figures::SourceFigures;
use crate::status::{Audience, Status, StatusSnapshot, confirmed_lag};

/// The alerts are also evaluated at a start and at each reload. Rates would be erratic if that
/// could end an interval that has only just begun.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// The relay's cumulative counters at the time of a sample.
#[derive(Default)]
struct Totals {
    /// When the sample was taken. It has its default value before the first sample.
    at: Timestamp,
    /// The number of events that all sinks have delivered.
    delivered: u64,
    is_standby: bool,
}

pub(super) async fn sample_after_evaluations(
    endpoint: &EndpointState,
    mut evaluations: watch::Receiver<()>,
) {
    let mut totals = Totals::default();
    loop {
        take_sample(endpoint, &mut totals);
        if wait_for_next_sample(&mut evaluations).await.is_err() {
            // The alerts end only when the process exits.
            return;
        }
    }
}

fn take_sample(endpoint: &EndpointState, totals: &mut Totals) {
    let status = endpoint.status.borrow().clone();
    let snapshot = status.snapshot(Audience::Operator);
    if let Some(point) = totals.advance(&status, &snapshot) {
        status.journal.record_statistics(point);
    }

    let mut samples = endpoint.samples.lock();
    samples.previous = samples.latest.take();
    samples.latest = Some(snapshot);
}

/// Waits for the first evaluation that is at least [`MIN_SAMPLE_INTERVAL`] away.
async fn wait_for_next_sample(
    evaluations: &mut watch::Receiver<()>,
) -> Result<(), watch::error::RecvError> {
    let began = Instant::now();
    while began.elapsed() < MIN_SAMPLE_INTERVAL {
        evaluations.changed().await?;
    }
    Ok(())
}

impl Totals {
    /// Updates the totals, and returns the statistics of the interval since the last sample, or
    /// `None` for the first.
    fn advance(&mut self, status: &Status, snapshot: &StatusSnapshot) -> Option<HourPoint> {
        let at = Timestamp::now();
        let latencies = status.journal.take_latencies();
        let delivered = status.metrics.total_delivered();
        let current = Self { at, delivered, is_standby: snapshot.stands_by() };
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
            was_standby: previous.is_standby || self.is_standby,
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

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sample_follows_an_evaluation_unless_that_comes_too_soon() {
        let (sender, mut evaluations) = watch::channel(());
        let mut wait = pin!(wait_for_next_sample(&mut evaluations));
        sender.send_replace(());
        assert!(wait.as_mut().now_or_never().is_none());

        advance(10 * MIN_SAMPLE_INTERVAL).await;
        assert!(wait.as_mut().now_or_never().is_none(), "the sampler has a timer of its own");
        sender.send_replace(());
        assert!(matches!(wait.now_or_never(), Some(Ok(()))));
    }
}
