//! Models of the Kafka, RabbitMQ and HTTP sinks, with the reports and flow control of the real ones.

mod batches;
mod degraded;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pgoutbox::internals::failure::{Class, Failure};
use pgoutbox::internals::outbox::Role;
use pgoutbox::internals::routing::RoutedEvent;
use pgoutbox::internals::sink::{
    DeliveryId, Lane, Lanes, Mailbox, Outcome, Pace, Report, SinkClient,
};

use self::batches::Producer;
pub use self::degraded::TIMEOUT;
use crate::actions::{Broker, Degradation, Key, Kind, NO_KEY, TOPICS, Topic};
use crate::coverage::Reached;
use crate::fixtures::{TOPIC_NAMES, payload, select};

/// Messages in flight per client.
const CAPACITY: usize = 5;
pub const MAX_PARTITIONS: u64 = 4;
/// Holds events until the partition count is known.
const WAITING_LANE: Lane = Lane(u64::MAX);

/// The state of the brokers, which outlives a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    pub is_down: [bool; 2],
    pub is_denied: [bool; TOPICS],
    pub is_unavailable: [bool; TOPICS],
    pub accepts_poison: bool,
    pub partitions: u64,
    pub is_leaky: bool,
    pub is_webhook: bool,
    pub has_kafka_batches: bool,
    /// Kafka's `producer.id.expiration.ms`, if it differs from the model's default.
    pub producer_expiry_minutes: Option<u32>,
    /// How old a record is when Kafka's client gets it.
    pub record_age_minutes: u32,
    pub degraded: [Option<Degradation>; TOPICS],
}

impl Conditions {
    pub fn refuses(&self, topic: Topic) -> bool {
        self.is_denied[topic] || self.is_unavailable[topic]
    }
}

#[derive(Clone, Debug, Hash)]
pub struct Message {
    /// `usize::MAX` if the ID is not a number.
    pub event: usize,
    /// `None` for the dead-letter topic.
    pub topic: Option<Topic>,
    pub lane: Lane,
    pub value: Bytes,
    pub timestamp: Option<i64>,
    pub broker: Broker,
    pub is_resent: bool,
    /// Identifies its resend.
    pub asked_at: Option<Bytes>,
    pub key: Key,
    /// It was in flight when another relay took over.
    pub is_superseded: bool,
    /// Its producer was the first that Kafka evicted, so the sink relied on Kafka to reject a gap before it.
    pub follows_eviction: bool,
}

#[derive(Debug)]
pub enum Observation {
    Written(Message),
    RejectedAsPoison(Message),
    /// The relay will never learn whether this transmitted event was written, so it may send it again.
    Abandoned(usize),
    Reached(Reached),
}

#[derive(Debug)]
struct InFlight {
    id: DeliveryId,
    message: Message,
    is_written: bool,
    age: Duration,
}

#[derive(Debug)]
pub struct Client {
    pub mailbox: Mailbox,
    pub observations: Vec<Observation>,
    pub requests: usize,
    /// The time since a throttling destination accepted a message.
    rested: Duration,
    broker: Broker,
    conditions: Conditions,
    in_flight: Vec<InFlight>,
    /// The number of the last report.
    reported: u64,
    /// Nothing is accepted until the core has taken this report.
    gate: u64,
    /// The report that announced the partitions.
    metadata_report: Option<u64>,
    partitions: u64,
    is_closed: [bool; TOPICS],
    /// Partitions that know this producer's sequence number.
    sequenced: Vec<Lane>,
    /// It stays empty unless the history models Kafka's batches.
    producer: Producer,
    is_given_back: bool,
    owes_room: bool,
}

#[derive(Clone, Debug)]
pub struct SharedClient(pub Arc<Mutex<Client>>);

