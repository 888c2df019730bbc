//! Provides a proxy for the tests of the Kafka sink. It understands enough of Kafka's protocol to
//! make a real broker behave like a faulty one, or like a Kafka-compatible service such as
//! Redpanda.
//!
//! Like a broker, it reads requests while earlier ones are unanswered, and responds in the order of
//! the requests. The proxy answers SASL logins itself. The submodules `wire` and `produce` parse,
//! build and edit the protocol's messages, and `damage` corrupts Produce responses.

mod wire;
mod produce;
mod damage;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rdkafka::types::RDKafkaErrorCode as Code;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

pub use self::damage::ResponseDamage;
use self::produce::{Batch, ProduceRequest, ProduceResponse, TopicPartition, Version};
use super::free_port;
use crate::common::proxy::replace_advertised_port;

/// The limit on a connection's unanswered requests, which is far above what a producer sends.
const MAX_PENDING_REQUESTS: usize = 1024;

pub struct KafkaProxy {
    state: Arc<ProxyState>,
    /// This task owns the listener and all connections.
    task: JoinHandle<()>,
}

/// How the proxy differs from the broker. A change applies to the requests that arrive after it.
#[derive(Default)]
pub struct KafkaFaults {
    /// The batches of the next Produce request get this error, and do not reach the broker.
    pub next_produce_error: Option<Code>,
    /// The batches of every Produce request get this error, and do not reach the broker.
    pub produce_error: Option<Code>,
    /// If set, those two errors apply only to the partitions with this index. A request's other
    /// batches reach the broker.
    pub failing_partition: Option<i32>,
    /// The throttle time that accompanies `next_produce_error` and `produce_error`.
    pub throttle_time_ms: i32,
    /// A Produce request that breaks this rule is rejected as a whole.
    pub gateway_rule: Option<GatewayRule>,
    /// The response to the next Produce request with several batches is damaged in this way.
    pub next_damage: Option<ResponseDamage>,
    /// New connections are offered Produce only up to this version, instead of the newest one that
    /// the proxy knows.
    pub max_produce_version: Option<i16>,
    /// The shortest time between a Produce request and its response.
    pub produce_latency: Duration,
    /// Each connection carries requests at this rate. One that the client gives up on meanwhile
    /// never reaches the broker.
    pub request_bytes_per_second: Option<u32>,
    /// The broker sees each producer under a new ID, so it has no state for it and accepts any
    /// first sequence number.
    pub has_forgotten_producers: bool,
    /// Produce responses have the base offset -1.
    pub hides_offsets: bool,
    /// `DescribeConfigs` is missing from the list of supported APIs.
    pub lacks_describe_configs: bool,
    /// The client lacks the `DescribeConfigs` ACL on the cluster.
    pub denies_broker_settings: bool,
    /// The cluster ID starts like that of a Redpanda cluster.
    pub has_redpanda_id: bool,
    /// Each SASL login pops one error message from this list, and fails with it. Once the list is
    /// empty, every `PLAIN` login succeeds.
    pub login_errors: Vec<&'static str>,
    /// A client must reauthenticate within this time after each login, unless it is 0.
    pub session_lifetime_ms: i64,
    /// A connection is closed when its client begins a SASL handshake.
    pub interrupts_logins: bool,
}

/// What a gateway checks in each Produce request. If the check fails, every batch of the request
/// gets the same error, and none reaches the broker.
pub enum GatewayRule {
    /// A record for `topic` that contains `text` causes `INVALID_RECORD`.
    InvalidText { topic: String, text: &'static str },
    /// A batch for this topic causes `TOPIC_AUTHORIZATION_FAILED`.
    DeniedTopic(String),
    /// A larger request causes `MESSAGE_TOO_LARGE`.
    MaxRequestBytes(usize),
}

/// Statistics of the Produce requests that the proxy has received, including those that it
/// rejected.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProduceCounts {
    pub requests: usize,
    /// A request has one batch for each of its partitions.
    pub batches: usize,
    pub records: usize,
    /// The requests whose response had an error for some batches, but not for all.
    pub partly_failed_requests: usize,
    /// The requests with several batches that broke the [`GatewayRule`].
    pub rejected_merged_requests: usize,
    pub max_batches_per_request: usize,
    pub max_request_bytes: usize,
    /// The most batches of one partition that were unanswered at the same time, over all
    /// connections.
    pub max_in_flight_per_partition: usize,
    /// The most requests of any kind, not only Produce, that were unanswered on one connection at
    /// the same time.
    pub max_in_flight_per_connection: usize,
    /// The `request.timeout.ms` of the first request.
    pub first_timeout_ms: Option<i32>,
}

