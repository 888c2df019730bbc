//! Destinations that hang, answer slowly, throttle, or fail for some keys.

use std::time::Duration;

use pgoutbox::internals::failure::{Failure, FailureKind, FailureScope};
use pgoutbox::internals::sink::{Outcome, Pace, Report};

use super::{CAPACITY, Client, InFlight, Message, Observation};
use crate::actions::{Broker, Degradation};
use crate::coverage::Reached;
use crate::fixtures::TOPIC_NAMES;

pub const TIMEOUT: Duration = Duration::from_secs(15);
const SLOW_RESPONSE: Duration = Duration::from_secs(2);
const THROTTLED_INTERVAL: Duration = Duration::from_millis(100);
/// When Kafka's sink reports a hanging partition, and when it replaces its producer although the window has room.
const KAFKA_STALL: Duration = Duration::from_secs(10);
const KAFKA_PROGRESS: Duration = Duration::from_secs(60);

impl Client {
    pub fn wait(&mut self, duration: Duration) {
        self.rested += duration;
        self.in_flight.iter_mut().for_each(|it| it.age += duration);
        let failure = self.scoped(Failure::transient("no response").unconfirmed());
        if self.broker == Broker::Kafka {
            self.age_batches(duration);
            let stalled = self.in_flight.iter().filter(|it| self.has_hung(it, KAFKA_STALL));
            for (lane, topic) in
                Vec::from_iter(stalled.map(|it| (it.message.lane, it.message.topic)))
            {
                let destination = TOPIC_NAMES[topic.unwrap()].to_owned();
                self.report(Report::Stalled { lane, destination, failure: failure.clone() });
            }
            return self.replace_hanging_producer(KAFKA_PROGRESS);
        }
        while let Some(index) = self.in_flight.iter().position(|it| self.has_hung(it, TIMEOUT)) {
            let lost = Observation::Abandoned(self.in_flight[index].message.event);
            self.observations.extend([lost, Observation::Reached(Reached::TimedOut)]);
            self.complete(index, Outcome::Returned(failure.clone()));
        }
    }

    pub(super) fn replace_hanging_producer(&mut self, timeout: Duration) {
        if self.broker == Broker::Kafka
            && self.in_flight.iter().any(|it| self.has_hung(it, timeout))
        {
            self.reset(Pace::SlowStart);
        }
    }

    pub(super) fn is_webhook(&self) -> bool {
        self.conditions.is_webhook && self.broker == Broker::RabbitMq
    }

    /// A broker's client has room for far more than a hanging destination takes.
    pub(super) fn has_room(&self) -> bool {
        let counts = |it: &&InFlight| self.is_webhook() || !self.has_hung(it, Duration::ZERO);
        self.in_flight.iter().filter(counts).count() < CAPACITY
    }

    pub(super) fn is_delayed(&self, it: &InFlight) -> bool {
        self.has_hung(it, Duration::ZERO)
            || self.degradation(&it.message) == Some(Degradation::Slow) && it.age < SLOW_RESPONSE
    }

    pub(super) fn partial_failure(&mut self, message: &Message) -> Option<Failure> {
        let failure = match self.degradation(message).filter(|_| self.broker != Broker::Kafka)? {
            Degradation::FailsKeys(first) if message.key >= first => {
                Failure::transient("error").code("500")
            }
            Degradation::Throttles if self.rested < THROTTLED_INTERVAL => {
                Failure::transient("too many").code("429").with_kind(FailureKind::Throttled)
            }
            _ => {
                self.rested = Duration::ZERO;
                return None;
            }
        };
        Some(self.scoped(failure))
    }

    pub(super) fn scoped(&self, failure: Failure) -> Failure {
        if self.is_webhook() { failure.with_scope(FailureScope::Unknown) } else { failure }
    }

    fn has_hung(&self, it: &InFlight, time: Duration) -> bool {
        self.degradation(&it.message) == Some(Degradation::Hangs) && it.age >= time
    }

    fn degradation(&self, message: &Message) -> Option<Degradation> {
        self.conditions.degraded[message.topic?]
    }
}
