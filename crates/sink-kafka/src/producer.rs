//! Creates and polls one librdkafka producer, and implements its callbacks.
//!
//! The callbacks run in the thread of the sink's driver while it polls. They collect their results
//! in [`Deliveries`], which all producers of a pool share. After any failed delivery, the producers
//! get no more events, and the driver replaces them.
//!
//! A successful delivery report counts as an acknowledgement only if `pipelining` trusts it,
//! because librdkafka may merely have inferred the success from that of a later batch.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log_limit::LogLimit;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_sink::{DeliveryId, Lane, Outcome, RecordOffset, SinkUpdate};
use rdkafka::ClientContext;
use rdkafka::bindings::{rd_kafka_message_status, rd_kafka_msg_status_t};
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, DeliveryResult, Headers as _, Message};
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext};
use tokio::sync::watch;
use tokio::time::Instant;

use super::buffered::BufferedRecord;
use super::failures::FailedDelivery;
use super::login::LatestLogin;
use super::pipelining::{PartitionPipelines, ReportVerdict, UNKNOWN_OFFSET};
use super::shared::Shared;
use super::statistics::{self, BrokerStatistics};
use super::{error, failures, merging, partition, size, sockets};

/// The minimum time between two log lines of one facility, because librdkafka repeats its messages
/// endlessly.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(super) type Producer = BaseProducer<Callbacks>;

/// The context of one producer, which receives its delivery reports, errors, logs and statistics.
pub(super) struct Callbacks {
    shared: Arc<Shared>,
    deliveries: Arc<Deliveries>,
    /// Receives the latest token or password. It is `None` if the credentials do not rotate.
    login: Option<Mutex<watch::Receiver<LatestLogin>>>,
    /// The latest statistics, until the driver takes them.
    statistics: Mutex<Vec<BrokerStatistics>>,
}

/// The delivery results and errors that the callbacks of a pool's producers have collected for the
/// driver.
#[derive(Default)]
pub(super) struct Deliveries {
    /// Whether a delivery or a producer has failed. If so, no producer may be given another event.
    has_failed: AtomicBool,
    /// Each partition's events in flight, and those that are buffered until its previous batch is
    /// acknowledged.
    pub(super) pipelines: Mutex<PartitionPipelines<BufferedRecord>>,
    failures: Mutex<Vec<FailedDelivery>>,
    /// The acknowledgements that have not been put into the relay's mailbox yet.
    acknowledged: Mutex<Vec<(Lane, SinkUpdate)>>,
    /// The code and text of each connection error, until [`Self::report`] passes it on. In a
    /// resize, the new producers have their own `Deliveries`, which is not reported until they
    /// take over. Their errors thus cannot mark the sink as disconnected while the old ones
    /// deliver.
    errors: Mutex<Vec<(Code, String)>>,
    /// The rate limit for each of librdkafka's log facilities.
    log_limits: Mutex<HashMap<String, LogLimit>>,
}

/// Creates a producer whose callbacks record their results in `deliveries`.
pub(super) fn create(
    shared: &Arc<Shared>,
    mut properties: ClientConfig,
    merges_requests: bool,
    deliveries: &Arc<Deliveries>,
) -> Result<Producer, Failure> {
    // A test can give the process's first producer an unreachable address, to simulate one that has
    // lost its brokers.
    static WAS_SABOTAGED: AtomicBool = AtomicBool::new(false);
    if sabotage::active(Fault::ForgetBrokers) && !WAS_SABOTAGED.swap(true, Ordering::Relaxed) {
        properties.set("bootstrap.servers", "127.0.0.1:1");
    }

    // librdkafka refreshes the metadata of every topic that it has used, which would recreate a
    // deleted one.
    properties.set("allow.auto.create.topics", "false");

    let callbacks = Callbacks {
        shared: Arc::clone(shared),
        deliveries: Arc::clone(deliveries),
        login: shared.login.as_ref().map(|login| Mutex::new(login.subscribe())),
        statistics: Mutex::default(),
    };
    let bootstrap_servers = sockets::take_bootstrap_servers(&mut properties);
    let producer = Producer::from_config_and_context(&properties, callbacks)
        .map_err(|error| error::client_creation_failed(&error))?;
    if merges_requests {
        merging::enable(producer.client());
    }
    if let Some(servers) = &bootstrap_servers {
        sockets::connect(producer.client(), servers);
    }
    Ok(producer)
}

