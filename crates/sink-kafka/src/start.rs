//! Starts a Kafka sink: connects its first producer, registers the topics that routes name, and
//! spawns its driver thread.
//!
//! A test start (`is_dry_run`) creates nothing on the brokers, and verifies those topics before it
//! returns. A normal start does not wait for the topics, so that a missing one does not stop the
//! others. The driver finds or creates them in the background.

use std::cell::LazyCell;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use pgoutbox_config::{CreateTopics, KafkaConfig};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::metrics::SinkMetrics;
use pgoutbox_sink::{BrokerWait, Mailbox, Pace, SinkUpdate, TopicLosses};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::Producer as _;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::admin::{self, Admin, TopicLookup};
use super::driver::{ActivePool, Driver};
use super::error::{self, ErrorContext};
use super::login::LoginRenewal;
use super::pool::Pool;
use super::producer::Producer;
use super::producers::Producers;
use super::shared::Shared;
use super::sleepers::Sleepers;
use super::tails::IdHeaders;
use super::{KafkaSink, expiry_reader, loss_checker, merging, properties};

/// How long brokers may take to answer for the first time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait after a broker has temporarily refused a login. Amazon MSK limits the new
/// connections per second.
const LOGIN_BACKOFF: Duration = Duration::from_secs(1);

/// How long a topic may take to be created, or to become known to all brokers.
const TOPIC_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the cluster's ID between two checks for a connection error.
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long to wait between two metadata requests for a topic that is not available yet.
const TOPIC_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The arguments of [`KafkaSink::start`].
#[derive(Debug)]
pub struct KafkaStartOptions<'a> {
    pub config: &'a KafkaConfig,
    /// The sink's name in the configuration.
    pub name: &'a str,
    /// The default for the property `client.id`.
    pub client_id: &'a str,
    /// The size of the relay's window, which the producers' queue must be able to hold.
    pub window_bytes: usize,
    /// The size in bytes of the largest event that the source allows.
    pub max_event_size: usize,
    /// The topics that routes name without placeholders.
    pub topics: &'a [String],
    pub id_headers: IdHeaders,
    /// Whether this is a test start. It tolerates a missing topic if the relay or the brokers
    /// would create it.
    pub is_dry_run: bool,
    pub broker_wait: BrokerWait,
    pub mailbox: Mailbox,
    pub metrics: SinkMetrics,
    pub losses: TopicLosses,
}

impl KafkaSink {
    /// Connects to the brokers, and starts the driver thread. The wait is bounded by
    /// `CONNECT_TIMEOUT`, and in a test start also by the timeouts for the topics.
    ///
    /// # Errors
    ///
    /// | Class | Cause |
    /// |---|---|
    /// | `Configuration` | A property is invalid |
    /// | `Fixable` | With [`BrokerWait::Required`], authentication or the TLS handshake has failed |
    /// | `Fixable` | In a test start, a named topic is missing, or the user may not use or create it |
    /// | `Transient` | With [`BrokerWait::Required`], no broker has answered |
    pub async fn start(options: KafkaStartOptions<'_>) -> Result<Self, Failure> {
        // A test start must create no topic. If the relay creates topics, the brokers must not
        // create them first with their own defaults.
        let disable_auto_creation = options.is_dry_run || options.config.create_topics.is_some();
        let client_properties =
            properties::client(options.config, options.client_id, disable_auto_creation);
        let shared = Arc::new(Shared {
            name: options.name.to_owned(),
            producer_properties: properties::producer(
                &client_properties,
                options.window_bytes,
                options.max_event_size,
            ),
            error_context: ErrorContext::of(options.config),
            cluster: OnceLock::new(),
            producer_expiry: Mutex::default(),
            login: LoginRenewal::start(options.config, options.name),
            create_topics: options.config.create_topics.clone(),
            max_event_size: options.max_event_size,
            is_compressed: properties::is_compressed(&client_properties),
            merges_requests: options.config.merge_requests,
            client_properties,
            mailbox: options.mailbox,
            metrics: options.metrics,
            losses: options.losses,
            runtime: Handle::current(),
            topics: Mutex::default(),
            receipted_records: Mutex::default(),
            suspects: Mutex::default(),
            throttle_times: Mutex::default(),
            is_throttled: AtomicBool::new(false),
            unconfirmed_age: Mutex::default(),
            client_failure: Mutex::default(),
            sleepers: Sleepers::default(),
        });

        let shared_for_task = Arc::clone(&shared);
        let topics = options.topics.to_vec();
        let is_dry_run = options.is_dry_run;
        let broker_wait = options.broker_wait;
        let min_producers = options.config.min_producers;
        let connect =
            move || connect(&shared_for_task, &topics, is_dry_run, broker_wait, min_producers);
        let connected = tokio::task::spawn_blocking(connect).await;
        let producers = connected
            .map_err(|_| Failure::transient("the connection attempt was interrupted"))??;

        if options.config.merge_requests && !is_dry_run {
            merging::warn_if_unpatched(options.name);
        }

        let thread_failure =
            |error: io::Error| Failure::transient("cannot start a thread").cause(error);
        if !is_dry_run {
            expiry_reader::spawn(&shared, options.config.producer_expiry)
                .map_err(thread_failure)?;
            loss_checker::spawn(&shared).map_err(thread_failure)?;
        }

        let (exit_sender, driver_exit) = oneshot::channel();
        let mut pool =
            Pool::new(options.config.max_producers, shared.mailbox.clone(), Instant::now())
                .with_min_size(producers.size());
        pool.set_merged_request_bytes(producers.merged_request_bytes());
        let active =
            Arc::new(Mutex::new(ActivePool { pool, producers: Some(Arc::new(producers)) }));
        let driver = Driver::new(Arc::clone(&shared), Arc::clone(&active));
        let run = move || {
            driver.run();
            // The receiver is gone if the sink has stopped waiting for the driver to exit.
            exit_sender.send(()).ok();
        };
        let thread = thread::Builder::new().name("kafka-driver".to_owned()).spawn(run);
        let driver = thread.map_err(thread_failure)?.thread().clone();

        let id_headers = options.config.prevent_duplicates.then(|| Arc::new(options.id_headers));
        Ok(Self {
            shared,
            active,
            topics: Arc::default(),
            id_headers,
            tail_reader: None,
            driver,
            driver_exit,
        })
    }
}

