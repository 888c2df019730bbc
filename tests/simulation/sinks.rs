//! Models the Kafka, RabbitMQ and HTTP sinks for the simulation, with the updates and flow control
//! of the real ones.
//!
//! A [`Client`] stands for one sink together with its broker. The core calls it through
//! [`SinkClient`]. The simulation's actions move each message along, and its checks read the
//! resulting [`Observation`]s.
//!
//! ```text
//! enqueue ──▶ in flight ── write ──▶ written by the broker ── ack ──▶ reported as acknowledged
//!                 └── write or nack ──▶ reported as rejected, or returned for a retry
//! ```
//!
//! A reset discards the messages in flight, written or not. A parameter `nth` chooses a lane: that
//! of the nth eligible message, wrapping around. The action applies to that lane's oldest eligible
//! message.
//!
//! Besides the outcomes of messages, the client puts these updates into the core's mailbox:
//!
//! | Update | Meaning |
//! |---|---|
//! | `Room` | The core may enqueue again |
//! | `Relane` | The core must look up the lane again for the events that wait in this lane |
//! | `Withdrawn` | These messages were taken back before they reached the broker |
//! | `Reset` | The core must enqueue all unanswered messages again, at the given pace |
//!
//! At the pace `Normal`, a lane has one message in flight until its first acknowledgement. At
//! `OneByOne`, it never has more.
//!
//! The submodule `batches` adds a detailed model of Kafka's record batches and sequence numbers.
//! `degraded` adds degraded destinations, and `requests` lets several messages share a request, as
//! with SQS. `open_requests` notices a request that can overtake an earlier one. `tails` lets
//! Kafka's client find the events of earlier sessions, and `repeats` notices those that it misses.

mod batches;
mod degraded;
mod open_requests;
mod repeats;
mod requests;
mod tails;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pgoutbox_outbox::Role;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::{
    Capabilities, DeliveryId, Lane, LaneLimit, Lookup, Mailbox, Outcome, Pace, Recall, SessionNews,
    SinkClient, SinkUpdate,
};

use self::batches::Producer;
pub use self::degraded::RESPONSE_TIMEOUT;
use self::open_requests::OpenRequests;
pub use self::repeats::Repeat;
pub use self::tails::partition_log;
use self::tails::{KafkaRecord, TailReader};
use crate::actions::{Broker, Degradation, Key, Kind, NO_KEY, TOPIC_COUNT, TailFault, Topic};
use crate::coverage::Reached;
use crate::fixtures::{TOPIC_NAMES, nth_wrapping, payload};

/// How many messages one client can have in flight.
const MAX_MESSAGES_IN_FLIGHT: usize = 5;
pub const MAX_PARTITIONS: u64 = 4;
/// The lane in which Kafka's events wait until the partition count is known.
const WAITING_LANE: Lane = Lane(u64::MAX);

/// The state and the faults of the brokers, which outlive a relay process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// Whether each broker is down, indexed by [`Broker`].
    pub is_down: [bool; 2],
    /// Whether the relay lacks the permission to write to each topic.
    pub is_denied: [bool; TOPIC_COUNT],
    /// Whether each topic has lost its replicas or its quorum.
    pub is_unavailable: [bool; TOPIC_COUNT],
    /// Whether the sinks now accept the events that they would otherwise reject as poison.
    pub accepts_poison: bool,
    /// The partition count of every Kafka topic.
    pub partitions: u64,
    /// Whether Kafka's client has a deliberate bug: it reports messages as withdrawn, and sends
    /// them anyway.
    pub sends_withdrawn_messages: bool,
    /// Whether the client of `Broker::RabbitMq` behaves like the HTTP sink instead.
    pub is_webhook: bool,
    /// Whether that HTTP sink sends several messages in one request.
    pub has_request_batches: bool,
    /// Whether Kafka is modeled in detail, with record batches and sequence numbers.
    pub has_kafka_batches: bool,
    /// Kafka's `producer.id.expiration.ms`, if it differs from the model's default.
    pub producer_expiry_minutes: Option<u32>,
    /// How old a record is when Kafka's client gets it.
    pub record_age_minutes: u32,
    /// How each topic misbehaves while its broker is up, or `None` if it does not.
    pub degraded: [Option<Degradation>; TOPIC_COUNT],
    /// What goes wrong in each read of a Kafka partition's tail, if anything.
    pub tail_fault: Option<TailFault>,
    /// Whether Kafka's retention is so short that older events get the send time.
    pub has_short_retention: bool,
}

