//! Computes an upper bound on the age of the unconfirmed events, which a restart would read again.
//!
//! The core passes it to the sinks on each tick, so that they keep their state for a topic whose
//! events could still be redelivered.
//!
//! Instead of a time for each event, this module keeps one *sample*: how far the stream had been
//! read at some moment. Once that position is confirmed, it takes the next sample.

use std::time::Duration;

use pgoutbox_outbox::Position;
use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct UnconfirmedAge {
    /// Every event that was read before this time is confirmed.
    confirmed_until: Instant,
    sample: Option<StreamSample>,
}

/// How far the stream had been read at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamSample {
    pub(super) taken_at: Instant,
    /// The position of the last commit or keepalive.
    pub(super) position: Position,
    /// Whether a transaction was partly read. Its commit lies after `position`, so its events are
    /// confirmed only once a later position is.
    pub(super) in_transaction: bool,
}

impl UnconfirmedAge {
    pub(super) fn new(session_start: Instant) -> Self {
        Self { confirmed_until: session_start, sample: None }
    }

    /// Records the `confirmed` position, and keeps `current` as the sample unless an earlier one is
    /// still unconfirmed.
    pub(super) fn observe(&mut self, current: StreamSample, confirmed: Position) {
        let sample = *self.sample.get_or_insert(current);
        let is_confirmed = if sample.in_transaction {
            confirmed > sample.position
        } else {
            confirmed >= sample.position
        };
        if is_confirmed {
            self.confirmed_until = sample.taken_at;
            self.sample = None;
        }
    }

    /// Returns an age that no unconfirmed event exceeds, measured from when the event was read.
    pub(super) fn upper_bound(&self, now: Instant) -> Duration {
        now - self.confirmed_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_grows_until_the_sampled_events_are_confirmed() {
        let start = Instant::now();
        let mut age = UnconfirmedAge::new(start);
        for (second, read, in_transaction, confirmed, expected_age) in [
            // Everything that was read is confirmed.
            (1, 10, false, 10, 0),
            // The sample of second 2 is inside a transaction, so confirming its position is not
            // enough.
            (2, 10, true, 10, 1),
            (50, 90, false, 10, 49),
            // That sample is confirmed, so the age counts from second 2.
            (51, 90, false, 20, 49),
            // The next sample, at position 90, is confirmed one second later.
            (52, 90, false, 80, 50),
            (53, 95, false, 90, 1),
        ] {
            let now = start + Duration::from_secs(second);
            // A position consists of an LSN and a count of polled rows, which is 0 when streaming.
            let sequence = 0;
            let sample = StreamSample {
                taken_at: now,
                position: Position::new(read, sequence),
                in_transaction,
            };
            age.observe(sample, Position::new(confirmed, sequence));
            assert_eq!(age.upper_bound(now).as_secs(), expected_age, "at {second} s");
        }
    }
}