/// Creates the first producers, and registers the `topics`. A test start creates only one producer,
/// and verifies the topics.
fn connect(
    shared: &Arc<Shared>,
    topics: &[String],
    is_dry_run: bool,
    broker_wait: BrokerWait,
    min_producers: usize,
) -> Result<Producers, Failure> {
    let producers = connect_first_producer(shared, broker_wait)?;
    if !is_dry_run {
        for name in topics {
            // Register the topic now, so that the driver fetches its metadata before its first
            // event arrives.
            shared.add_topic(&Arc::from(name.as_str()));
        }
        // Start over if one producer is not enough, or if the cluster has turned out to be
        // Redpanda, which needs other producer properties.
        if min_producers > 1 || producers.has_outdated_properties() {
            drop(producers);
            return Producers::new(shared, min_producers, Pace::Normal);
        }
        return Ok(producers);
    }

    // The rest runs only in a test start. The brokers are asked about auto-creation only if a topic
    // is missing.
    let brokers_auto_create = LazyCell::new(|| {
        let creates_topics =
            |admin: Admin| admin.metadata().is_ok_and(|metadata| admin.creates_topics(&metadata));
        shared.create_admin_client().is_ok_and(creates_topics)
    });
    for name in topics {
        let found = match &shared.create_topics {
            Some(create_topics) => {
                verify_topic_exists_or_is_creatable(shared, &producers.first, name, create_topics)
            }
            None => wait_for_topic(shared, &producers.first, name, &brokers_auto_create),
        };
        if let Err(failure) = found {
            // This update tells the caller of the test start which topic has failed.
            let destination = Some(name.clone());
            shared.mailbox.put(SinkUpdate::Blocked { destination, failure: failure.clone() });
            return Err(failure);
        }
    }
    Ok(producers)
}

/// Creates one producer, and waits for a broker to answer it.
fn connect_first_producer(
    shared: &Arc<Shared>,
    broker_wait: BrokerWait,
) -> Result<Producers, Failure> {
    let producer_count = 1;
    let deadline = Instant::now() + broker_wait.limit().unwrap_or(CONNECT_TIMEOUT);
    loop {
        let producers = Producers::new(shared, producer_count, Pace::Normal)?;
        let Err(failure) = wait_for_brokers(shared, &producers, deadline) else {
            return Ok(producers);
        };
        if !is_deferred_login(&failure) {
            return if broker_wait.is_required() { Err(failure) } else { Ok(producers) };
        }

        // Close the client during the backoff, because it would otherwise reconnect within about
        // 100 ms.
        drop(producers);
        // Sleep until `retry_at`. The loop is needed because `park_timeout` can return early.
        let retry_at = Instant::now() + LOGIN_BACKOFF;
        while let Some(remaining) = retry_at.checked_duration_since(Instant::now()) {
            thread::park_timeout(remaining);
        }

        // Give up if the next attempt would have at most one `LOGIN_BACKOFF` left before the
        // deadline. It could time out, and the operator would then see that timeout instead of the
        // refused login.
        if retry_at + LOGIN_BACKOFF >= deadline {
            return if broker_wait.is_required() {
                Err(failure)
            } else {
                Producers::new(shared, producer_count, Pace::Normal)
            };
        }
        // Forget the refusal, or `wait_for_brokers` would take it for the result of the next
        // attempt.
        *shared.client_failure.lock() = None;
    }
}

