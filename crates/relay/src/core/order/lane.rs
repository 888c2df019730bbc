//! The queue of one lane, and the limit on its events in flight.
//!
//! A delivery first *waits* in its lane. The parent module *admits* it when the lane has room, and
//! it may then be sent.

use std::collections::VecDeque;
use std::time::Duration;

use pgoutbox_sink::{LaneLimit, Pace};
use tokio::time::Instant;

/// A lane that has had no acknowledgement for this long starts with a single event again. By then,
/// the topic's retention may have deleted the producer's last records, which can make the broker
/// forget the producer.
pub(super) const SLOW_START_AFTER_IDLE: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Default)]
pub(super) struct LaneState {
    /// How many deliveries are ready to be sent or in flight.
    pub(super) admitted: usize,
    /// The IDs of the deliveries that are not admitted yet, in ascending order.
    pub(super) waiting: VecDeque<u64>,
    pub(super) last_ack: Option<Instant>,
    /// The sink cannot send here at the moment.
    pub(super) is_closed: bool,
    /// The sink has yet to find out whether its broker has the next event. Unlike `is_closed`,
    /// this is not overwritten when an event is pushed.
    pub(super) awaits_lookup: bool,
    /// The end of the backoff after a failed delivery. The parent module clears it once that time
    /// has passed.
    pub(super) backoff_end: Option<Instant>,
}

impl LaneState {
    /// Whether one more delivery may be admitted.
    ///
    /// `lane_limit` is the sink's permanent rule, and `pace` a temporary override.
    pub(super) fn has_room(&self, pace: Pace, lane_limit: LaneLimit, now: Instant) -> bool {
        let has_recent_ack =
            || self.last_ack.is_some_and(|ack| now.duration_since(ack) < SLOW_START_AFTER_IDLE);
        let limit = match (pace, lane_limit) {
            _ if self.is_closed || self.awaits_lookup || self.backoff_end.is_some() => 0,
            (Pace::OneByOne, _) => 1,
            (Pace::Normal, LaneLimit::Fixed(limit)) => limit,
            (Pace::Normal, LaneLimit::SlowStart) if !has_recent_ack() => 1,
            (Pace::Normal, LaneLimit::SlowStart | LaneLimit::Unlimited) => usize::MAX,
        };
        self.admitted < limit
    }

    /// Makes an admitted delivery wait again, ahead of those with higher IDs.
    pub(super) fn requeue(&mut self, id: u64) {
        self.admitted -= 1;
        let index = self.waiting.partition_point(|waiting| *waiting < id);
        self.waiting.insert(index, id);
    }

    /// Whether the lane has neither deliveries nor a backoff.
    pub(super) fn is_empty(&self) -> bool {
        self.admitted == 0 && self.waiting.is_empty() && self.backoff_end.is_none()
    }
}