impl KafkaProxy {
    /// Starts a proxy without faults. `broker_address` is the `host:port` of a single broker on
    /// this machine.
    pub async fn start(broker_address: &str) -> Self {
        let state = Arc::new(ProxyState {
            port: free_port(),
            broker_port: broker_address.rsplit(':').next().unwrap().parse().unwrap(),
            faults: Mutex::default(),
            counts: Mutex::default(),
            fetch_count: AtomicUsize::new(0),
            in_flight: Mutex::default(),
            holds_responses: watch::Sender::new(false),
        });
        let listener = TcpListener::bind(("127.0.0.1", state.port)).await.unwrap();
        let task = tokio::spawn(Arc::clone(&state).accept(listener));
        Self { state, task }
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.state.port)
    }

    pub fn faults(&self) -> MutexGuard<'_, KafkaFaults> {
        self.state.faults.lock()
    }

    pub fn produced(&self) -> ProduceCounts {
        *self.state.counts.lock()
    }

    /// Returns how many Fetch requests the proxy has received.
    pub fn fetch_count(&self) -> usize {
        self.state.fetch_count.load(Ordering::Relaxed)
    }

    /// Makes [`Self::produced`] count only what arrives from now on.
    pub fn reset_counts(&self) {
        *self.state.counts.lock() = ProduceCounts::default();
    }

    /// Holds Produce responses back until they are released. Requests still reach the broker.
    pub fn hold_responses(&self) {
        self.state.holds_responses.send_replace(true);
    }

    pub fn release_responses(&self) {
        self.state.holds_responses.send_replace(false);
    }
}

impl Drop for KafkaProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state that the test and all connections share.
struct ProxyState {
    port: u16,
    broker_port: u16,
    faults: Mutex<KafkaFaults>,
    counts: Mutex<ProduceCounts>,
    fetch_count: AtomicUsize,
    /// The number of unanswered batches. A batch whose connection has closed stays unanswered.
    in_flight: Mutex<BTreeMap<TopicPartition, usize>>,
    /// Whether Produce responses are being held back.
    holds_responses: watch::Sender<bool>,
}

/// A request whose response the client is waiting for.
struct PendingRequest {
    api_key: i16,
    /// The proxy's own response, if the request was not forwarded.
    own_response: Option<Vec<u8>>,
    /// This is set only for a Produce request.
    produce: Option<PendingProduce>,
}

struct PendingProduce {
    version: Version,
    /// The partition of each batch that the client has sent.
    partitions: Vec<TopicPartition>,
    /// How the proxy has rejected batches in place of the broker, if it has.
    rejection: Option<Rejection>,
    /// The damage to the response, with the partition whose batch `withhold_batch` has kept from
    /// the broker.
    damage: Option<(ResponseDamage, TopicPartition)>,
    /// The earliest time at which the response may be sent.
    respond_at: Instant,
}

struct Rejection {
    partitions: Vec<TopicPartition>,
    code: Code,
    throttle_time_ms: i32,
}

impl GatewayRule {
    /// Removes all batches from `request` if it breaks the rule. Returns `None` if it does not.
    fn reject_request(&self, request: &mut ProduceRequest, bytes: usize) -> Option<Rejection> {
        let mut batches = request.batches.iter();
        let (is_broken, code) = match self {
            Self::InvalidText { topic, text } => (
                batches.any(|batch| batch.partition.topic == *topic && batch.contains(text)),
                Code::InvalidRecord,
            ),
            Self::DeniedTopic(topic) => (
                batches.any(|batch| batch.partition.topic == *topic),
                Code::TopicAuthorizationFailed,
            ),
            Self::MaxRequestBytes(limit) => (bytes > *limit, Code::MessageSizeTooLarge),
        };
        if !is_broken {
            return None;
        }
        let partitions = request.batches.drain(..).map(|batch| batch.partition).collect();
        Some(Rejection { partitions, code, throttle_time_ms: 0 })
    }
}

impl KafkaFaults {
    /// Removes from `request` the batches that are to fail. Returns `None` if there are none.
    fn reject_batches(&mut self, request: &mut ProduceRequest) -> Option<Rejection> {
        let code = self.next_produce_error.or(self.produce_error)?;
        let is_failing =
            |batch: &mut Batch| self.failing_partition.is_none_or(|it| it == batch.partition.index);
        let rejected = request.batches.extract_if(.., is_failing);
        let partitions = Vec::from_iter(rejected.map(|batch| batch.partition));
        if partitions.is_empty() {
            return None;
        }
        self.next_produce_error = None;
        Some(Rejection { partitions, code, throttle_time_ms: self.throttle_time_ms })
    }

