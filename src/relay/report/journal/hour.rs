//! Figures of the last hour. At first there is one point a second; once there are many, every two become one. So a
//! young relay has something to show at once, and an old one its whole hour.

use std::collections::VecDeque;

use serde::Serialize;

use crate::primitives::timestamp::Timestamp;

const MOST: usize = 240;
const HOUR: f64 = 3600.0;

/// One point of the charts; what is not known is `None`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct HourPoint {
    /// Its end.
    pub at: Timestamp,
    /// How long it is.
    pub seconds: f64,
    /// Acknowledged in that time.
    pub delivered: u64,
    /// WAL bytes: kept for the slot, not confirmed, not read.
    pub kept: Option<u64>,
    pub unconfirmed: Option<u64>,
    pub unread: Option<u64>,
    /// From commit to acknowledgement, in seconds.
    pub p50: Option<f64>,
    pub p99: Option<f64>,
}

impl HourPoint {
    /// One point for two that follow each other. Levels are the later one's; of delays the longer counts.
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

fn longer(one: Option<f64>, other: Option<f64>) -> Option<f64> {
    one.into_iter().chain(other).reduce(f64::max)
}

#[derive(Debug, Default)]
pub(super) struct Hour {
    points: VecDeque<HourPoint>,
    /// How long a point is at least, in seconds.
    step: f64,
}

impl Hour {
    pub(super) fn push(&mut self, point: HourPoint) {
        let is_old = |it: &&HourPoint| point.at.seconds_since(it.at) > HOUR;
        while self.points.front().filter(is_old).is_some() {
            self.points.pop_front();
        }
        match self.points.pop_back() {
            Some(last) if last.seconds < self.step => self.points.push_back(last.join(point)),
            last => self.points.extend(last.into_iter().chain([point])),
        }
        if self.points.len() > MOST {
            self.thin_out();
        }
    }

    fn thin_out(&mut self) {
        let mut all = std::mem::take(&mut self.points).into_iter();
        while let Some(first) = all.next() {
            self.points.push_back(match all.next() {
                Some(second) => first.join(second),
                None => first,
            });
        }
        let of_first = self.points.front().map_or(0.0, |point| point.seconds);
        self.step = self.step.max(of_first * 0.9);
    }

    pub(super) fn points(&self) -> impl Iterator<Item = &HourPoint> {
        self.points.iter()
    }
}
