//! Starting: a connection that answers, the topics that routes name, then the driver's thread.

use std::cell::LazyCell;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::Producer as _;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::admin::{self, Admin, Lookup};
use super::driver::{ActivePool, Driver};
use super::error::{self, ErrorContext};
use super::login::Renewal;
use super::pool::Pool;
use super::producer::Producer;
use super::producers::Producers;
use super::shared::Shared;
use super::{KafkaSink, expiry_reader, properties};
use crate::config::{CreateTopics, KafkaConfig};
use crate::primitives::failure::{Class, Failure};
use crate::primitives::metrics::SinkMetrics;
use crate::sink::{Mailbox, Pace, Report};

/// How long brokers may take to answer for the first time.
const CONNECT: Duration = Duration::from_secs(10);

/// How long to wait after a broker has deferred a login. Amazon MSK limits the new connections per second.
const LOGIN_BACKOFF: Duration = Duration::from_secs(1);

/// How long a topic may take to spread through a cluster, or to be created by it.
const CREATE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Start<'a> {
    pub config: &'a KafkaConfig,
    /// The sink's name in the configuration.
    pub name: &'a str,
    /// What the broker shows us as, unless `client.id` is set.
    pub client_id: &'a str,
    /// Most bytes of unsettled events.
    pub window_bytes: usize,
    pub max_event_size: usize,
    /// Topics that routes name literally.
    pub topics: &'a [String],
    /// Whether this is only a trial: then nothing is created, and a topic may be missing that would be
    /// created, by us or by the brokers.
    pub is_trial: bool,
    /// Whether a broker must answer now: others would wait for it.
    pub needs_broker: bool,
    pub mailbox: Mailbox,
    pub metrics: SinkMetrics,
}

impl KafkaSink {
    /// Connects. A trial also looks the named topics up, and asks whether those that are missing could be created;
    /// otherwise the driver does so from now on, since one that is missing must not stop the others. Takes at most some
    /// 10 s, and a trial 20 s.
    ///
    /// # Errors
    ///
    /// Configuration: a property is wrong. If it needs a broker, Fixable: authentication or TLS refused; Transient: no
    /// broker answers. In a trial also Fixable: a named topic is missing, or not ours to use or to create.
    pub async fn start(start: Start<'_>) -> Result<Self, Failure> {
        // What we create ourselves, the brokers must not create with settings of theirs.
        let creates_nothing = start.is_trial || start.config.create_topics.is_some();
        let client = properties::client(start.config, start.client_id, creates_nothing);
        let shared = Arc::new(Shared {
            name: start.name.to_owned(),
            producer: properties::producer(&client, start.window_bytes, start.max_event_size),
            error_context: ErrorContext::of(start.config),
            cluster: OnceLock::new(),
            producer_expiry: Mutex::default(),
            login: Renewal::start(start.config, start.name),
            create_topics: start.config.create_topics.clone(),
            max_event_size: start.max_event_size,
            is_compressed: properties::is_compressed(&client),
            client,
            mailbox: start.mailbox,
            metrics: start.metrics,
            runtime: Handle::current(),
            topics: Mutex::default(),
            suspects: Mutex::default(),
            throttle_times: Mutex::default(),
            is_throttled: AtomicBool::new(false),
            unconfirmed_age: Mutex::default(),
            client_failure: Mutex::default(),
        });
        let connecting = Arc::clone(&shared);
        let topics = start.topics.to_vec();
        let is_trial = start.is_trial;
        let needs_broker = start.needs_broker;
        let min_producers = start.config.min_producers;
        let connect = move || connect(&connecting, &topics, is_trial, needs_broker, min_producers);
        let connected = tokio::task::spawn_blocking(connect).await;
        let producers = connected
            .map_err(|_| Failure::transient("the connection attempt was interrupted"))??;
        let failed = |error: io::Error| Failure::transient("cannot start a thread").cause(error);
        if !is_trial {
            expiry_reader::spawn(&shared, start.config.producer_expiry).map_err(failed)?;
        }
        let (alive, driver_exit) = oneshot::channel();
        let pool =
            Pool::new(start.config.max_producers, Instant::now()).with_min_size(producers.size());
        let active =
            Arc::new(Mutex::new(ActivePool { pool, producers: Some(Arc::new(producers)) }));
        let driver = Driver::new(Arc::clone(&shared), Arc::clone(&active));
        let run = move || {
            driver.run();
            // The sink may have given up waiting for it.
            alive.send(()).ok();
        };
        let thread = thread::Builder::new().name("kafka-driver".to_owned()).spawn(run);
        let driver = thread.map_err(failed)?.thread().clone();
        Ok(Self {
            shared,
            active,
            topics: Arc::default(),
            driver,
            rejection_report: 0,
            driver_exit,
        })
    }
}