    /// Removes the last batch from `request` if its response is to be damaged. The broker then
    /// never writes that batch, so a client that mistakes the damaged response for its
    /// acknowledgement loses events. Returns the damage and that batch's partition.
    fn withhold_batch(
        &mut self,
        request: &mut ProduceRequest,
    ) -> Option<(ResponseDamage, TopicPartition)> {
        if request.batches.len() < 2 {
            return None;
        }
        let damage = self.next_damage.take()?;
        let withheld = request.batches.pop()?;
        Some((damage, withheld.partition))
    }
}

impl ProxyState {
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn(Arc::clone(&self).serve(client));
        }
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream) -> io::Result<()> {
        let mut broker = TcpStream::connect(("127.0.0.1", self.broker_port)).await?;
        client.set_nodelay(true)?;
        broker.set_nodelay(true)?;

        let (from_client, to_client) = client.split();
        let (from_broker, to_broker) = broker.split();
        let (sender, receiver) = mpsc::channel(MAX_PENDING_REQUESTS);
        let unanswered = AtomicUsize::new(0);
        tokio::try_join!(
            self.forward_requests(from_client, to_broker, sender, &unanswered),
            self.forward_responses(from_broker, to_client, receiver, &unanswered),
        )?;
        Ok(())
    }

    async fn forward_requests(
        &self,
        mut client: ReadHalf<'_>,
        mut broker: WriteHalf<'_>,
        queue: mpsc::Sender<PendingRequest>,
        unanswered: &AtomicUsize,
    ) -> io::Result<()> {
        loop {
            let mut request = wire::read_frame(&mut client).await?;
            let rate = self.faults.lock().request_bytes_per_second;
            if let Some(rate) = rate {
                sleep(Duration::from_secs(request.len() as u64) / rate).await;
                // This fails if the client has reset the connection.
                client.peer_addr()?;
            }
            let is_login = wire::api_key(&request) == wire::SASL_HANDSHAKE;
            if is_login && self.faults.lock().interrupts_logins {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            let pending = self.on_request(&mut request);
            let unanswered_earlier = unanswered.fetch_add(1, Ordering::Relaxed);
            self.count_in_flight_on_connection(unanswered_earlier + 1);
            if pending.own_response.is_none() {
                wire::write_frame(&mut broker, &request).await?;
            }
            queue.send(pending).await.map_err(io::Error::other)?;
        }
    }

    async fn forward_responses(
        &self,
        mut broker: ReadHalf<'_>,
        mut client: WriteHalf<'_>,
        mut queue: mpsc::Receiver<PendingRequest>,
        unanswered: &AtomicUsize,
    ) -> io::Result<()> {
        let mut holds_responses = self.holds_responses.subscribe();
        while let Some(pending) = queue.recv().await {
            let mut response = match pending.own_response {
                Some(response) => response,
                None => wire::read_frame(&mut broker).await?,
            };
            self.rewrite_response(pending.api_key, &mut response);

            if let Some(produce) = pending.produce {
                sleep_until(produce.respond_at).await;
                holds_responses.wait_for(|holds| !*holds).await.map_err(io::Error::other)?;
                // The request stops counting as in flight before the response is written, because
                // the client may send its next request immediately, and both would
                // then be counted.
                self.count_response(&produce.partitions);
                let edited = self.edit_produce_response(produce, &response);
                response = edited.ok_or(io::ErrorKind::ConnectionAborted)?;
            }
            unanswered.fetch_sub(1, Ordering::Relaxed);
            wire::write_frame(&mut client, &response).await?;
        }
        Ok(())
    }

    /// Applies the faults to a request. The proxy may modify it, or answer in place of the broker.
    fn on_request(&self, request: &mut Vec<u8>) -> PendingRequest {
        let api_key = wire::api_key(request);
        let own_response = match api_key {
            wire::PRODUCE => return self.on_produce(request),
            wire::FETCH => {
                self.fetch_count.fetch_add(1, Ordering::Relaxed);
                None
            }
            wire::SASL_HANDSHAKE => Some(wire::handshake_response(request)),
            wire::SASL_AUTHENTICATE => {
                let mut faults = self.faults.lock();
                let error = faults.login_errors.pop();
                Some(wire::authenticate_response(request, error, faults.session_lifetime_ms))
            }
            wire::DESCRIBE_CONFIGS if self.faults.lock().denies_broker_settings => {
                wire::deny_broker_settings(request)
            }
            _ => None,
        };
        PendingRequest { api_key, own_response, produce: None }
    }

    fn on_produce(&self, message: &mut Vec<u8>) -> PendingRequest {
        let mut request = ProduceRequest::parse(message);
        let partitions = request.batches.iter().map(|batch| batch.partition.clone()).collect();
        let mut faults = self.faults.lock();
        self.count_request(&request, message.len());

        if faults.has_forgotten_producers {
            for batch in &mut request.batches {
                batch.change_producer_id();
            }
        }
        let rule = faults.gateway_rule.as_ref();
        let by_gateway = rule.and_then(|rule| rule.reject_request(&mut request, message.len()));
        if by_gateway.as_ref().is_some_and(|rejection| rejection.partitions.len() > 1) {
            self.counts.lock().rejected_merged_requests += 1;
        }
        let rejection = by_gateway.or_else(|| faults.reject_batches(&mut request));
        let damage = faults.withhold_batch(&mut request);
        *message = request.encode();

        // A request without any batch left is not forwarded.
        let own_response = request.batches.is_empty().then(|| request.empty_response().encode());
        let respond_at = Instant::now() + faults.produce_latency;
        let produce =
            PendingProduce { version: request.version, partitions, rejection, damage, respond_at };
        PendingRequest { api_key: wire::PRODUCE, own_response, produce: Some(produce) }
    }

    /// Applies the faults to a Produce response. Returns `None` if the connection must close
    /// instead.
    fn edit_produce_response(&self, produce: PendingProduce, message: &[u8]) -> Option<Vec<u8>> {
        let mut response = ProduceResponse::parse(message, produce.version);
        if let Some(rejection) = produce.rejection {
            for partition in rejection.partitions {
                response.add_entry(partition, rejection.code);
            }
            response.sort_entries();
            response.throttle_time_ms = rejection.throttle_time_ms;
        }
        if self.faults.lock().hides_offsets {
            for entry in &mut response.entries {
                entry.base_offset = -1;
            }
        }
        if response.is_partial_failure() {
            self.counts.lock().partly_failed_requests += 1;
        }

        match produce.damage {
            Some((damage, withheld)) => damage.apply(response, withheld),
            None => Some(response.encode()),
        }
    }

    /// Applies the faults that do not concern Produce to a response, and advertises the proxy's
    /// port instead of the broker's, so that clients keep connecting to the proxy.
    fn rewrite_response(&self, api_key: i16, response: &mut Vec<u8>) {
        let faults = self.faults.lock();
        match api_key {
            wire::API_VERSIONS => {
                let hidden_api = faults.lacks_describe_configs.then_some(wire::DESCRIBE_CONFIGS);
                let produce_version =
                    faults.max_produce_version.unwrap_or(*produce::VERSIONS.end());
                *response = wire::restrict_api_versions(response, hidden_api, produce_version);
            }
            wire::METADATA if faults.has_redpanda_id => {
                wire::overwrite_cluster_id(response, "redpanda.");
                replace_advertised_port(response, self.broker_port, self.port);
            }
            _ => replace_advertised_port(response, self.broker_port, self.port),
        }
    }

    fn count_request(&self, request: &ProduceRequest, request_bytes: usize) {
        let mut in_flight = self.in_flight.lock();
        let mut counts = self.counts.lock();
        counts.requests += 1;
        counts.first_timeout_ms.get_or_insert(request.timeout_ms);
        counts.max_batches_per_request = counts.max_batches_per_request.max(request.batches.len());
        counts.max_request_bytes = counts.max_request_bytes.max(request_bytes);

        for batch in &request.batches {
            let unanswered = in_flight.entry(batch.partition.clone()).or_default();
            *unanswered += 1;
            counts.batches += 1;
            counts.records += batch.record_count();
            counts.max_in_flight_per_partition =
                counts.max_in_flight_per_partition.max(*unanswered);
        }
    }

    fn count_in_flight_on_connection(&self, requests: usize) {
        let mut counts = self.counts.lock();
        counts.max_in_flight_per_connection = counts.max_in_flight_per_connection.max(requests);
    }

    fn count_response(&self, partitions: &[TopicPartition]) {
        let mut in_flight = self.in_flight.lock();
        for partition in partitions {
            *in_flight.get_mut(partition).unwrap() -= 1;
        }
    }
}
