//! Keeps the last hour's statistics for the web UI's charts, in a bounded number of points.
//!
//! At first there is one point per second. Whenever there are too many, adjacent points are merged
//! in pairs. A relay that has just started therefore has a chart immediately, and an older one
//! shows its whole hour.

use std::collections::VecDeque;

use pgoutbox_primitives::timestamp::Timestamp;
use serde::Serialize;

const MAX_POINTS: usize = 240;
const MAX_AGE_SECONDS: f64 = 3600.0;

/// The statistics of one interval, which is a point in the charts. Unknown values are `None`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct HourPoint {
    /// The end of the interval.
    pub at: Timestamp,
    /// The length of the interval.
    pub seconds: f64,
    /// The number of events that were acknowledged in the interval.
    pub delivered: u64,
    /// Whether the instance stood by during some of the interval, so that `delivered` does not
    /// give the relay's rate.
    pub was_standby: bool,
    /// The bytes of WAL that the server retains for the slot.
    pub kept: Option<u64>,
    /// The bytes of WAL that the relay has not confirmed.
    pub unconfirmed: Option<u64>,
    /// The bytes of WAL that the relay has not read.
    pub unread: Option<u64>,
    /// How far the relay is behind its source.
    pub lag_seconds: Option<f64>,
    /// The number of unprocessed rows, which only a polling relay counts.
    pub unprocessed: Option<u64>,
    /// The median time from commit to acknowledgement, in seconds.
    pub p50: Option<f64>,
    /// The 99th percentile of that time.
    pub p99: Option<f64>,
}

impl HourPoint {
    /// Merges two adjacent points. The result has the sizes and the lag of the later one, and the
    /// higher of each percentile.
    fn merge(self, later: Self) -> Self {
        Self {
            seconds: self.seconds + later.seconds,
            delivered: self.delivered + later.delivered,
            was_standby: self.was_standby || later.was_standby,
            p50: max_known(self.p50, later.p50),
            p99: max_known(self.p99, later.p99),
            ..later
        }
    }
}

/// Returns the larger of the values that are known.
fn max_known(one: Option<f64>, other: Option<f64>) -> Option<f64> {
    one.into_iter().chain(other).reduce(f64::max)
}

#[derive(Debug, Default)]
pub(super) struct HourHistory {
    points: VecDeque<HourPoint>,
    /// The current resolution: new points are merged into the last one until its interval is at
    /// least this long.
    min_point_seconds: f64,
}

impl HourHistory {
    /// Adds the newest point, and discards those that are more than an hour older.
    pub(super) fn push(&mut self, point: HourPoint) {
        let is_expired = |oldest: &HourPoint| point.at.seconds_since(oldest.at) > MAX_AGE_SECONDS;
        while self.points.front().is_some_and(is_expired) {
            self.points.pop_front();
        }

        match self.points.pop_back() {
            Some(last) if last.seconds < self.min_point_seconds => {
                self.points.push_back(last.merge(point));
            }
            Some(last) => self.points.extend([last, point]),
            None => self.points.push_back(point),
        }
        if self.points.len() > MAX_POINTS {
            self.halve_resolution();
        }
    }

    /// Merges the points in pairs, and makes future points as long as the merged ones.
    fn halve_resolution(&mut self) {
        let mut all = std::mem::take(&mut self.points).into_iter();
        while let Some(first) = all.next() {
            self.points.push_back(match all.next() {
                Some(second) => first.merge(second),
                None => first,
            });
        }

        // Intervals vary slightly, so a point counts as complete at 90% of the merged length.
        let merged_seconds = self.points.front().map_or(0.0, |point| point.seconds);
        self.min_point_seconds = self.min_point_seconds.max(merged_seconds * 0.9);
    }

    pub(super) fn points(&self) -> impl Iterator<Item = &HourPoint> {
        self.points.iter()
    }
}