/// Creates the first producers. A trial gets only one, on brokers that answer and have the named topics.
fn connect(
    shared: &Arc<Shared>,
    topics: &[String],
    is_trial: bool,
    needs_broker: bool,
    min_producers: usize,
) -> Result<Producers, Failure> {
    let producers = connect_first_producer(shared, needs_broker)?;
    if !is_trial {
        for name in topics {
            // So that the driver opens it before its first event comes.
            shared.add_topic(&Arc::from(name.as_str()));
        }
        if min_producers > 1 || producers.has_outdated_properties() {
            drop(producers);
            return Producers::new(shared, min_producers, Pace::SlowStart);
        }
        return Ok(producers);
    }
    let would_create = LazyCell::new(|| {
        let creates = |admin: Admin| admin.metadata().is_ok_and(|all| admin.creates_topics(&all));
        shared.admin().is_ok_and(creates)
    });
    for name in topics {
        let found = match &shared.create_topics {
            Some(how) => find_or_ask(shared, &producers.first, name, how),
            None => find_topic(shared, &producers.first, name, &would_create),
        };
        found.inspect_err(|failure| {
            let destination = Some(name.clone());
            let failure = failure.clone();
            shared.mailbox.put(Report::Blocked { destination, failure });
        })?;
    }
    Ok(producers)
}

/// Creates one producer, and waits for a broker to answer it. The lack of an answer is an error only with `needs_broker`.
fn connect_first_producer(shared: &Arc<Shared>, needs_broker: bool) -> Result<Producers, Failure> {
    let deadline = Instant::now() + CONNECT;
    loop {
        let producers = Producers::new(shared, 1, Pace::SlowStart)?;
        let Err(failure) = wait_for_brokers(shared, &producers, deadline) else {
            return Ok(producers);
        };
        if !is_deferred_login(&failure) {
            return if needs_broker { Err(failure) } else { Ok(producers) };
        }

        // An open client would reconnect within about 100 ms.
        drop(producers);
        let retry_at = Instant::now() + LOGIN_BACKOFF;
        while let Some(remaining) = retry_at.checked_duration_since(Instant::now()) {
            thread::park_timeout(remaining);
        }

        // The last attempt needs time to get an answer, or its failure would hide this one.
        if retry_at + LOGIN_BACKOFF >= deadline {
            return if needs_broker {
                Err(failure)
            } else {
                Producers::new(shared, 1, Pace::SlowStart)
            };
        }
        *shared.client_failure.lock() = None;
    }
}

/// Whether a broker has refused a login only for now, as Amazon MSK does with "Too many connects".
fn is_deferred_login(failure: &Failure) -> bool {
    let has_code = |code: Code| failure.peer_code() == Some(&*error::name(code));
    let is_login = has_code(Code::Authentication) || has_code(Code::SaslAuthenticationFailed);
    is_login && failure.class() == Class::Transient
}

/// Waits for the first answer. The client retries all transient failures meanwhile, except for a deferred login.
fn wait_for_brokers(
    shared: &Shared,
    producers: &Producers,
    deadline: Instant,
) -> Result<(), Failure> {
    loop {
        producers.poll();
        if producers.first.client().fetch_cluster_id(Duration::from_millis(50)).is_some() {
            shared.identify_cluster(producers.first.client());
            shared.connected();
            return Ok(());
        }
        let failure = shared.client_failure();
        if let Some(failure) = &failure
            && (failure.class() == Class::Fixable || is_deferred_login(failure))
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

/// Waits for a topic. One that is missing is left for later if the brokers `would_create` it.
fn find_topic(
    shared: &Shared,
    producer: &Producer,
    name: &str,
    would_create: &LazyCell<bool, impl FnOnce() -> bool>,
) -> Result<(), Failure> {
    let deadline = Instant::now() + CREATE;
    loop {
        let is_late = Instant::now() >= deadline;
        match admin::look(producer.client(), name) {
            Ok(Lookup::Exists(_)) => return Ok(()),
            Ok(Lookup::Refused(code)) if error::is_missing(code) && **would_create => return Ok(()),
            Ok(Lookup::Refused(code)) if is_late || !error::is_missing(code) => {
                return Err(shared.error_context.topic(name, code));
            }
            // The driver goes on asking.
            Ok(Lookup::Pending) if is_late => return Ok(()),
            Err(code) if is_late => {
                return Err(shared.error_context.client(code, &code.to_string()));
            }
            _ => producer.poll(Duration::from_millis(100)),
        }
    }
}

/// Looks for a topic, and asks whether it could be created, as `how` says, if it is missing.
fn find_or_ask(
    shared: &Shared,
    producer: &Producer,
    name: &str,
    how: &CreateTopics,
) -> Result<(), Failure> {
    match admin::look(producer.client(), name) {
        Ok(Lookup::Refused(code)) if error::is_missing(code) => {
            let admin = shared.admin().map_err(|error| error::creation(&error))?;
            admin.create(shared, name, how, true).map(drop)
        }
        Ok(Lookup::Refused(code)) => Err(shared.error_context.topic(name, code)),
        Ok(_) => Ok(()),
        Err(code) => Err(shared.error_context.client(code, &code.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_transient_login_failure_closes_the_client_for_a_backoff() {
        assert!(is_deferred_login(&Failure::transient("busy").code("_AUTHENTICATION")));
        assert!(!is_deferred_login(&Failure::fixable("denied").code("_AUTHENTICATION")));
        // Another bootstrap server may answer.
        assert!(!is_deferred_login(&Failure::transient("refused").code("_TRANSPORT")));
    }
}