impl SharedClient {
    pub fn new(broker: Broker, conditions: Conditions) -> Self {
        let mut client = Client {
            mailbox: Mailbox::default(),
            observations: Vec::new(),
            requests: 0,
            rested: Duration::ZERO,
            broker,
            conditions: Conditions::default(),
            in_flight: Vec::new(),
            reported: 0,
            gate: 0,
            metadata_report: None,
            partitions: conditions.partitions,
            is_closed: [false; TOPICS],
            sequenced: Vec::new(),
            producer: Producer::default(),
            is_given_back: false,
            owes_room: false,
        };
        client.update(conditions);
        Self(Arc::new(Mutex::new(client)))
    }
}

impl SinkClient for SharedClient {
    fn lane(&mut self, event: &RoutedEvent) -> (Lane, bool) {
        let client = self.0.lock();
        let hash = event.ordering_key.unwrap_or_else(|| event_id(event) as u64);
        if client.broker == Broker::RabbitMq {
            return (Lane(hash), true);
        }
        if client.metadata_report.is_none_or(|report| client.mailbox.taken() < report) {
            return (WAITING_LANE, false);
        }
        let topic = topic(event);
        (partition(topic.unwrap_or(TOPICS), hash % client.partitions), !client.has_closed(topic))
    }

    fn has_new_lanes(&self) -> bool {
        let client = self.0.lock();
        client.broker == Broker::Kafka && client.partitions != client.conditions.partitions
    }

    fn take_new_lanes(&mut self) {
        let mut client = self.0.lock();
        client.partitions = client.conditions.partitions;
    }

    fn lanes(&self) -> Lanes {
        match self.0.lock().broker {
            Broker::Kafka => Lanes::SlowStart,
            Broker::RabbitMq => Lanes::Fixed(1),
        }
    }

    fn concurrency(&self) -> Option<usize> {
        self.0.lock().is_webhook().then_some(CAPACITY - 1)
    }

    fn deduplicates(&self) -> bool {
        self.0.lock().is_webhook()
    }

    fn withdraw_stalled(&mut self) {
        self.0.lock().replace_hanging_producer(TIMEOUT);
    }

    fn enqueue(&mut self, id: DeliveryId, lane: Lane, event: &RoutedEvent) -> bool {
        let asked_at = event.headers.iter().find(|(name, _)| *name == "pgoutbox-resent");
        let message = Message {
            event: event_id(event),
            topic: topic(event),
            lane,
            value: event.value.clone().unwrap_or_default(),
            timestamp: event.timestamp_micros,
            broker: self.0.lock().broker,
            is_resent: asked_at.is_some(),
            asked_at: asked_at.and_then(|(_, value)| value.cloned()),
            key: event.event.text(Role::AggregateId).map_or(NO_KEY, |it| it[0] - b'0'),
            is_superseded: false,
            follows_eviction: false,
        };
        self.0.lock().enqueue(id, message)
    }

    fn seal(&mut self) {
        self.0.lock().producer.release_held();
    }

    fn give_back(&mut self) {
        let mut client = self.0.lock();
        if std::mem::replace(&mut client.is_given_back, true) {
            return;
        }
        match client.broker {
            Broker::Kafka => client.purge(),
            // Published messages can still be written and acknowledged.
            Broker::RabbitMq => client.abandon(),
        }
        client.report(Report::Reset(Pace::SlowStart));
    }
}

