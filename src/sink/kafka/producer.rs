//! One producer: how it is made, what its callbacks do, and how it is emptied. Callbacks run in the driver's
//! thread while it polls, except for log lines.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::ClientContext;
use rdkafka::bindings::{rd_kafka_message_status, rd_kafka_msg_status_t};
use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, DeliveryResult, Headers as _, Message};
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext, PurgeConfig};
use tokio::sync::watch;
use tokio::time::Instant;

use super::failures::Failed;
use super::login::Newest;
use super::shared::Shared;
use super::throttle::throttle_times;
use super::{error, failures, partition, properties, size};
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::sabotage::{self, Fault};
use crate::sink::{DeliveryId, Outcome, Pace, RecordOffset, Report};

/// librdkafka repeats itself without end: one line of a kind in this time is enough.
const LOG_EVERY: Duration = Duration::from_secs(10);

pub(super) type Producer = BaseProducer<Callbacks>;

/// What belongs to one producer.
pub(super) struct Callbacks {
    shared: Arc<Shared>,
    /// The most that a batch holds, in bytes.
    pub(super) batch_size: u32,
    /// Something failed: nothing may be handed to this producer any more.
    failing: AtomicBool,
    failures: Mutex<Vec<Failed>>,
    /// Deliveries that the present [`serve`] has found acknowledged.
    acknowledged: Mutex<Vec<Report>>,
    /// What to log in with, if that changes.
    login: Option<Mutex<watch::Receiver<Newest>>>,
    /// By librdkafka's facility.
    logs: Mutex<HashMap<String, LogLimit>>,
}

/// A producer with this sink's properties, whose batches suit the topics known by now.
pub(super) fn make(shared: &Arc<Shared>, pace: Pace) -> Result<Arc<Producer>, Failure> {
    let batch_size = shared.topics().batch_size(properties::batch_size(&shared.client));
    let mut properties = properties::paced(&shared.producer, pace, batch_size);
    static IS_MADE: AtomicBool = AtomicBool::new(false);
    if sabotage::active(Fault::ForgetBrokers) && !IS_MADE.swap(true, Ordering::Relaxed) {
        properties.set("bootstrap.servers", "127.0.0.1:1");
    }
    let callbacks = Callbacks {
        shared: Arc::clone(shared),
        batch_size,
        failing: AtomicBool::new(false),
        failures: Mutex::default(),
        acknowledged: Mutex::default(),
        login: shared.login.as_ref().map(|login| Mutex::new(login.follow())),
        logs: Mutex::default(),
    };
    let producer = Producer::from_config_and_context(&properties, callbacks);
    producer.map(Arc::new).map_err(|error| error::creation(&error))
}

/// Has the producer log in with the newest token or password from now on, if that changes.
pub(super) fn log_in(producer: &Producer) {
    let Some(login) = &producer.context().login else { return };
    let mut login = login.lock();
    if login.has_changed().is_ok_and(|is_new| is_new) {
        login.borrow_and_update().hand_to(producer.client());
    }
}

/// Runs the callbacks of what has happened, and reports what was acknowledged in one go. Gives the number of
/// deliveries that are still out.
pub(super) fn serve(producer: &Producer) -> i32 {
    log_in(producer);
    let mut out = producer.in_flight_count();
    // Each poll takes one answer of a broker.
    let left = loop {
        producer.poll(Duration::ZERO);
        let left = producer.in_flight_count();
        if left >= out {
            break left;
        }
        out = left;
    };
    let callbacks = producer.context();
    let mut acknowledged = callbacks.acknowledged.lock();
    if !acknowledged.is_empty() {
        callbacks.shared.mailbox.put_all(acknowledged.drain(..));
    }
    left
}

/// Gives what is out a short time, then takes it back.
pub(super) fn drain(producer: &Producer) {
    // A fatal error stops the client: only answers that are on their way still come.
    let is_fatal = producer.client().fatal_error().is_some();
    let (quiet, most) = if is_fatal { (100, 1000) } else { (500, 5000) };
    poll_out(producer, Duration::from_millis(quiet), Duration::from_millis(most));
    purge(producer);
}

/// Takes back what is out, and waits until all of it is reported.
pub(super) fn purge(producer: &Producer) {
    producer.purge(PurgeConfig::default().queue().inflight());
    let most = Duration::from_secs(2);
    poll_out(producer, most, most);
}

/// Polls until nothing is out, nothing has moved for `quiet`, or `most` is over.
fn poll_out(producer: &Producer, quiet: Duration, most: Duration) {
    let start = Instant::now();
    let (mut out, mut moved) = (producer.in_flight_count(), start);
    while out > 0 && start.elapsed() < most && moved.elapsed() < quiet {
        thread::park_timeout(Duration::from_millis(5));
        let left = serve(producer);
        if left != out {
            (out, moved) = (left, Instant::now());
        }
    }
}

impl Callbacks {
    pub(super) fn is_failing(&self) -> bool {
        self.failing.load(Ordering::Acquire)
    }

    /// Notes a delivery that failed, or could not even be handed to the client.
    pub(super) fn fail(&self, failed: Failed) {
        // Before anything else: from here on nothing more is handed over.
        self.failing.store(true, Ordering::Release);
        self.failures.lock().push(failed);
    }