impl Conditions {
    pub fn rejects_writes_to(&self, topic: Topic) -> bool {
        self.is_denied[topic] || self.is_unavailable[topic]
    }
}

/// One transmission of an event to a broker.
#[derive(Clone, Debug, Hash)]
pub struct Message {
    /// The event's ID, or `usize::MAX` if that is not a number.
    pub event: usize,
    /// The destination, or `None` for the dead-letter topic.
    pub topic: Option<Topic>,
    pub lane: Lane,
    pub value: Bytes,
    /// The record's timestamp in microseconds, if it has one.
    pub timestamp: Option<i64>,
    pub broker: Broker,
    pub is_resent: bool,
    /// The value of the header `pgoutbox-resent`, which identifies the resend that the message
    /// belongs to.
    pub resend_header: Option<Bytes>,
    pub key: Key,
    /// Whether the message was in flight in a frozen relay when another took over.
    pub was_frozen: bool,
    /// Whether the message follows the sink's first *eviction*, in which Kafka forgets an
    /// idempotent producer without warning. The broker then accepts any sequence number, so a
    /// later batch can overtake a failed one. The sink cannot foresee the first eviction, so the
    /// checks tolerate that disorder.
    pub follows_eviction: bool,
    /// What a consumer of Kafka reads. It is `None` unless the client reads tails.
    pub record: Option<KafkaRecord>,
    /// Whether an event of the message's key and topic has since been found in another partition,
    /// to which the key has returned.
    pub is_in_former_partition: bool,
}

/// Something that happened in a sink or its broker, and that the simulation's checks need to know.
#[derive(Debug)]
pub enum Observation {
    /// The broker has stored the message.
    Written(Message),
    /// The client has told the core that its partition has this message at this offset.
    Found(Message, u64),
    RejectedAsPoison(Message),
    /// The relay will never learn whether the event with this ID was written, so it may send it
    /// again.
    Abandoned(usize),
    /// The webhook got this event while it may still be handling an earlier request of the key.
    Overlapped(usize),
    /// The simulation has reached a situation that its coverage statistics count.
    Reached(Reached),
}

#[derive(Debug)]
struct InFlight {
    id: DeliveryId,
    /// Identifies the request that carries the message. Only the messages of a batch share a
    /// number.
    request_number: usize,
    message: Message,
    /// Whether the broker has stored the message, so that only the acknowledgement is missing.
    is_written: bool,
    /// The time since the message was enqueued.
    age: Duration,
}

/// The model of one sink and its broker.
#[derive(Debug)]
pub struct Client {
    pub mailbox: Mailbox,
    pub observations: Vec<Observation>,
    /// How many messages the client has accepted for sending, including retries. A batch counts
    /// once per message.
    pub requests: usize,
    /// Whether the core has called `enqueue` in its current step.
    pub was_offered_event: bool,
    /// The time since a degraded destination last accepted a message, by which a throttling one
    /// limits its rate.
    time_since_last_accepted: Duration,
    broker: Broker,
    conditions: Conditions,
    in_flight: Vec<InFlight>,
    /// How many updates the client has put into the mailbox, which is also the number of the last
    /// one.
    update_count: u64,
    pub open_requests: OpenRequests,
    /// The number of the update that announced Kafka's partitions, or `None` while they are
    /// unknown.
    metadata_update: Option<u64>,
    /// The partition count that assigns events to lanes. It follows the broker's only when the
    /// relay adopts new lanes.
    partitions: u64,
    /// Whether each Kafka topic was reported as blocked, so that its lanes accept no events.
    is_topic_blocked: [bool; TOPIC_COUNT],
    /// The partitions that the current producer has written to, and that therefore check its
    /// sequence numbers.
    written_partitions: Vec<Lane>,
    /// Kafka's batches and sequence numbers. It stays empty unless
    /// [`Conditions::has_kafka_batches`] is set.
    producer: Producer,
    tail_reader: Option<TailReader>,
    /// Whether the relay has taken back the messages in flight. No new ones are accepted until
    /// none is left.
    is_withdrawing: bool,
    /// Whether the client has declined a message because it was full, and must report when it has
    /// room again.
    must_report_room: bool,
}

