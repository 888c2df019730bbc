//! Lets the simulated Kafka sink find the events that a partition already has, for simulations with
//! `Setting::KafkaTails`.
//!
//! The production [`Tails`] decides which partitions are read, and which events are found. This
//! module stands in for the consumer: it passes those rules the records that the broker has stored,
//! or fails as the current [`TailFault`] says. A read waits until an action runs it.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_relay::core::Now;
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::{Lane, Lookup, SessionNews, SinkUpdate};
use pgoutbox_sink_kafka::retention::{RecordTime, Retention};
use pgoutbox_sink_kafka::tails::{
    Bounds, Discard, Finished, IdHeaders, Offer, ReadRequest, Record, TailRead, Tails,
};
use tokio::time::Instant;

use super::repeats::{Repeat, RepeatWatch};
use super::{Client, Message, Observation};
use crate::actions::{Broker, TailFault};
use crate::coverage::Reached;

/// The retention after `Action::ShortenRetention`. An event is late at half of this age.
const SHORT_RETENTION: Retention = Retention::Millis(6000);
const REPLICAS: usize = 3;
const MIN_IN_SYNC: usize = 2;

/// The bytes of a record, as a consumer gets them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KafkaRecord {
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    pub timestamp_ms: i64,
}

impl KafkaRecord {
    fn new(Record { key, value, headers, timestamp_ms }: Record<'_>) -> Self {
        let headers = headers.iter().map(|(name, value)| (name.to_vec(), value.map(Vec::from)));
        Self {
            key: key.map(Vec::from),
            value: value.map(Vec::from),
            headers: headers.collect(),
            timestamp_ms: timestamp_ms.expect("every simulated route sets a timestamp"),
        }
    }

    fn borrowed(&self) -> Record<'_> {
        let headers = self.headers.iter().map(|(name, value)| (name.as_slice(), value.as_deref()));
        Record {
            key: self.key.as_deref(),
            value: self.value.as_deref(),
            headers: headers.collect(),
            timestamp_ms: Some(self.timestamp_ms),
        }
    }
}

impl Message {
    /// Returns the record of a message to Kafka, in a simulation with tails.
    pub fn kafka_record(&self) -> &KafkaRecord {
        self.record.as_ref().expect("the message went to Kafka, in a simulation with tails")
    }

    /// Whether the record has the send time instead of the event's own.
    pub fn is_late(&self) -> bool {
        let own_time_ms = self.timestamp.map(|micros| micros.div_euclid(1000));
        self.record.as_ref().is_some_and(|record| Some(record.timestamp_ms) != own_time_ms)
    }
}

/// Returns the messages in a Kafka partition. The index of each is its offset.
pub fn partition_log(messages: &[Message], lane: Lane) -> Vec<&Message> {
    messages.iter().filter(|it| it.broker == Broker::Kafka && it.lane == lane).collect()
}

/// The part of Kafka's client that reads tails.
#[derive(Debug)]
pub(super) struct TailReader {
    id_headers: Arc<IdHeaders>,
    now: Instant,
    wall_clock_ms: i64,
    /// This is `None` once the session has caught up.
    tails: Option<Tails>,
    /// The reads that have not run yet. One that has timed out stays here, and so ends late.
    pending: Vec<ReadRequest>,
    watch: RepeatWatch,
}

impl TailReader {
    /// Runs the nth pending read, wrapping around. Returns `None` if no lane was waiting for it.
    fn run_read(
        &mut self,
        nth: usize,
        messages: &[Message],
        fault: Option<TailFault>,
    ) -> Option<Finished> {
        let tails = self.tails.as_mut()?;
        let index = nth.checked_rem(self.pending.len())?;
        let request = self.pending.remove(index);

        let log = partition_log(messages, request.lane);
        let start = log.iter().position(|it| it.kafka_record().timestamp_ms >= request.since_ms);
        let start = start.unwrap_or(log.len());
        let read = consume(tails, request, &log, start, fault);
        let finished = tails.finish(request.lane, read, self.now)?;
        if fault.is_none() {
            self.watch.on_read(request, &log, start);
        }
        Some(finished)
    }
}

/// Passes the records of `log` from the offset `start` on to the rules, as far as `fault` allows.
fn consume(
    tails: &mut Tails,
    request: ReadRequest,
    log: &[&Message],
    start: usize,
    fault: Option<TailFault>,
) -> Result<TailRead, Discard> {
    let mut in_sync = REPLICAS;
    let mut readable_end = log.len();
    match fault {
        None => {}
        Some(TailFault::Hangs) => unreachable!("a hanging read never runs"),
        Some(TailFault::Fails) => return Err(Discard::Failed("the leader has moved".to_owned())),
        Some(TailFault::Denied) => return Err(Discard::Denied),
        Some(TailFault::EndsEarly) => readable_end = readable_end.saturating_sub(1),
        Some(TailFault::TooFewReplicas) => in_sync = MIN_IN_SYNC - 1,
    }

    let bounds = Bounds {
        start: start as u64,
        end: log.len() as u64,
        replicas: REPLICAS,
        in_sync,
        min_in_sync: Some(MIN_IN_SYNC),
    };
    let mut read = tails.begin_read(request, bounds)?;
    for (offset, message) in log.iter().enumerate().take(readable_end).skip(start) {
        read.add(offset as u64, &message.kafka_record().borrowed());
    }
    Ok(read)
}

