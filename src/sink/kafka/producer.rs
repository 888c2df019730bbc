//! One producer and its callbacks, which run in the driver's thread while it polls.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::ClientContext;
use rdkafka::bindings::{rd_kafka_message_status, rd_kafka_msg_status_t};
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, DeliveryResult, Headers as _, Message};
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext};
use tokio::sync::watch;
use tokio::time::Instant;

use super::failures::Failed;
use super::held::HeldRecord;
use super::login::Newest;
use super::pipelining::{PartitionPipelines, ReportVerdict, UNKNOWN_OFFSET};
use super::shared::Shared;
use super::throttle::throttle_times;
use super::{error, failures, partition, size};
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::sabotage::{self, Fault};
use crate::sink::{DeliveryId, Lane, Outcome, RecordOffset, Report};

/// librdkafka repeats itself without end: one line of a kind in this time is enough.
const LOG_EVERY: Duration = Duration::from_secs(10);

pub(super) type Producer = BaseProducer<Callbacks>;

/// What belongs to one producer.
pub(super) struct Callbacks {
    shared: Arc<Shared>,
    deliveries: Arc<Deliveries>,
    /// What to log in with, if that changes.
    login: Option<Mutex<watch::Receiver<Newest>>>,
}

/// What the callbacks of all producers of a pool have collected.
#[derive(Default)]
pub(super) struct Deliveries {
    /// No producer may be given another event.
    has_failed: AtomicBool,
    pub(super) pipelines: Mutex<PartitionPipelines<HeldRecord>>,
    failures: Mutex<Vec<Failed>>,
    acknowledged: Mutex<Vec<(Lane, Report)>>,
    /// The clients' errors. They count only once the producers are in use.
    errors: Mutex<Vec<(Code, String)>>,
    /// By librdkafka's facility.
    logs: Mutex<HashMap<String, LogLimit>>,
}

pub(super) fn create(
    shared: &Arc<Shared>,
    mut properties: ClientConfig,
    deliveries: &Arc<Deliveries>,
) -> Result<Producer, Failure> {
    static IS_MADE: AtomicBool = AtomicBool::new(false);
    if sabotage::active(Fault::ForgetBrokers) && !IS_MADE.swap(true, Ordering::Relaxed) {
        properties.set("bootstrap.servers", "127.0.0.1:1");
    }
    // librdkafka refreshes the metadata of every topic that it has used, which would recreate a deleted one.
    properties.set("allow.auto.create.topics", "false");
    let callbacks = Callbacks {
        shared: Arc::clone(shared),
        deliveries: Arc::clone(deliveries),
        login: shared.login.as_ref().map(|login| Mutex::new(login.follow())),
    };
    let producer = Producer::from_config_and_context(&properties, callbacks);
    producer.map_err(|error| error::creation(&error))
}

/// Has the producer log in with the newest token or password from now on, if that changes.
pub(super) fn log_in(producer: &Producer) {
    let Some(login) = &producer.context().login else { return };
    let mut login = login.lock();
    if login.has_changed().is_ok_and(|is_new| is_new) {
        login.borrow_and_update().hand_to(producer.client());
    }
}

/// Runs the pending callbacks.
pub(super) fn poll(producer: &Producer) {
    log_in(producer);
    let mut pending = producer.in_flight_count();
    // Each poll takes one response.
    loop {
        producer.poll(Duration::ZERO);
        if std::mem::replace(&mut pending, producer.in_flight_count()) <= pending {
            break;
        }
    }
}

impl Deliveries {
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Records a delivery that failed, or that the client did not accept.
    pub(super) fn fail(&self, failed: Failed) {
        self.has_failed.store(true, Ordering::Release);
        self.failures.lock().push(failed);
    }

    /// Checks the client's report that an event was delivered. Returns the record's offset, or `UNKNOWN_OFFSET`.
    fn verify(&self, lane: Lane, id: DeliveryId, offset: i64) -> Result<i64, Code> {
        match self.pipelines.lock().on_reported(lane, id, offset) {
            ReportVerdict::Delivered => Ok(offset),
            ReportVerdict::DeliveredAtUnknownOffset => Ok(UNKNOWN_OFFSET),
            ReportVerdict::NoOffset => Err(Code::NoOffset),
            // The earlier event's failure is the one to diagnose.
            ReportVerdict::BehindUndelivered => Err(Code::PurgeInflight),
        }
    }

    /// Reports the errors and the acknowledged events. Returns the partition of each event.
    pub(super) fn report(&self, shared: &Shared) -> Vec<Lane> {
        self.errors.lock().drain(..).for_each(|(code, reason)| shared.client_error(code, &reason));
        let mut acknowledged = self.acknowledged.lock();
        let lanes = Vec::from_iter(acknowledged.iter().map(|(lane, _)| *lane));
        if !lanes.is_empty() {
            shared.connected();
            shared.mailbox.put_all(acknowledged.drain(..).map(|(_, report)| report));
        }
        lanes
    }

    pub(super) fn has_report_without_offset(&self) -> bool {
        self.failures.lock().iter().any(|failed| failed.code == Code::NoOffset)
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
        let partition = u32::try_from(message.partition()).unwrap_or(u32::MAX);
        let lane = partition::lane(topic.index, partition);

        let delivered = match result {
            Ok(_) => self.deliveries.verify(lane, id, message.offset()),
            Err((error, _)) => Err(error::code(error)),
        };
        let offset = match delivered {
            Ok(offset) => offset,
            Err(code) => {
                self.deliveries.fail(Failed {
                    id,
                    lane,
                    code,
                    size: size_of(message),
                    has_key: message.key().is_some(),
                    may_be_written: result.is_ok() || may_be_written(message),
                });
                return;
            }
        };

        topic.lock().on_acknowledged(partition as usize, offset);
        failures::clear(&mut self.shared.suspects.lock(), id, lane);
        // The offset is negative only if the broker never reports one.
        let record = |offset| Outcome::Appended(RecordOffset { partition, offset });
        let outcome = u64::try_from(offset).map_or(Outcome::Acknowledged, record);
        self.deliveries.acknowledged.lock().push((lane, Report::Outcome(id, outcome)));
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
            self.deliveries.errors.lock().push((Code::BrokerTransportFailure, reason.to_owned()));
        }
        let admitted = self
            .deliveries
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
            Code::Fatal => self.deliveries.has_failed.store(true, Ordering::Release),
            code => self.deliveries.errors.lock().push((code, reason.to_owned())),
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
/// experimental, that a broker which has just started is still loading its state, and that the client has closed its
/// bootstrap connection.
fn is_expected(facility: &str, text: &str) -> bool {
    match facility {
        "CONFWARN" => text.contains("enable.gapless.guarantee"),
        "GETPID" => ["Coordinator load in progress", "Broker handle destroyed"]
            .iter()
            .any(|it| text.contains(it)),
        _ => false,
    }
}

/// The text of a line which says that a broker ended a connection before it had answered anything, as one
/// does whose port is for TLS. Nothing else reports it.
fn ended_unheard<'a>(facility: &str, text: &'a str) -> Option<&'a str> {
    let is_it = facility == "FAIL" && text.contains("in state APIVERSION_QUERY");
    is_it.then(|| text.split_once("]: ").map_or(text, |(_thread, text)| text))
}
