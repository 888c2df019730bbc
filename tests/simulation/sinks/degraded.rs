//! Adds degraded destinations to the simulated sinks, and models the timeouts by which the real
//! sinks react. The outcome of a message that times out is unknown, so it is recorded as
//! `Observation::Abandoned`, which tells the checks to allow a duplicate of its event.

use std::time::Duration;

use pgoutbox_primitives::failure::{Failure, FailureKind, FailureScope};
use pgoutbox_sink::{Outcome, Pace, SinkUpdate};

use super::{Client, InFlight, MAX_MESSAGES_IN_FLIGHT, Message, Observation};
use crate::actions::{Broker, Degradation};
use crate::coverage::Reached;
use crate::fixtures::TOPIC_NAMES;

/// How long a simulated sink waits for a response before it may give up on a message.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const SLOW_RESPONSE_DELAY: Duration = Duration::from_secs(2);
/// A throttling destination accepts one message in each such interval.
const THROTTLED_INTERVAL: Duration = Duration::from_millis(100);
/// How long a partition hangs before Kafka's sink reports it as stalled.
const KAFKA_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a partition hangs before Kafka's sink replaces its producer unprompted. The core can
/// ask for that sooner, to free its window.
const KAFKA_PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

impl Client {
    /// Advances the client's clock, and times out the messages that have hung for too long.
    pub fn wait(&mut self, duration: Duration) {
        self.time_since_last_accepted += duration;
        self.open_requests.wait(duration);
        self.age_reads(duration);
        for in_flight in &mut self.in_flight {
            in_flight.age += duration;
        }

        // Without an answer, the broker may or may not have the message.
        let failure = self.with_sink_scope(Failure::transient("no response").unacknowledged());
        if self.broker == Broker::Kafka {
            // The simulated Kafka client groups messages into record batches, and times those
            // separately. Advance that time too.
            self.age_batches(duration);
            let stalled =
                self.in_flight.iter().filter(|it| self.has_hung_for(it, KAFKA_STALL_TIMEOUT));
            let stalled_partitions =
                Vec::from_iter(stalled.map(|it| (it.message.lane, it.message.topic)));
            for (lane, topic) in stalled_partitions {
                let destination = TOPIC_NAMES[topic.unwrap()].to_owned();
                self.put_update(SinkUpdate::Stalled {
                    lane,
                    destination,
                    failure: failure.clone(),
                });
            }
            self.replace_hanging_producer(KAFKA_PROGRESS_TIMEOUT);
            return;
        }

        // The other sinks time out each message separately, and return it to the relay for a retry.
        while let Some(index) =
            self.in_flight.iter().position(|it| self.has_hung_for(it, RESPONSE_TIMEOUT))
        {
            let lost = Observation::Abandoned(self.in_flight[index].message.event);
            self.observations.extend([lost, Observation::Reached(Reached::TimedOut)]);
            self.complete(index, Outcome::Returned(failure.clone()));
        }
    }

    /// Replaces Kafka's producer if one of its messages has hung for `timeout`.
    pub(super) fn replace_hanging_producer(&mut self, timeout: Duration) {
        if self.broker == Broker::Kafka
            && self.in_flight.iter().any(|it| self.has_hung_for(it, timeout))
        {
            // This loses all messages in flight. The relay sends them again, at first one per lane.
            self.reset(Pace::Normal);
        }
    }

    /// Returns whether this client acts as the HTTP sink, which takes RabbitMQ's place in some
    /// simulations.
    pub(super) fn is_webhook(&self) -> bool {
        self.conditions.is_webhook && self.broker == Broker::RabbitMq
    }

    /// Returns whether the client can accept another message. Hanging messages count only for a
    /// webhook, because a real broker's client has far more room than one hanging destination
    /// occupies.
    pub(super) fn has_room(&self) -> bool {
        let occupies_room =
            |in_flight: &&InFlight| self.is_webhook() || !self.is_hanging(in_flight);
        self.in_flight.iter().filter(occupies_room).count() < MAX_MESSAGES_IN_FLIGHT
    }

    /// Returns whether the message cannot progress now, because its destination hangs or is slow.
    pub(super) fn is_delayed(&self, in_flight: &InFlight) -> bool {
        let is_slow = self.degradation(&in_flight.message) == Some(Degradation::Slow);
        self.is_hanging(in_flight) || (is_slow && in_flight.age < SLOW_RESPONSE_DELAY)
    }

    /// Returns the error with which a degraded destination answers `message`, or `None` if it
    /// accepts the message, which restarts the throttling interval. Kafka neither throttles nor
    /// fails for single keys.
    pub(super) fn failure_from_degradation(&mut self, message: &Message) -> Option<Failure> {
        if self.broker == Broker::Kafka {
            return None;
        }
        let failure = match self.degradation(message)? {
            Degradation::FailsKeys(lowest_failing_key) if message.key >= lowest_failing_key => {
                Failure::transient("error").code("500")
            }
            Degradation::Throttles if self.time_since_last_accepted < THROTTLED_INTERVAL => {
                Failure::transient("too many").code("429").with_kind(FailureKind::Throttled)
            }
            _ => {
                self.time_since_last_accepted = Duration::ZERO;
                return None;
            }
        };
        Some(self.with_sink_scope(failure))
    }

    /// Gives `failure` the scope that this kind of sink would report. For a webhook that is
    /// `Unknown`, because an HTTP error does not say whether it affects other events too. Other
    /// sinks leave the scope unchanged.
    pub(super) fn with_sink_scope(&self, failure: Failure) -> Failure {
        if self.is_webhook() { failure.with_scope(FailureScope::Unknown) } else { failure }
    }

    fn is_hanging(&self, in_flight: &InFlight) -> bool {
        self.degradation(&in_flight.message) == Some(Degradation::Hangs)
    }

    fn has_hung_for(&self, in_flight: &InFlight, duration: Duration) -> bool {
        self.is_hanging(in_flight) && in_flight.age >= duration
    }

    /// Returns how the message's destination misbehaves, if it does. A dead letter has no `topic`,
    /// and its destination is never degraded.
    pub(super) fn degradation(&self, message: &Message) -> Option<Degradation> {
        self.conditions.degraded[message.topic?]
    }
}
