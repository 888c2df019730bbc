//! Keeps the last hour's statistics for the web UI's charts, in a bounded number of points.
//!
//! At first there is one point per second. Whenever there are too many, adjacent points are merged in pairs. A relay
//! that has just started therefore has a chart immediately, and an older one shows its whole hour.

use std::collections::VecDeque;

use serde::Serialize;

use crate::primitives::timestamp::Timestamp;

const MOST: usize = 240;
const HOUR: f64 = 3600.0;

/// The statistics of one interval, which is a point in the charts. Unknown values are `None`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct HourPoint {
    /// The end of the interval.
    pub at: Timestamp,
    /// The length of the interval.
    pub seconds: f64,
    /// The number of events that were acknowledged in the interval.
    pub delivered: u64,
    /// The bytes of WAL that the server retains for the slot.
    pub kept: Option<u64>,
    /// The bytes of WAL that the relay has not confirmed.
    pub unconfirmed: Option<u64>,
    /// The bytes of WAL that the relay has not read.
    pub unread: Option<u64>,
    /// The median time from commit to acknowledgement, in seconds.
    pub p50: Option<f64>,
    /// The 99th percentile of that time.
    pub p99: Option<f64>,
}

impl HourPoint {
    /// Merges two adjacent points. The result has the WAL sizes of the later one, and the higher of each percentile.
    fn join(self, later: Self) -> Self {
        Self {
            seconds: self.seconds + later.seconds,
            delivered: self.delivered + later.delivered,
            p50: longer(self.p50, later.p50),
            p99: longer(self.p99, later.p99),
            ..later
        }
    }
}

/// Returns the larger of the values that are known.
fn longer(one: Option<f64>, other: Option<f64>) -> Option<f64> {
    one.into_iter().chain(other).reduce(f64::max)
}

#[derive(Debug, Default)]
pub(super) struct Hour {
    points: VecDeque<HourPoint>,
    /// The newest point absorbs further ones until it covers this time.
    step: f64,
}

impl Hour {
    /// Adds the newest point, and discards those that are more than an hour older.
    pub(super) fn push(&mut self, point: HourPoint) {
        let is_expired = |oldest: &HourPoint| point.at.seconds_since(oldest.at) > HOUR;
        while self.points.front().is_some_and(is_expired) {
            self.points.pop_front();
        }

        match self.points.pop_back() {
            Some(last) if last.seconds < self.step => self.points.push_back(last.join(point)),
            Some(last) => self.points.extend([last, point]),
            None => self.points.push_back(point),
        }
        if self.points.len() > MOST {
            self.thin_out();
        }
    }

    /// Merges the points in pairs, and makes future points as long as the merged ones.
    fn thin_out(&mut self) {
        let mut all = std::mem::take(&mut self.points).into_iter();
        while let Some(first) = all.next() {
            self.points.push_back(match all.next() {
                Some(second) => first.join(second),
                None => first,
            });
        }

        // Intervals vary slightly, so a point counts as complete at 90% of the merged length.
        let merged_seconds = self.points.front().map_or(0.0, |point| point.seconds);
        self.step = self.step.max(merged_seconds * 0.9);
    }

    pub(super) fn points(&self) -> impl Iterator<Item = &HourPoint> {
        self.points.iter()
    }
}
