//! Holds the state of a Kafka sink that the relay's thread, librdkafka's callbacks and the sink's
//! driver thread share.
//!
//! This state lasts as long as the sink, so it survives every replacement of the producers. It
//! includes the most relevant recent connection error, which the sink reports instead of a bare
//! timeout.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::CreateTopics;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log;
use pgoutbox_primitives::metrics::SinkMetrics;
use pgoutbox_sink::ClusterIdentity;
use pgoutbox_sink::{Mailbox, ReceiptedRecord, TopicLosses};
use rdkafka::ClientContext;
use rdkafka::client::Client;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext as _};
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::admin::{Admin, QuietContext, Reader};
use super::error::ErrorContext;
use super::failures::Suspects;
use super::login::LoginRenewal;
use super::pipelining::ProducerExpiry;
use super::sleepers::Sleepers;
use super::throttle::ThrottleTimes;
use super::topic::{Topic, Topics};

/// How long a connection error is used to explain a stall or a timeout.
const CLIENT_FAILURE_MAX_AGE: Duration = Duration::from_secs(60);

pub(super) struct Shared {
    /// The sink's name in the configuration.
    pub(super) name: String,
    /// The librdkafka properties that the admin clients and the producers have in common.
    pub(super) client_properties: ClientConfig,
    /// The common properties, plus those that producers need for the delivery guarantees.
    pub(super) producer_properties: ClientConfig,
    pub(super) error_context: ErrorContext,
    /// The identity of the cluster, from the first broker that answered. It is set before any
    /// topic accepts events.
    pub(super) cluster: OnceLock<ClusterIdentity>,
    /// The shortest producer expiry that the sink has learned.
    pub(super) producer_expiry: Mutex<ProducerExpiry>,
    /// Renews the clients' credentials, if they rotate.
    pub(super) login: Option<LoginRenewal>,
    /// The settings for creating missing topics, or `None` if the relay does not create them.
    pub(super) create_topics: Option<CreateTopics>,
    /// The size in bytes of the largest event that the source allows. A topic's own limit should
    /// exceed it.
    pub(super) max_event_size: usize,
    pub(super) is_compressed: bool,
    /// Whether the producers [merge their requests](super::merging).
    pub(super) merges_requests: bool,
    pub(super) mailbox: Mailbox,
    pub(super) metrics: SinkMetrics,
    pub(super) losses: TopicLosses,
    /// The runtime on which the blocking methods of admin clients await their requests.
    pub(super) runtime: Handle,
    /// Every topic that the sink has used. The table is copied on write, so readers hold the lock
    /// only to clone the `Arc`.
    pub(super) topics: Mutex<Arc<Topics>>,
    /// The records from the relay's receipts, until the [loss checker](super::loss_checker) takes
    /// them.
    pub(super) receipted_records: Mutex<Vec<ReceiptedRecord>>,
    pub(super) suspects: Mutex<Suspects>,
    /// The throttle times that brokers have reported, which the sink's monitor collects.
    pub(super) throttle_times: Mutex<ThrottleTimes>,
    /// Whether a broker has recently throttled the sink.
    pub(super) is_throttled: AtomicBool,
    /// An upper bound on how long ago the relay read its oldest unconfirmed event. That period
    /// does not count as a topic's idle time, so that no topic is retired while a restart
    /// could redeliver its events.
    pub(super) unconfirmed_age: Mutex<Duration>,
    /// The most relevant recent connection or authentication error, with the time at which it was
    /// reported.
    pub(super) client_failure: Mutex<Option<(Instant, Failure)>>,
    /// The expiry reader and the loss checker. They are woken when the sink connects, learns its
    /// cluster, gets receipts or finds a loss.
    pub(super) sleepers: Sleepers,
}

impl Shared {
    /// Creates an admin client with the sink's properties and current credentials.
    pub(super) fn create_admin_client(&self) -> Result<Admin, KafkaError> {
        self.admin_with(&self.client_properties)
    }

    /// Creates an admin client whose metadata requests never make the brokers create a topic.
    pub(super) fn admin_without_auto_creation(&self) -> Result<Admin, KafkaError> {
        let mut properties = self.client_properties.clone();
        properties.set("allow.auto.create.topics", "false");
        self.admin_with(&properties)
    }

    fn admin_with(&self, properties: &ClientConfig) -> Result<Admin, KafkaError> {
        let admin = Admin::new(properties, self.runtime.clone())?;
        self.apply_login(admin.client.inner());
        Ok(admin)
    }

