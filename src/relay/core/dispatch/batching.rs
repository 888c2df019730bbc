//! Adaptive batching: the minimum interval between two handovers to a sink.
//!
//! librdkafka sends one request per partition, and a request costs the broker far more than the events in it. Its own
//! `linger.ms` is fixed and also delays a lone event. This interval instead runs from the previous handover, so an event
//! after a pause is never delayed, and it grows with the load.

use std::time::Duration;

use tokio::time::Instant;

use crate::sink::DeliveryId;

/// The interval for each request of the previous handover: at most 500 requests per second.
const PER_REQUEST: Duration = Duration::from_millis(2);
/// Few events on many partitions do not share requests however long they wait, so the interval is at most this much,
/// plus [`PER_EVENT`] for each event of the previous handover.
const SPARSE: Duration = Duration::from_millis(12);
const PER_EVENT: Duration = Duration::from_micros(90);
const LONGEST: Duration = Duration::from_millis(100);
/// The interval during a backlog.
const BACKLOG: Duration = Duration::from_millis(50);
/// How long a due handover waits for the source's next batch, which would otherwise wait a whole interval.
const SLACK: Duration = Duration::from_millis(5);
/// A longer response time is an outage, and says nothing about the next request.
const LONGEST_RESPONSE: Duration = Duration::from_millis(200);

/// What the rest of the relay knows about the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    Live,
    /// The events are already late, so only throughput and cost matter.
    Backlog,
    /// Waiting would stall the source or the shutdown.
    Urgent,
}

#[derive(Debug, Default)]
pub struct Batching {
    /// When the previous handover was, and the interval that its size calls for.
    previous: Option<(Instant, Duration)>,
    /// The delivery whose acknowledgement gives the next sample of `response_time`.
    timed: Option<(DeliveryId, Instant)>,
    /// A moving average.
    response_time: Duration,
}

impl Batching {
    /// `None` if events may be handed over `now`; otherwise when to ask again.
    pub fn wait(&self, load: Load, now: Instant) -> Option<Instant> {
        let (at, by_size) = self.previous?;
        let interval = match load {
            Load::Live => by_size.max(self.response_time / 2).min(LONGEST),
            Load::Backlog => BACKLOG,
            Load::Urgent => return None,
        };
        (now < at + interval).then(|| at + interval + SLACK)
    }

    /// Records a handover, which ended with the delivery `last`.
    pub fn handed_over(
        &mut self,
        events: usize,
        partitions: usize,
        last: DeliveryId,
        now: Instant,
    ) {
        let [events, partitions] = [events, partitions].map(|it| it.try_into().unwrap_or(u32::MAX));
        self.previous = Some((now, (PER_REQUEST * partitions).min(SPARSE + PER_EVENT * events)));
        // A rejected delivery is never acknowledged.
        if self.timed.is_none_or(|(_, at)| now >= at + LONGEST_RESPONSE) {
            self.timed = Some((last, now));
        }
    }

    pub fn acknowledged(&mut self, id: DeliveryId, now: Instant) {
        if let Some((_, at)) = self.timed.take_if(|(timed, _)| *timed == id) {
            let sample = now.saturating_duration_since(at).min(LONGEST_RESPONSE);
            self.response_time = (self.response_time * 3 + sample) / 4;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The milliseconds until the next handover, after many of this size that were each acknowledged after `response_ms`.
    fn interval(events: usize, partitions: usize, response_ms: u64, load: Load) -> u64 {
        let (mut batching, mut now) = (Batching::default(), Instant::now());
        for id in (0..30).map(DeliveryId) {
            now += Duration::from_secs(1);
            assert_eq!(batching.wait(load, now), None, "an event after a pause must not wait");
            batching.handed_over(events, partitions, id, now);
            batching.acknowledged(id, now + Duration::from_millis(response_ms));
        }
        (0..).find(|ms| batching.wait(load, now + Duration::from_millis(*ms)).is_none()).unwrap()
    }

    #[test]
    fn the_interval_grows_with_requests_response_time_and_backlog() {
        assert_eq!(interval(1, 1, 1, Load::Live), 2);
        assert_eq!(interval(12, 6, 1, Load::Live), 12);
        assert_eq!(interval(1, 1, 40, Load::Live), 20);
        assert_eq!(interval(1, 1, 1, Load::Backlog), 50);
    }

    #[test]
    fn sparse_events_do_not_wait_long_for_nothing() {
        assert_eq!(interval(20, 20, 1, Load::Live), 14);
    }

    #[test]
    fn the_interval_is_bounded_and_yields_to_urgency() {
        assert_eq!(interval(100_000, 1000, 60_000, Load::Live), 100);
        assert_eq!(interval(100_000, 1000, 60_000, Load::Urgent), 0);
    }
}