/// A handle by which the core and the simulation share one client.
#[derive(Clone, Debug)]
pub struct SharedClient(pub Arc<Mutex<Client>>);

impl SharedClient {
    pub fn new(broker: Broker, conditions: Conditions) -> Self {
        let mut client = Client {
            mailbox: Mailbox::default(),
            observations: Vec::new(),
            requests: 0,
            was_offered_event: false,
            time_since_last_accepted: Duration::ZERO,
            broker,
            conditions: Conditions::default(),
            in_flight: Vec::new(),
            update_count: 0,
            open_requests: OpenRequests::default(),
            metadata_update: None,
            partitions: conditions.partitions,
            is_topic_blocked: [false; TOPIC_COUNT],
            written_partitions: Vec::new(),
            producer: Producer::default(),
            tail_reader: None,
            is_withdrawing: false,
            must_report_room: false,
        };
        // Adopting the conditions as a change reports a broker that is down from the start.
        client.update(conditions);
        Self(Arc::new(Mutex::new(client)))
    }
}

impl SinkClient for SharedClient {
    /// Returns the event's lane, and whether that lane accepts events now.
    fn lane(&mut self, event: &RoutedEvent) -> (Lane, bool) {
        let client = self.0.lock();
        // `ordering_key` is the key's hash. Events without a key are spread over the lanes by their
        // IDs.
        let hash = event.ordering_key.unwrap_or_else(|| event_id(event) as u64);
        if client.broker == Broker::RabbitMq {
            return (Lane(hash), true);
        }

        let core_knows_partitions =
            client.metadata_update.is_some_and(|update| client.mailbox.updates_taken() >= update);
        if !core_knows_partitions {
            return (WAITING_LANE, false);
        }

        let topic = topic_of(event);
        // The dead-letter topic takes the number after the last ordinary topic.
        let lane = partition_lane(topic.unwrap_or(TOPIC_COUNT), hash % client.partitions);
        (lane, !client.has_blocked_topic(topic))
    }

    fn has_new_lanes(&self) -> bool {
        let client = self.0.lock();
        client.broker == Broker::Kafka && client.partitions != client.conditions.partitions
    }

    fn adopt_new_lanes(&mut self) {
        let mut client = self.0.lock();
        client.partitions = client.conditions.partitions;
    }

    fn capabilities(&self) -> Capabilities {
        let client = self.0.lock();
        match client.broker {
            Broker::Kafka => Capabilities::streaming(LaneLimit::SlowStart),
            Broker::RabbitMq if client.is_webhook() => Capabilities {
                lane_limit: LaneLimit::Fixed(1),
                // Without batches, the core reaches this limit before the client has to decline a
                // message.
                concurrency: Some((MAX_MESSAGES_IN_FLIGHT - 1) * client.batch_size()),
                batch_size: client.batch_size(),
                request_timeout: RESPONSE_TIMEOUT,
                deduplicates: true,
            },
            Broker::RabbitMq => Capabilities::streaming(LaneLimit::Fixed(1)),
        }
    }

    fn inform(&mut self, news: SessionNews<'_>) {
        self.0.lock().on_session_news(news);
    }

    fn find(&mut self, lane: Lane, event: &RoutedEvent, is_candidate: bool) -> Lookup {
        self.0.lock().find(lane, event, is_candidate)
    }