/// Gives the producer the latest token or password for its future logins, if that has changed since
/// the last call.
pub(super) fn refresh_credentials(producer: &Producer) {
    let Some(login) = &producer.context().login else { return };
    let mut login = login.lock();
    if login.has_changed().is_ok_and(|is_new| is_new) {
        login.borrow_and_update().apply_to(producer.client());
    }
}

/// Returns the producer's latest statistics, or none if they have not changed since the last call.
pub(super) fn take_statistics(producer: &Producer) -> Vec<BrokerStatistics> {
    std::mem::take(&mut *producer.context().statistics.lock())
}

/// Runs the pending callbacks.
pub(super) fn poll(producer: &Producer) {
    refresh_credentials(producer);
    let mut pending = producer.in_flight_count();
    // Each poll handles only one response, so repeat it for as long as the number of pending
    // messages falls.
    loop {
        producer.poll(Duration::ZERO);
        let still_pending = producer.in_flight_count();
        if still_pending >= pending {
            break;
        }
        pending = still_pending;
    }
}

impl Deliveries {
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Records a delivery that failed, or that the client did not accept.
    pub(super) fn fail(&self, failed: FailedDelivery) {
        self.has_failed.store(true, Ordering::Release);
        self.failures.lock().push(failed);
    }

    /// Checks the client's report that an event was delivered. Returns the record's offset, or
    /// `UNKNOWN_OFFSET` if the broker omits offsets. If the report cannot be trusted, returns
    /// the error code with which the delivery fails instead.
    fn verify(&self, lane: Lane, id: DeliveryId, offset: i64) -> Result<i64, Code> {
        match self.pipelines.lock().on_reported(lane, id, offset) {
            ReportVerdict::Delivered => Ok(offset),
            ReportVerdict::DeliveredAtUnknownOffset => Ok(UNKNOWN_OFFSET),
            ReportVerdict::NoOffset => Err(Code::NoOffset),
            // An earlier event of the partition is not known to be delivered, so this one must be
            // sent again behind it. The code for a purge achieves that without making
            // this event look like the cause of the failure.
            ReportVerdict::BehindUndelivered => Err(Code::PurgeInflight),
        }
    }

    /// Passes the collected errors to `shared`, and the acknowledgements to the relay. Returns each
    /// acknowledged event's lane.
    pub(super) fn report(&self, shared: &Shared) -> Vec<Lane> {
        for (code, reason) in self.errors.lock().drain(..) {
            shared.record_client_error(code, &reason);
        }

        let mut acknowledged = self.acknowledged.lock();
        let lanes = Vec::from_iter(acknowledged.iter().map(|(lane, _)| *lane));
        if !lanes.is_empty() {
            shared.mark_connected();
            shared.mailbox.put_all(acknowledged.drain(..).map(|(_, update)| update));
        }
        lanes
    }

    /// Whether a delivery has failed because the client reported success without an offset, which
    /// proves nothing.
    pub(super) fn has_report_without_offset(&self) -> bool {
        self.failures.lock().iter().any(|failed| failed.code == Code::NoOffset)
    }

    pub(super) fn take_failures(&self) -> Vec<FailedDelivery> {
        std::mem::take(&mut *self.failures.lock())
    }
}

impl ProducerContext for Callbacks {
    /// The `DeliveryId` with which the event was sent.
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, opaque: usize) {
        let id = DeliveryId(opaque as u64);
        let (Ok(message) | Err((_, message))) = result;
        let topics = self.shared.topics();
        // The topic is always found, because the sink registers a topic before it sends to it.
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
                self.deliveries.fail(FailedDelivery {
                    id,
                    lane,
                    code,
                    // The size and the presence of a key help to explain a rejection. For example,
                    // a compacted topic requires a key.
                    size: single_message_batch_bytes(message),
                    has_key: message.key().is_some(),
                    // A success that `verify` has not trusted may still have been written.
                    may_be_written: result.is_ok() || may_be_written(message),
                });
                return;
            }
        };

        let mut state = topic.lock();
        state.on_acknowledged(partition as usize, offset);
        let has_new_loss = state.history.has_new_loss();
        drop(state);
        if has_new_loss {
            self.shared.sleepers.wake();
        }
        failures::clear_suspects_up_to(&mut self.shared.suspects.lock(), id, lane);

        let outcome = match u64::try_from(offset) {
            Ok(offset) => Outcome::Appended(RecordOffset { partition, offset }),
            // The offset is negative only if the broker never reports one.
            Err(_) => Outcome::Acknowledged,
        };
        self.deliveries.acknowledged.lock().push((lane, SinkUpdate::Outcome(id, outcome)));
    }
}