impl Client {
    /// Makes this client read tails. Without this call, it finds no event.
    pub fn enable_tails(&mut self, id_headers: IdHeaders, now: Now) {
        self.tail_reader = Some(TailReader {
            id_headers: Arc::new(id_headers),
            now: now.instant,
            wall_clock_ms: now.wall.as_micros() / 1000,
            tails: None,
            pending: Vec::new(),
            watch: RepeatWatch::default(),
        });
    }

    pub fn pending_reads(&self) -> usize {
        self.tail_reader.as_ref().map_or(0, |reader| reader.pending.len())
    }

    /// Runs the nth pending read, unless the broker does not answer. `messages` are what the
    /// brokers have stored.
    pub fn read_tail(&mut self, nth: usize, messages: &[Message]) {
        let fault = self.conditions.tail_fault;
        if self.is_down() || fault == Some(TailFault::Hangs) {
            return;
        }
        let Some(reader) = &mut self.tail_reader else { return };
        let Some(Finished { lane, discarded }) = reader.run_read(nth, messages, fault) else {
            return;
        };
        if discarded.is_some() {
            self.observations.push(Observation::Reached(Reached::TailReadFailed));
        }
        self.put_update(SinkUpdate::Relane(lane));
    }

    /// Advances the reader's clock, and ends the reads that have taken too long.
    pub fn age_reads(&mut self, duration: Duration) {
        let Some(reader) = &mut self.tail_reader else { return };
        reader.now += duration;
        reader.wall_clock_ms += duration.as_millis() as i64;
        let Some(tails) = &mut reader.tails else { return };
        for Finished { lane, .. } in tails.expire(reader.now) {
            self.observations.push(Observation::Reached(Reached::TailReadTimedOut));
            self.put_update(SinkUpdate::Relane(lane));
        }
    }

    /// Returns the repeats that the relay has decided on since the last call.
    pub fn take_repeats(&mut self) -> Vec<Repeat> {
        self.tail_reader.as_mut().map_or_else(Vec::new, |reader| reader.watch.take_repeats())
    }

    pub(super) fn on_session_news(&mut self, news: SessionNews<'_>) {
        let Some(reader) = &mut self.tail_reader else { return };
        match news {
            SessionNews::Began(_) => {
                reader.tails = Some(Tails::new(Arc::clone(&reader.id_headers)));
                reader.pending.clear();
                reader.watch = RepeatWatch::default();
            }
            // The watch continues, so that it notices a session that catches up too early.
            SessionNews::CaughtUp => {
                reader.tails = None;
                reader.pending.clear();
            }
            _ => {}
        }
    }

    /// Returns the record that would be written for `event` now, if this client reads tails.
    pub(super) fn record_of(&self, event: &RoutedEvent) -> Option<KafkaRecord> {
        let time = self.record_time(event)?;
        Some(KafkaRecord::new(Record::of_event(event, &time)))
    }

    fn record_time(&self, event: &RoutedEvent) -> Option<RecordTime> {
        let now_ms = self.tail_reader.as_ref()?.wall_clock_ms;
        let is_short = self.conditions.has_short_retention;
        let retention = if is_short { SHORT_RETENTION } else { Retention::Unlimited };
        Some(RecordTime::choose(event, retention, now_ms))
    }

    pub(super) fn find(&mut self, lane: Lane, event: &RoutedEvent, is_candidate: bool) -> Lookup {
        let Some(time) = self.record_time(event) else { return Lookup::Absent };
        let has_in_flight = self.in_flight.iter().any(|it| it.message.lane == lane);
        let reader = self.tail_reader.as_mut().expect("only a reader chooses a time");
        let tails = reader.tails.as_mut().expect("the core asks only until it has caught up");

        let offer = Offer { lane, event, time: &time, is_candidate, has_in_flight };
        let lookup = tails.find(offer, reader.now);
        reader.pending.extend(tails.take_requests());

        let message = self.message_of(lane, event);
        match lookup {
            Lookup::Found(at) => self.observations.push(Observation::Found(message, at.offset)),
            Lookup::Absent => self.note_send(&message),
            Lookup::Wait => {}
        }
        lookup
    }

    /// Notes that the relay sends `message`, or has decided to.
    pub(super) fn note_send(&mut self, message: &Message) {
        if let Some(reader) = &mut self.tail_reader {
            reader.watch.on_send(message);
        }
    }
}