    /// Returns `false` if the client cannot accept the event now.
    fn enqueue(&mut self, id: DeliveryId, lane: Lane, event: &RoutedEvent) -> bool {
        let mut client = self.0.lock();
        let message = client.message_of(lane, event);
        client.note_send(&message);
        client.enqueue(id, message)
    }

    /// Sends the records that Kafka's pipelining has buffered, as far as it now allows.
    fn end_batch(&mut self) {
        self.0.lock().producer.release_buffered();
    }

    /// Completes at once, whereas a real sink needs a moment.
    fn recall(&mut self, reason: Recall) {
        let mut client = self.0.lock();
        match reason {
            Recall::Stalled => client.replace_hanging_producer(RESPONSE_TIMEOUT),
            Recall::Outage => client.withdraw(),
            Recall::LostStream => client.abort(),
        }
    }
}

impl Client {
    fn message_of(&self, lane: Lane, event: &RoutedEvent) -> Message {
        let resend_header = event.headers.iter().find(|(name, _)| *name == "pgoutbox-resent");
        Message {
            event: event_id(event),
            topic: topic_of(event),
            lane,
            value: event.value.clone().unwrap_or_default(),
            timestamp: event.timestamp_micros,
            broker: self.broker,
            is_resent: resend_header.is_some(),
            resend_header: resend_header.and_then(|(_, value)| value.cloned()),
            // A simulated aggregate ID is one decimal digit.
            key: event.event.text(Role::AggregateId).map_or(NO_KEY, |it| it[0] - b'0'),
            was_frozen: false,
            follows_eviction: false,
            record: self.record_of(event),
            is_in_former_partition: false,
        }
    }

    /// Hands all messages in flight back to the relay, unless that is already in progress.
    fn withdraw(&mut self) {
        if self.is_withdrawing {
            return;
        }
        self.is_withdrawing = true;

        match self.broker {
            Broker::Kafka => self.purge(),
            // Messages that were sent to RabbitMQ can still be written and acknowledged.
            Broker::RabbitMq => self.abandon_in_flight(),
        }
        self.put_update(SinkUpdate::Reset(Pace::Normal));
    }

    /// Discards all messages in flight, including those that a withdrawal has left on their way.
    fn abort(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        self.observations.push(Observation::Reached(Reached::Aborted));

        match self.broker {
            Broker::Kafka => self.withdraw(),
            Broker::RabbitMq => self.reset(Pace::Normal),
        }
    }

    /// Returns whether the mailbox has updates that the core has not taken.
    pub fn has_updates(&self) -> bool {
        self.mailbox.updates_taken() < self.update_count
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
            && self.open_requests.is_empty()
            && !self.has_updates()
            && !self.is_withdrawing
    }