impl ClientContext for Callbacks {
    /// Forwards librdkafka's log to `tracing` with a rate limit, and records a failed handshake as
    /// a connection error.
    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        if matches!(level, RDKafkaLogLevel::Debug) || is_harmless_warning(facility, text) {
            // Debug output is not rate-limited, because a user who sets the `debug` property wants
            // all of it.
            tracing::debug!(target: "rdkafka", facility, "{text}");
            return;
        }

        if let Some(reason) = handshake_disconnect_reason(facility, text) {
            self.deliveries.errors.lock().push((Code::BrokerTransportFailure, reason.to_owned()));
        }

        // If the rate limit admits this line, it returns how many lines it has suppressed since the
        // last one.
        let admitted = self
            .deliveries
            .log_limits
            .lock()
            .entry(facility.to_owned())
            .or_insert_with(|| LogLimit::new(MIN_LOG_INTERVAL))
            .admit(Instant::now());
        let Some(suppressed) = admitted else { return };
        match level {
            RDKafkaLogLevel::Notice | RDKafkaLogLevel::Info | RDKafkaLogLevel::Debug => {
                tracing::info!(target: "rdkafka", facility, suppressed, "{text}");
            }
            // A filter can select events by the names of their fields, but not by the values.
            _ if facility == "CONFWARN" => {
                tracing::warn!(target: "rdkafka", facility, suppressed, is_about_config = true, "{text}");
            }
            _ => tracing::warn!(target: "rdkafka", facility, suppressed, "{text}"),
        }
    }

    /// Keeps librdkafka's JSON statistics for the driver, and records how long each broker has
    /// throttled the producer, which reveals a quota.
    fn stats_raw(&self, json: &[u8]) {
        let brokers = statistics::parse(json);
        let delays = brokers.iter().filter_map(|it| Some((it.id, it.throttle_time()?)));
        self.shared.throttle_times.lock().extend(delays);
        *self.statistics.lock() = brokers;
    }

    fn error(&self, error: KafkaError, reason: &str) {
        match error::code(&error) {
            Code::Fatal => self.deliveries.has_failed.store(true, Ordering::Release),
            code => self.deliveries.errors.lock().push((code, reason.to_owned())),
        }
    }
}

/// Whether the broker may have stored a message whose delivery failed. The error code does not show
/// this. A message whose request timed out returns to librdkafka's queue, and if it is purged
/// there, it gets the same code as one that was never sent.
#[expect(unsafe_code, reason = "rdkafka does not expose the status")]
fn may_be_written(message: &BorrowedMessage<'_>) -> bool {
    // SAFETY: the pointer is valid while the message is borrowed, and the call only reads a field.
    let status = unsafe { rd_kafka_message_status(message.ptr()) };
    status != rd_kafka_msg_status_t::RD_KAFKA_MSG_STATUS_NOT_PERSISTED
}

/// Returns the size in bytes of a batch that holds only this message.
fn single_message_batch_bytes(message: &BorrowedMessage<'_>) -> usize {
    let length = |bytes: Option<&[u8]>| bytes.map(<[u8]>::len);
    let headers = message.headers().into_iter().flat_map(|headers| headers.iter());
    let headers = headers.map(|header| (header.key.len(), length(header.value)));
    size::batch_of_one(length(message.key()), length(message.payload()), headers)
}

/// Whether a log line is one of these warnings, which need no action:
///
/// - `enable.gapless.guarantee` is experimental. The sink sets it deliberately, because ordering
///   depends on it.
/// - `bootstrap.servers` is missing. [`sockets::connect`] adds the servers afterwards.
/// - The request for a producer ID (`GETPID`) failed because a broker that has just started is
///   still loading its state.
/// - That request failed because the client has closed its bootstrap connection.
fn is_harmless_warning(facility: &str, text: &str) -> bool {
    match facility {
        "CONFWARN" => ["enable.gapless.guarantee", "No `bootstrap.servers`"]
            .iter()
            .any(|it| text.contains(it)),
        "GETPID" => ["Coordinator load in progress", "Broker handle destroyed"]
            .iter()
            .any(|it| text.contains(it)),
        _ => false,
    }
}

/// Returns the log line without its thread prefix if it says that a broker closed the connection
/// before its first response, as a TLS listener does with a plaintext client. librdkafka reports
/// this only in its log.
fn handshake_disconnect_reason<'a>(facility: &str, text: &'a str) -> Option<&'a str> {
    let is_handshake_failure = facility == "FAIL" && text.contains("in state APIVERSION_QUERY");
    is_handshake_failure.then(|| text.split_once("]: ").map_or(text, |(_thread, text)| text))
}
