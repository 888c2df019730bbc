//! Adaptive batching: delays the events of a backlog briefly, so that they reach Kafka in large
//! batches.
//!
//! A batch costs the broker far more than an event in it, and the events of a backlog are already
//! late. They are therefore *released* to the sink together, once per `max_delay`. Other events are
//! released at once. See also docs/internals/tuning.md.

use std::time::Duration;

use tokio::time::Instant;

/// How the relay is keeping up with its source, which determines whether events may be delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// The events are already late, so only throughput and cost matter.
    Backlog,
    /// Latency matters, or waiting would stall the source or the shutdown.
    Urgent,
}

#[derive(Debug)]
pub struct Batching {
    /// The longest time for which an event may be delayed.
    max_delay: Duration,
    /// An event was queued since the last release.
    has_delayed_events: bool,
    /// The earliest time for the next release of a backlog. It is `None` before the first release.
    next_release_at: Option<Instant>,
}

impl Batching {
    pub fn new(max_delay: Duration) -> Self {
        Self { max_delay, has_delayed_events: false, next_release_at: None }
    }

    /// Records that an event was queued. It is delayed until the next release.
    pub fn on_queued(&mut self) {
        self.has_delayed_events = true;
    }

    /// When to call [`Batching::release`] at the latest, or `None` if no event waits for that.
    pub fn next_due(&self) -> Option<Instant> {
        if self.has_delayed_events { self.next_release_at } else { None }
    }

    /// Releases the delayed events if they are due. Returns whether the caller may send, which is
    /// so unless events stay delayed.
    pub fn release(&mut self, load: Load, now: Instant) -> bool {
        if !self.has_delayed_events {
            return true;
        }
        let has_released_recently = self.next_release_at.is_some_and(|at| now < at);
        if load == Load::Backlog && has_released_recently {
            return false;
        }

        self.has_delayed_events = false;
        self.next_release_at = Some(now + self.max_delay);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_DELAY: Duration = Duration::from_millis(30);

    /// Queues an event every millisecond for 100 ms, and returns the milliseconds in which events
    /// were released.
    fn release_times(load: Load) -> Vec<u64> {
        let mut batching = Batching::new(MAX_DELAY);
        let start = Instant::now();
        let mut times = Vec::new();
        for millis in 0..100 {
            batching.on_queued();
            if batching.release(load, start + Duration::from_millis(millis)) {
                times.push(millis);
            }
        }
        times
    }

    #[test]
    fn a_backlog_is_released_once_per_max_delay() {
        assert_eq!(release_times(Load::Backlog), [0, 30, 60, 90]);
    }

    #[test]
    fn urgent_events_are_never_delayed() {
        assert_eq!(release_times(Load::Urgent), Vec::from_iter(0..100));
    }

    #[test]
    fn a_timer_is_needed_only_while_events_are_delayed() {
        let mut batching = Batching::new(MAX_DELAY);
        let now = Instant::now();
        batching.on_queued();
        assert!(batching.release(Load::Backlog, now));
        assert_eq!(batching.next_due(), None);

        batching.on_queued();
        assert!(!batching.release(Load::Backlog, now));
        assert_eq!(batching.next_due(), Some(now + MAX_DELAY));
    }
}