    /// Returns whether a pause may count this sink as drained: nothing is in flight, or a
    /// withdrawal has left the remaining messages in doubt.
    pub fn is_drained(&self) -> bool {
        self.is_withdrawing || self.in_flight.is_empty()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the IDs of the events in flight.
    pub fn events_in_flight(&self) -> Vec<usize> {
        self.in_flight.iter().map(|it| it.message.event).collect()
    }

    /// Flags the messages in flight when the relay freezes, because it cannot abort them then.
    pub fn freeze(&mut self) {
        for in_flight in &mut self.in_flight {
            in_flight.message.was_frozen = true;
        }
    }

    /// Adopts new conditions, and reports whether the broker went down or came back, and which
    /// topics have recovered.
    pub fn update(&mut self, conditions: Conditions) {
        let was_down = self.is_down();
        self.conditions = conditions;
        match (was_down, self.is_down()) {
            (false, true) => self.put_update(SinkUpdate::Blocked {
                destination: None,
                failure: Failure::transient("down"),
            }),
            (true, false) => self.put_update(SinkUpdate::Unblocked { destination: None }),
            _ => {}
        }

        for (topic, name) in TOPIC_NAMES.into_iter().enumerate() {
            if !conditions.rejects_writes_to(topic) && self.is_topic_blocked[topic] {
                self.is_topic_blocked[topic] = false;
                self.put_update(SinkUpdate::Unblocked { destination: Some(name.to_owned()) });
                self.report_lane_changes(topic);
            }
        }
    }

    /// Does the client's background work: fetches Kafka's metadata, and reports when there is room
    /// again.
    pub fn poll(&mut self) {
        if self.is_down() {
            return;
        }
        if self.broker == Broker::Kafka && self.metadata_update.is_none() {
            // This makes the core assign the waiting events to their partitions.
            self.put_update(SinkUpdate::Relane(WAITING_LANE));
            self.metadata_update = Some(self.update_count);
        }
        if self.in_flight.is_empty() && self.is_withdrawing {
            self.is_withdrawing = false;
            self.put_barrier(SinkUpdate::Room);
        }
        if self.has_room() && self.must_report_room {
            self.must_report_room = false;
            self.put_update(SinkUpdate::Room);
        }
    }

    /// Lets an unwritten message reach the broker, which stores it or answers with an error.
    pub fn write(&mut self, nth: usize) {
        if self.models_kafka_batches() {
            self.write_batch(nth);
            return;
        }
        let Some(index) = self.select_unwritten(nth) else { return };
        let message = self.in_flight[index].message.clone();
        if let Some(topic) = message.topic
            && self.conditions.rejects_writes_to(topic)
        {
            self.fail_write_to_topic(index, topic);
        } else if let Some(failure) = self.failure_from_degradation(&message) {
            self.complete(index, Outcome::Returned(failure));
        } else if self.is_poison(&message) {
            let id = self.in_flight.remove(index).id;
            let lane = message.lane;
            self.reject_as_poison(id, message);
            if self.broker == Broker::Kafka {
                self.fail_producer(lane);
            }
        } else {
            self.store_at_broker(index);
            self.store_rest_of_request(index);
        }
    }

    /// Lets the acknowledgement of a written message reach the client.
    pub fn ack(&mut self, nth: usize) {
        if self.models_kafka_batches() {
            self.read_response(nth);
            return;
        }
        let Some(index) = self.select_written(nth) else { return };
        // Count two situations for the coverage: an acknowledgement that overtakes an older
        // message, and one that follows a withdrawal.
        if index > 0 {
            self.observations.push(Observation::Reached(Reached::ReorderedAck));
        }
        if self.is_withdrawing {
            self.observations.push(Observation::Reached(Reached::AckAfterGiveBack));
        }
        self.complete(index, Outcome::Acknowledged);
    }

    /// Makes RabbitMQ nack an unwritten message. The failure is *in doubt*: the relay cannot rule
    /// out that a queue has the message.
    pub fn nack(&mut self, nth: usize) {
        let Some(index) = self.select_unwritten(nth) else { return };
        self.observations.push(Observation::Reached(Reached::Nack));
        self.complete(
            index,
            Outcome::Returned(Failure::transient("nacked").code("nack").in_doubt()),
        );
    }

    /// Replaces the connection or producer. That loses everything in flight, whether or not the
    /// broker has it, and the relay must enqueue it again at `pace`.
    pub fn reset(&mut self, pace: Pace) {
        if !self.in_flight.is_empty() {
            self.observations.push(Observation::Reached(Reached::ResetInFlight));
        }
        self.abandon_in_flight();
        self.in_flight.clear();
        self.written_partitions.clear();
        self.producer = self.producer.successor();
        self.put_barrier(SinkUpdate::Reset(pace));
    }

    /// Notes that the relay no longer waits for the messages in flight.
    pub fn abandon_in_flight(&mut self) {
        let events = self.in_flight.iter().map(|it| it.message.event);
        self.observations.extend(events.map(Observation::Abandoned));
    }

    /// Replaces Kafka's producer, and reports the messages that the broker has not written as
    /// withdrawn.
    fn purge(&mut self) {
        let unwritten: Vec<_> = self.in_flight.extract_if(.., |it| !it.is_written).collect();
        if !unwritten.is_empty() {
            self.observations.push(Observation::Reached(Reached::Withdrawn));
        }
        self.put_update(SinkUpdate::Withdrawn(unwritten.iter().map(|it| it.id).collect()));
        self.abandon_in_flight();
        self.written_partitions.clear();
        self.producer = self.producer.successor();
        self.in_flight =
            if self.conditions.sends_withdrawn_messages { unwritten } else { Vec::new() };
    }

    /// Returns `false` if the client cannot accept the message now. An unsendable message is
    /// accepted and then rejected.
    fn enqueue(&mut self, id: DeliveryId, message: Message) -> bool {
        self.was_offered_event = true;
        if self.is_withdrawing || !self.mailbox.admit() {
            return false;
        }
        assert!(
            message.lane != WAITING_LANE && !self.has_blocked_topic(message.topic),
            "enqueued in a closed lane"
        );

        if !self.has_room() {
            self.observations.push(Observation::Reached(Reached::SinkFull));
            self.must_report_room = true;
            return false;
        }

        // An event's payload shows its kind. The client rejects an `Unsendable` one without sending
        // it, unless poison is now accepted.
        if message.value == payload(Kind::Unsendable) && self.is_poison(&message) {
            self.reject_as_poison(id, message);
            // Kafka's lanes can have several events in flight. The client pauses until the core has
            // seen the rejection, so that no later event of the key overtakes the
            // rejected one.
            if self.broker == Broker::Kafka {
                self.put_barrier(SinkUpdate::Room);
            }
        } else {
            self.requests += 1;
            if self.is_webhook() && self.open_requests.begin(id, message.lane) {
                self.observations.push(Observation::Overlapped(message.event));
            }
            if self.models_kafka_batches() {
                // The detailed model of Kafka also puts the event into a record batch.
                self.submit(id, message.lane);
            }
            let request_number = self.request_number_for(&message);
            self.in_flight.push(InFlight {
                id,
                request_number,
                message,
                is_written: false,
                age: Duration::ZERO,
            });
        }
        true
    }

    fn select_unwritten(&self, nth: usize) -> Option<usize> {
        let is_written = false;
        self.select_lane_head(nth, is_written)
    }

    fn select_written(&self, nth: usize) -> Option<usize> {
        let is_written = true;
        self.select_lane_head(nth, is_written)
    }

    /// Selects a lane, and returns the index in `in_flight` of its oldest message with this value
    /// of `is_written`. Lanes thus progress independently of each other, each in order. Returns
    /// `None` if the broker is down or if that message's destination hangs or is too slow to
    /// answer yet.
    fn select_lane_head(&self, nth: usize, is_written: bool) -> Option<usize> {
        if self.is_down() {
            return None;
        }
        let candidates = self
            .in_flight
            .iter()
            .filter(|entry| entry.is_written == is_written && !self.is_delayed(entry));
        let lane = nth_wrapping(candidates, nth)?.message.lane;
        let index = self
            .in_flight
            .iter()
            .position(|entry| entry.is_written == is_written && entry.message.lane == lane)?;
        if self.is_delayed(&self.in_flight[index]) { None } else { Some(index) }
    }

    fn store_at_broker(&mut self, index: usize) {
        let InFlight { message, is_written, .. } = &mut self.in_flight[index];
        *is_written = true;
        self.written_partitions.push(message.lane);
        self.observations.push(Observation::Written(message.clone()));
    }

    /// Fails the message at `index`, whose topic is unavailable or denied. RabbitMQ returns only
    /// that message. Kafka blocks the whole topic and replaces its producer.
    fn fail_write_to_topic(&mut self, index: usize, topic: Topic) {
        let failure = if self.conditions.is_unavailable[topic] {
            Failure::transient("no quorum").unacknowledged()
        } else {
            self.observations.push(Observation::Reached(Reached::DeniedTopic));
            Failure::fixable("not authorized").code("denied")
        };
        if self.broker == Broker::RabbitMq {
            // An HTTP error does not reveal whether the event, its destination or the sink is at
            // fault. A webhook's failure therefore gets an unknown scope.
            self.complete(index, Outcome::Returned(self.with_sink_scope(failure)));
            return;
        }

        self.is_topic_blocked[topic] = true;
        self.put_update(SinkUpdate::Blocked {
            destination: Some(TOPIC_NAMES[topic].to_owned()),
            failure,
        });
        self.reset(Pace::Normal);
        self.report_lane_changes(topic);
    }

    /// Replaces Kafka's producer after the broker has rejected a poison event in `lane`.
    fn fail_producer(&mut self, lane: Lane) {
        // A partition accepts any sequence number from a producer that it does not know. If the
        // rejected message was the producer's first, the next valid one is therefore
        // written despite the gap.
        let next = self
            .in_flight
            .iter()
            .position(|entry| entry.message.lane == lane && !self.is_poison(&entry.message));
        if let Some(next) = next
            && !self.written_partitions.contains(&lane)
        {
            self.store_at_broker(next);
        }
        // If the lane also had a valid message in flight, the relay continues one by one, so that a
        // rejection identifies its event.
        self.reset(if next.is_some() { Pace::OneByOne } else { Pace::Normal });
    }

    fn reject_as_poison(&mut self, id: DeliveryId, message: Message) {
        self.observations.push(Observation::RejectedAsPoison(message));
        self.put_update(SinkUpdate::Outcome(
            id,
            Outcome::Rejected(Failure::new(FailureClass::Poison, "invalid").code("invalid")),
        ));
    }

    /// Removes the message at `index` from those in flight, and reports its outcome together with
    /// those of its batch.
    fn complete(&mut self, index: usize, outcome: Outcome) {
        let InFlight { id, request_number, .. } = self.in_flight.remove(index);
        let mut outcomes = self.complete_rest_of_request(request_number, &outcome);
        outcomes.push((id, outcome));
        for update in SinkUpdate::of_request(outcomes) {
            self.put_update(update);
        }
    }

    /// Tells the core to look up the lane again for every event that waits for a partition of
    /// `topic`.
    fn report_lane_changes(&mut self, topic: Topic) {
        for number in 0..self.partitions {
            self.put_update(SinkUpdate::Relane(partition_lane(topic, number)));
        }
    }

    /// Reports an update that the core must take before the client accepts another message.
    fn put_barrier(&mut self, update: SinkUpdate) {
        self.mailbox.put_barrier([update]);
        self.update_count += 1;
    }

    fn put_update(&mut self, update: SinkUpdate) {
        if let SinkUpdate::Outcome(id, _) = &update {
            self.open_requests.answer(*id);
        }
        self.mailbox.put(update);
        self.update_count += 1;
    }

    /// Returns whether the message will be rejected. The client rejects `Kind::Unsendable` for
    /// every topic. The broker rejects `Kind::Poison`, except in the dead-letter topic.
    fn is_poison(&self, message: &Message) -> bool {
        let is_invalid = message.value == payload(Kind::Unsendable)
            || (message.value == payload(Kind::Poison) && message.topic.is_some());
        is_invalid && !self.conditions.accepts_poison
    }

    pub fn is_down(&self) -> bool {
        self.conditions.is_down[self.broker as usize]
    }

    /// Returns whether `topic` was reported as blocked. The dead-letter topic, `None`, never is.
    fn has_blocked_topic(&self, topic: Option<Topic>) -> bool {
        topic.is_some_and(|topic| self.is_topic_blocked[topic])
    }
}

/// Returns the lane of a topic's partition. Each topic has its own range of `MAX_PARTITIONS` lane
/// numbers.
fn partition_lane(topic: Topic, number: u64) -> Lane {
    Lane(topic as u64 * MAX_PARTITIONS + number)
}

/// Returns the event's topic, or `None` for the dead-letter topic.
fn topic_of(event: &RoutedEvent) -> Option<Topic> {
    let name = event.destination.name();
    TOPIC_NAMES.iter().position(|known| *known == name)
}

fn event_id(event: &RoutedEvent) -> usize {
    String::from_utf8_lossy(&event.id).parse().unwrap_or(usize::MAX)
}