/// Whether a broker has refused a login only for now, as Amazon MSK does with "Too many connects".
fn is_deferred_login(failure: &Failure) -> bool {
    let has_code = |code: Code| failure.error_code() == Some(&*error::name(code));
    let is_login = has_code(Code::Authentication) || has_code(Code::SaslAuthenticationFailed);
    is_login && failure.class() == FailureClass::Transient
}

/// Waits until a broker answers, and records the cluster's identity. A failure that an operator
/// must fix ends the wait early, and so does a [temporarily refused login](is_deferred_login).
/// librdkafka retries all others until `deadline`.
fn wait_for_brokers(
    shared: &Shared,
    producers: &Producers,
    deadline: Instant,
) -> Result<(), Failure> {
    loop {
        // Polling runs librdkafka's error callback, which records what `shared.client_failure()`
        // returns below.
        producers.poll();
        if producers.first.client().fetch_cluster_id(CONNECT_POLL_INTERVAL).is_some() {
            shared.identify_cluster(producers.first.client());
            shared.mark_connected();
            return Ok(());
        }

        let failure = shared.client_failure();
        if let Some(failure) = &failure
            && (failure.class() == FailureClass::Fixable || is_deferred_login(failure))
        {
            return Err(failure.clone());
        }
        if Instant::now() >= deadline {
            let brokers = &shared.error_context.brokers;
            return Err(failure.unwrap_or_else(|| {
                Failure::transient(format!("no broker of `{brokers}` is responding"))
                    .code("_TIMED_OUT")
            }));
        }
    }
}

/// Verifies that a topic exists, and waits for one that may be new. A missing topic is accepted if
/// the brokers would create it on first use.
fn wait_for_topic(
    shared: &Shared,
    producer: &Producer,
    name: &str,
    brokers_auto_create: &LazyCell<bool, impl FnOnce() -> bool>,
) -> Result<(), Failure> {
    let deadline = Instant::now() + TOPIC_PROPAGATION_TIMEOUT;
    loop {
        let has_timed_out = Instant::now() >= deadline;
        match admin::look_up_topic(producer.client(), name) {
            Ok(TopicLookup::Exists(_)) => return Ok(()),
            Ok(TopicLookup::Refused(code)) if error::is_missing(code) && **brokers_auto_create => {
                return Ok(());
            }
            Ok(TopicLookup::Refused(code)) if has_timed_out || !error::is_missing(code) => {
                return Err(shared.error_context.topic_failure(name, code));
            }
            // The topic is still being created. That is no error, because the driver keeps
            // requesting its metadata.
            Ok(TopicLookup::Pending) if has_timed_out => return Ok(()),
            Err(code) if has_timed_out => {
                return Err(shared.error_context.client_failure(code, &code.to_string()));
            }
            // Wait before the next lookup, and run the producer's callbacks meanwhile.
            _ => producer.poll(TOPIC_POLL_INTERVAL),
        }
    }
}

/// Verifies that a topic exists, or that the brokers would let the relay create it with the
/// settings in `create_topics`.
fn verify_topic_exists_or_is_creatable(
    shared: &Shared,
    producer: &Producer,
    name: &str,
    create_topics: &CreateTopics,
) -> Result<(), Failure> {
    match admin::look_up_topic(producer.client(), name) {
        Ok(TopicLookup::Refused(code)) if error::is_missing(code) => {
            let admin = shared
                .create_admin_client()
                .map_err(|error| error::client_creation_failed(&error))?;
            let validate_only = true;
            admin.create(shared, name, create_topics, validate_only).map(drop)
        }
        Ok(TopicLookup::Refused(code)) => Err(shared.error_context.topic_failure(name, code)),
        Ok(_) => Ok(()),
        Err(code) => Err(shared.error_context.client_failure(code, &code.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_transient_login_failure_closes_the_client_for_a_backoff() {
        assert!(is_deferred_login(&Failure::transient("busy").code("_AUTHENTICATION")));
        assert!(!is_deferred_login(&Failure::fixable("denied").code("_AUTHENTICATION")));
        // A refused TCP connection needs no backoff, because the same client may still reach
        // another bootstrap server.
        assert!(!is_deferred_login(&Failure::transient("refused").code("_TRANSPORT")));
    }
}
