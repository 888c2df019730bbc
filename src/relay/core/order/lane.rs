//! One lane: what waits in it, and how much of it may be with the sink.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::sink::{Lanes, Pace};

/// A lane that has had no acknowledgement for this long starts with a single event again. By then, retention may have deleted the
/// records by which a Kafka broker knows the producer.
pub(super) const COLD_AFTER: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Default)]
pub(super) struct LaneState {
    /// Deliveries that are ready or out.
    pub(super) admitted: usize,
    /// In rising order.
    pub(super) waiting: VecDeque<u64>,
    pub(super) last_ack: Option<Instant>,
    /// The sink cannot send here at the moment.
    pub(super) closed: bool,
    /// Nothing may be handed over before then: something came back.
    pub(super) paused: Option<Instant>,
}

impl LaneState {
    pub(super) fn has_room(&self, pace: Pace, limits: Lanes, now: Instant) -> bool {
        let is_warm = || self.last_ack.is_some_and(|ack| now.duration_since(ack) < COLD_AFTER);
        let limit = match (pace, limits) {
            _ if self.closed || self.paused.is_some() => 0,
            (Pace::OneByOne, _) => 1,
            (Pace::SlowStart, Lanes::Fixed(limit)) => limit,
            (Pace::SlowStart, Lanes::SlowStart) if !is_warm() => 1,
            (Pace::SlowStart, Lanes::SlowStart | Lanes::Unlimited) => usize::MAX,
        };
        self.admitted < limit
    }

    /// `id`, which had been admitted, waits again, before what is later.
    pub(super) fn take_back(&mut self, id: u64) {
        self.admitted -= 1;
        let place = self.waiting.partition_point(|waiting| *waiting < id);
        self.waiting.insert(place, id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.admitted == 0 && self.waiting.is_empty() && self.paused.is_none()
    }
}
