//! Throttles publishing to RabbitMQ destinations that answer with a nack.
//!
//! If an exchange routes a message to several queues and one of them is full, the broker nacks the
//! message although the other queues have stored it. Each retry then adds a duplicate to those
//! queues. After a nack, the sink therefore publishes only one of the destination's events per
//! backoff interval, and hands the others back to the relay to retry.
//!
//! This module does no I/O and reads no clock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;
use tokio::time::Instant;

use super::message::Envelope;
use super::quarantine::MAX_TRACKED_NAMES;

/// The backoff between two messages to a throttled destination. It does not exceed the backoff with
/// which the relay retries an event, so the throttle adds no delay once the destination has
/// recovered.
const BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(50), longest: Duration::from_secs(1) };

/// The destinations that are throttled because their last confirm was a nack.
#[derive(Debug, Default)]
pub(super) struct NackThrottle {
    /// The key is the destination's exchange and routing key.
    throttled: HashMap<(Arc<str>, Arc<str>), Throttle, foldhash::fast::RandomState>,
}

#[derive(Debug)]
struct Throttle {
    /// How many messages were admitted since the first nack.
    attempts: u32,
    next_attempt_at: Instant,
}

impl NackThrottle {
    /// Returns whether the message may be published now. If its destination is throttled, returning
    /// `true` starts the next backoff interval.
    pub(super) fn admit(&mut self, envelope: &Envelope, now: Instant) -> bool {
        if self.throttled.is_empty() {
            return true;
        }
        let Some(throttle) = self.throttled.get_mut(&destination_key(envelope)) else {
            return true;
        };
        let is_due = now >= throttle.next_attempt_at;
        if is_due {
            throttle.attempts = throttle.attempts.saturating_add(1);
            throttle.next_attempt_at = now + BACKOFF.delay(throttle.attempts);
        }
        is_due
    }

    /// Starts to throttle the message's destination, unless it is throttled already.
    pub(super) fn on_nack(&mut self, envelope: &Envelope, now: Instant) {
        // Routes can produce any number of destinations, so the map is bounded. The next nack
        // restores a lost entry.
        if self.throttled.len() >= MAX_TRACKED_NAMES {
            self.throttled.clear();
        }
        let throttle = Throttle { attempts: 0, next_attempt_at: now + BACKOFF.first };
        self.throttled.entry(destination_key(envelope)).or_insert(throttle);
    }

    /// Stops throttling the message's destination, because it has answered with something other
    /// than a nack.
    pub(super) fn on_other_outcome(&mut self, envelope: &Envelope) {
        if !self.throttled.is_empty() {
            self.throttled.remove(&destination_key(envelope));
        }
    }

    pub(super) fn clear(&mut self) {
        self.throttled.clear();
    }
}

fn destination_key(envelope: &Envelope) -> (Arc<str>, Arc<str>) {
    (Arc::clone(&envelope.exchange), Arc::clone(&envelope.routing_key))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn envelope_to(routing_key: &str) -> Envelope {
        Envelope { exchange: "x".into(), routing_key: routing_key.into(), message_id: Bytes::new() }
    }

    #[test]
    fn a_destination_that_nacks_gets_one_message_per_interval_until_it_acks() {
        let mut nacks = NackThrottle::default();
        let start = Instant::now();
        nacks.on_nack(&envelope_to("full"), start);

        // Offer a message every millisecond for 10 s. Four pass while the backoff doubles, at 50,
        // 150, 350 and 750 ms. From 1,550 ms on, one passes per second, which makes nine
        // more.
        let times = (0..10_000).map(|millis| start + Duration::from_millis(millis));
        assert_eq!(times.filter(|now| nacks.admit(&envelope_to("full"), *now)).count(), 13);
        assert!(nacks.admit(&envelope_to("other"), start));

        nacks.on_other_outcome(&envelope_to("full"));
        assert!(nacks.admit(&envelope_to("full"), start));
    }
}