    pub(super) fn take_failures(&self) -> Vec<Failed> {
        std::mem::take(&mut *self.failures.lock())
    }
}

impl ProducerContext for Callbacks {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, opaque: usize) {
        let id = DeliveryId(opaque as u64);
        let (Ok(message) | Err((_, message))) = result;
        let topics = self.shared.topics();
        // Nothing is sent to a topic that is not in the table.
        let Some(topic) = topics.find(message.topic()) else { return };
        match result {
            Ok(message) => {
                let partition = u32::try_from(message.partition()).unwrap_or(u32::MAX);
                topic.lock().on_acknowledged(partition as usize, message.offset());
                let lane = partition::lane(topic.index, partition);
                failures::clear(&mut self.shared.suspects.lock(), id, lane);
                self.shared.connected();
                // The offset is negative if the broker has recognized a duplicate without knowing its offset.
                let record = |offset| Outcome::Appended(RecordOffset { partition, offset });
                let outcome = u64::try_from(message.offset()).map_or(Outcome::Acknowledged, record);
                self.acknowledged.lock().push(Report::Outcome(id, outcome));
            }
            Err((error, message)) => {
                let partition = u32::try_from(message.partition()).unwrap_or(u32::MAX);
                self.fail(Failed {
                    id,
                    lane: partition::lane(topic.index, partition),
                    code: error::code(error),
                    size: size_of(message),
                    has_key: message.key().is_some(),
                    may_be_written: may_be_written(message),
                });
            }
        }
    }
}

impl ClientContext for Callbacks {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        if matches!(level, RDKafkaLogLevel::Debug) || is_expected(facility, text) {
            // Asked for by `debug`: all of it.
            tracing::debug!(target: "rdkafka", facility, "{text}");
            return;
        }
        if let Some(reason) = ended_unheard(facility, text) {
            self.shared.client_error(Code::BrokerTransportFailure, reason);
        }
        let admitted = self
            .logs
            .lock()
            .entry(facility.to_owned())
            .or_insert_with(|| LogLimit::new(LOG_EVERY))
            .admit(Instant::now());
        let Some(suppressed) = admitted else { return };
        match level {
            RDKafkaLogLevel::Notice | RDKafkaLogLevel::Info | RDKafkaLogLevel::Debug => {
                tracing::info!(target: "rdkafka", facility, suppressed, "{text}");
            }
            _ => tracing::warn!(target: "rdkafka", facility, suppressed, "{text}"),
        }
    }

    fn stats_raw(&self, statistics: &[u8]) {
        self.shared.throttle_times.lock().extend(throttle_times(statistics));
    }

    fn error(&self, error: KafkaError, reason: &str) {
        match error::code(&error) {
            Code::Fatal => self.failing.store(true, Ordering::Release),
            code => self.shared.client_error(code, reason),
        }
    }
}

/// The error code does not tell: a message whose request timed out returns to the queue, and is purged from there.
#[expect(unsafe_code, reason = "rdkafka does not expose the status")]
fn may_be_written(message: &BorrowedMessage<'_>) -> bool {
    // SAFETY: the pointer is valid while the message is borrowed, and the call only reads a field.
    let status = unsafe { rd_kafka_message_status(message.ptr()) };
    status != rd_kafka_msg_status_t::RD_KAFKA_MSG_STATUS_NOT_PERSISTED
}

/// Bytes of a batch that holds this message alone.
fn size_of(message: &BorrowedMessage<'_>) -> usize {
    let length = |bytes: Option<&[u8]>| bytes.map(<[u8]>::len);
    let headers = message.headers().into_iter().flat_map(|headers| headers.iter());
    let headers = headers.map(|header| (header.key.len(), length(header.value)));
    size::batch_of_one(length(message.key()), length(message.payload()), headers)
}

/// Warnings that no operator can do anything about: that the guarantee on which order stands is called
/// experimental, and that a broker which has just started is still loading its state.
fn is_expected(facility: &str, text: &str) -> bool {
    match facility {
        "CONFWARN" => text.contains("enable.gapless.guarantee"),
        "GETPID" => text.contains("Coordinator load in progress"),
        _ => false,
    }
}

/// The text of a line which says that a broker ended a connection before it had answered anything, as one
/// does whose port is for TLS. Nothing else reports it.
fn ended_unheard<'a>(facility: &str, text: &'a str) -> Option<&'a str> {
    let is_it = facility == "FAIL" && text.contains("in state APIVERSION_QUERY");
    is_it.then(|| text.split_once("]: ").map_or(text, |(_thread, text)| text))
}

/// The producer that events are handed to; none while it is being replaced. Locked while the relay hands
/// an event over, so that nothing more comes once the producer has been taken out.
pub(super) type CurrentProducer = Arc<Mutex<Option<InForce>>>;

pub(super) struct InForce {
    pub(super) producer: Arc<Producer>,
    /// Number of the report by which the relay learns that the producer is a fresh one: until that is taken,
    /// the relay would hand over what must come later. [`NEVER`] while no broker answers.
    pub(super) reset_by: u64,
}

/// No report has this number.
pub(super) const NEVER: u64 = u64::MAX;