impl Client {
    pub fn has_reports(&self) -> bool {
        self.mailbox.taken() < self.reported
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.has_reports() && !self.is_given_back
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub fn events_in_flight(&self) -> Vec<usize> {
        self.in_flight.iter().map(|it| it.message.event).collect()
    }

    /// Marks the messages in flight, which can still reach the broker after a takeover.
    pub fn supersede(&mut self) {
        for in_flight in &mut self.in_flight {
            in_flight.message.is_superseded = true;
        }
    }

    pub fn update(&mut self, conditions: Conditions) {
        let was_down = self.is_down();
        self.conditions = conditions;
        match (was_down, self.is_down()) {
            (false, true) => self
                .report(Report::Blocked { destination: None, failure: Failure::transient("down") }),
            (true, false) => self.report(Report::Unblocked { destination: None }),
            _ => {}
        }
        for (topic, name) in TOPIC_NAMES.into_iter().enumerate() {
            if !conditions.refuses(topic) && std::mem::take(&mut self.is_closed[topic]) {
                self.report(Report::Unblocked { destination: Some(name.to_owned()) });
                self.relane(topic);
            }
        }
    }

    /// The client's background work: fetches metadata, and reports when there is room again.
    pub fn poll(&mut self) {
        if self.is_down() {
            return;
        }
        if self.broker == Broker::Kafka && self.metadata_report.is_none() {
            self.report(Report::Relane(WAITING_LANE));
            self.metadata_report = Some(self.reported);
        }
        if self.in_flight.is_empty() && std::mem::take(&mut self.is_given_back) {
            self.report(Report::Room);
            self.gate = self.reported;
        }
        if self.has_room() && std::mem::take(&mut self.owes_room) {
            self.report(Report::Room);
        }
    }

    pub fn write(&mut self, nth: usize) {
        if self.has_batches() {
            self.write_batch(nth);
            return;
        }
        let Some(index) = self.lane_head(nth, false) else { return };
        let message = self.in_flight[index].message.clone();
        if let Some(topic) = message.topic.filter(|topic| self.conditions.refuses(*topic)) {
            self.deny(index, topic);
        } else if let Some(failure) = self.partial_failure(&message) {
            self.complete(index, Outcome::Returned(failure));
        } else if self.is_poison(&message) {
            let id = self.in_flight.remove(index).id;
            let lane = message.lane;
            self.reject(id, message);
            if self.broker == Broker::Kafka {
                self.fail_producer(lane);
            }
        } else {
            self.store(index);
        }
    }

    pub fn ack(&mut self, nth: usize) {
        if self.has_batches() {
            self.read_response(nth);
            return;
        }
        let Some(index) = self.lane_head(nth, true) else { return };
        self.observations
            .extend((index > 0).then_some(Observation::Reached(Reached::ReorderedAck)));
        self.observations
            .extend(self.is_given_back.then_some(Observation::Reached(Reached::AckAfterGiveBack)));
        self.complete(index, Outcome::Acknowledged);
    }

    pub fn nack(&mut self, nth: usize) {
        let Some(index) = self.lane_head(nth, false) else { return };
        self.observations.push(Observation::Reached(Reached::Nack));
        self.complete(
            index,
            Outcome::Returned(Failure::transient("nacked").code("nack").in_doubt()),
        );
    }

    /// Loses everything in flight, whether or not the broker has it.
    pub fn reset(&mut self, pace: Pace) {
        self.observations
            .extend(self.in_flight.first().map(|_| Observation::Reached(Reached::ResetInFlight)));
        self.abandon();
        self.in_flight.clear();
        self.sequenced.clear();
        self.producer = self.producer.successor();
        self.report(Report::Reset(pace));
        self.gate = self.reported;
    }

    /// Notes that the relay no longer waits for the messages in flight.
    pub fn abandon(&mut self) {
        let events = self.in_flight.iter().map(|it| it.message.event);
        self.observations.extend(events.map(Observation::Abandoned));
    }

    /// Replaces the producer, and reports the messages that it has not transmitted.
    fn purge(&mut self) {
        let unwritten: Vec<_> = self.in_flight.extract_if(.., |it| !it.is_written).collect();
        self.observations
            .extend(unwritten.first().map(|_| Observation::Reached(Reached::Withdrawn)));
        self.report(Report::Withdrawn(unwritten.iter().map(|it| it.id).collect()));
        self.abandon();
        self.sequenced.clear();
        self.producer = self.producer.successor();
        self.in_flight = if self.conditions.is_leaky { unwritten } else { Vec::new() };
    }

    fn enqueue(&mut self, id: DeliveryId, message: Message) -> bool {
        if self.is_given_back || self.mailbox.taken() < self.gate {
            return false;
        }
        assert!(
            message.lane != WAITING_LANE && !self.has_closed(message.topic),
            "enqueued in a closed lane"
        );
        if !self.has_room() {
            self.observations.push(Observation::Reached(Reached::SinkFull));
            self.owes_room = true;
            return false;
        }
        if message.value == payload(Kind::Unsendable) && self.is_poison(&message) {
            self.reject(id, message);
            if self.broker == Broker::Kafka {
                self.report(Report::Room);
                self.gate = self.reported;
            }
        } else {
            self.requests += 1;
            if self.has_batches() {
                self.submit(id, message.lane);
            }
            self.in_flight.push(InFlight { id, message, is_written: false, age: Duration::ZERO });
        }
        true
    }

    /// Lanes progress independently of each other, each in order.
    fn lane_head(&self, nth: usize, is_written: bool) -> Option<usize> {
        let candidates =
            self.in_flight.iter().filter(|it| it.is_written == is_written && !self.is_delayed(it));
        let lane = select(candidates, nth).filter(|_| !self.is_down())?.message.lane;
        self.in_flight
            .iter()
            .position(|it| it.is_written == is_written && it.message.lane == lane)
            .filter(|index| !self.is_delayed(&self.in_flight[*index]))
    }

    fn store(&mut self, index: usize) {
        let InFlight { message, is_written, .. } = &mut self.in_flight[index];
        *is_written = true;
        self.sequenced.push(message.lane);
        self.observations.push(Observation::Written(message.clone()));
    }

    fn deny(&mut self, index: usize, topic: Topic) {
        let failure = if self.conditions.is_unavailable[topic] {
            Failure::transient("no quorum").unconfirmed()
        } else {
            self.observations.push(Observation::Reached(Reached::DeniedTopic));
            Failure::fixable("not authorized").code("denied")
        };
        if self.broker == Broker::RabbitMq {
            return self.complete(index, Outcome::Returned(self.scoped(failure)));
        }
        self.is_closed[topic] = true;
        self.report(Report::Blocked { destination: Some(TOPIC_NAMES[topic].to_owned()), failure });
        self.reset(Pace::SlowStart);
        self.relane(topic);
    }

    fn fail_producer(&mut self, lane: Lane) {
        // A partition accepts any sequence number from a producer that it does not know.
        let next = self
            .in_flight
            .iter()
            .position(|it| it.message.lane == lane && !self.is_poison(&it.message));
        if let Some(next) = next.filter(|_| !self.sequenced.contains(&lane)) {
            self.store(next);
        }
        self.reset(if next.is_some() { Pace::OneByOne } else { Pace::SlowStart });
    }

    fn reject(&mut self, id: DeliveryId, message: Message) {
        self.observations.push(Observation::RejectedAsPoison(message));
        self.report(Report::Outcome(
            id,
            Outcome::Rejected(Failure::new(Class::Poison, "invalid").code("invalid")),
        ));
    }

    fn complete(&mut self, index: usize, outcome: Outcome) {
        let id = self.in_flight.remove(index).id;
        self.report(Report::Outcome(id, outcome));
    }

    fn relane(&mut self, topic: Topic) {
        (0..self.partitions)
            .for_each(|number| self.report(Report::Relane(partition(topic, number))));
    }

    fn report(&mut self, report: Report) {
        self.mailbox.put(report);
        self.reported += 1;
    }

    /// The dead-letter topic accepts what only a broker rejected.
    fn is_poison(&self, message: &Message) -> bool {
        let is_invalid = message.value == payload(Kind::Unsendable)
            || message.value == payload(Kind::Poison) && message.topic.is_some();
        is_invalid && !self.conditions.accepts_poison
    }

    fn is_down(&self) -> bool {
        self.conditions.is_down[self.broker as usize]
    }

    fn has_closed(&self, topic: Option<Topic>) -> bool {
        topic.is_some_and(|topic| self.is_closed[topic])
    }
}

fn partition(topic: Topic, number: u64) -> Lane {
    Lane(topic as u64 * MAX_PARTITIONS + number)
}

fn topic(event: &RoutedEvent) -> Option<Topic> {
    let name = event.destination.name();
    TOPIC_NAMES.iter().position(|known| *known == name)
}

fn event_id(event: &RoutedEvent) -> usize {
    String::from_utf8_lossy(&event.id).parse().unwrap_or(usize::MAX)
}