    /// Creates a client that looks up offsets. It has no group, and creates no topic.
    pub(super) fn create_offset_reader(&self) -> Result<Reader, KafkaError> {
        let mut properties = self.client_properties.clone();
        properties
            .remove("group.id")
            .set("allow.auto.create.topics", "false")
            // With `read_committed`, a partition would end where another producer's open
            // transaction begins.
            .set("isolation.level", "read_uncommitted");
        self.reader_with(&properties)
    }

    pub(super) fn reader_with(&self, properties: &ClientConfig) -> Result<Reader, KafkaError> {
        let reader = Reader::from_config_and_context(properties, QuietContext)?;
        self.apply_login(reader.client());
        Ok(reader)
    }

    /// Gives `client` the current credentials, if they rotate.
    pub(super) fn apply_login(&self, client: &Client<impl ClientContext>) {
        if let Some(login) = &self.login {
            login.subscribe().borrow().apply_to(client);
        }
    }

    /// Returns a snapshot of the topic table. It lacks topics that are added later, but shares each
    /// topic's mutable state with the table.
    pub(super) fn topics(&self) -> Arc<Topics> {
        Arc::clone(&self.topics.lock())
    }

    /// Returns the topic with this name, and adds it to the table if it is new.
    pub(super) fn add_topic(&self, name: &Arc<str>) -> Arc<Topic> {
        Arc::make_mut(&mut self.topics.lock()).add(name)
    }

    /// [Merges](ProducerExpiry::merge) a newly `learned` value into `producer_expiry`, and returns
    /// the result.
    pub(super) fn learn_producer_expiry(&self, learned: ProducerExpiry) -> ProducerExpiry {
        let mut known = self.producer_expiry.lock();
        let merged = known.merge(learned);
        if merged != *known && !merged.allows_pipelining() {
            log::info!(
                sink = %self.name,
                "sending one batch at a time per partition, because the brokers may forget an active producer"
            );
        }
        *known = merged;
        merged
    }

    /// Sets `cluster` from the metadata of `client`. If the client has no metadata yet, this does
    /// nothing instead of waiting.
    pub(super) fn identify_cluster(&self, client: &Client<impl ClientContext>) {
        // Fetch the ID only once, because the client library leaks its memory each time.
        if self.cluster.get().is_some() {
            return;
        }
        if let Some(id) = client.fetch_cluster_id(Duration::ZERO) {
            self.cluster.get_or_init(|| ClusterIdentity::new(id, &self.error_context.brokers));
            self.sleepers.wake();
        }
    }

    /// Records that a broker has answered. After a disconnection, this discards the last connection
    /// error.
    pub(super) fn mark_connected(&self) {
        if !self.mailbox.is_connected() {
            *self.client_failure.lock() = None;
            self.mailbox.set_connected(true);
            self.sleepers.wake();
        }
    }

    /// Records a connection or authentication error that librdkafka has reported.
    pub(super) fn record_client_error(&self, code: Code, reason: &str) {
        let mut failure = self.error_context.client_failure(code, reason);
        let are_all_brokers_down = code == Code::AllBrokersDown;
        // A listener that requires a login closes the connection without an error. That is a likely
        // cause only if no broker has ever answered.
        if are_all_brokers_down && self.cluster.get().is_none() {
            failure = failure.fix(self.error_context.closed_connection_fix());
        }
        // "All brokers are down" must not replace the error that caused it. Nor may a transient
        // error replace one that an operator must fix.
        let should_keep = |last: &Failure| {
            are_all_brokers_down
                || (last.class() == FailureClass::Fixable
                    && failure.class() != FailureClass::Fixable)
        };
        if !self.client_failure().is_some_and(|last| should_keep(&last)) {
            *self.client_failure.lock() = Some((Instant::now(), failure));
        }

        // Mark the sink as disconnected, unless it is being throttled. A broker that delays its
        // response beyond the socket timeout makes librdkafka drop the connection and
        // report all brokers as down, although the cluster is up.
        if are_all_brokers_down && !self.is_throttled.load(Ordering::Relaxed) {
            self.mailbox.set_connected(false);
        }
    }

    /// Returns the best explanation of why the clients cannot connect: the failure to renew the
    /// credentials if there is one, and otherwise the recorded connection error, unless that is
    /// older than `CLIENT_FAILURE_MAX_AGE`.
    pub(super) fn client_failure(&self) -> Option<Failure> {
        if let Some(failure) = self.login.as_ref().and_then(LoginRenewal::failure) {
            return Some(failure);
        }
        let (at, failure) = self.client_failure.lock().clone()?;
        let age = Instant::now().saturating_duration_since(at);
        (age < CLIENT_FAILURE_MAX_AGE).then_some(failure)
    }
}
