//! Once a second, what the page's charts and rates are made of.

use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use super::Served;
use crate::primitives::metrics::Delays;
use crate::primitives::timestamp::Timestamp;
use crate::relay::report::journal::HourPoint;
use crate::relay::report::state::SinkStatus;
use crate::service::status::{Status, StatusAnswer, confirmed_lag};

const EVERY: Duration = Duration::from_secs(1);

/// Counts at the last look.
#[derive(Default)]
struct Counts {
    at: Timestamp,
    delivered: u64,
    delays: Delays,
}

pub(super) async fn remember(served: &Served) {
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut counts = Counts::default();
    loop {
        ticks.tick().await;
        let status = served.status.borrow().clone();
        let answer = status.answer();
        if let Some(point) = counts.step(&status, &answer) {
            status.journal.remember(point);
        }
        let mut before = served.before.lock();
        *before = (before.1.take(), Some(answer));
    }
}

impl Counts {
    /// The figures since the last look; `None` at the first one.
    fn step(&mut self, status: &Status, answer: &StatusAnswer) -> Option<HourPoint> {
        let sum = |sinks: &[SinkStatus]| sinks.iter().map(|sink| sink.delivered).sum();
        let at = Timestamp::now();
        let delays = status.metrics.delays();
        let now = Self { at, delivered: sum(&answer.relay.sinks), delays };
        let before = std::mem::replace(self, now);
        if before.at == Timestamp::default() {
            return None;
        }
        let delays = self.delays.since(&before.delays);
        let slot = answer.monitor.slot.as_ref();
        Some(HourPoint {
            at,
            seconds: at.seconds_since(before.at),
            // A reload begins anew.
            delivered: self.delivered.checked_sub(before.delivered).unwrap_or(self.delivered),
            kept: slot.and_then(|slot| slot.retained_wal_bytes),
            unconfirmed: confirmed_lag(&answer.relay, &answer.monitor),
            unread: answer.monitor.unread_wal_bytes,
            p50: delays.quantile(0.5),
            p99: delays.quantile(0.99),
        })
    }
}
