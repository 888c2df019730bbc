//! RabbitMQ, through lapin.
//!
//! ```text
//!  relay ── enqueue, seal ─▶ RabbitMqSink ── inbox ─▶ driver ── publish ─▶ lapin ─▶ broker
//!    ▲                                                  │ ▲                 │
//!    └──────────── Mailbox ◀── outcomes ────────────────┘ └──── confirms ◀──┘
//! ```
//!
//! The driver is a task that owns the connection. It publishes in the order of the hand-over, with
//! up to [`WINDOW`](shared::WINDOW) messages unconfirmed, and reports how each ended. An event that is
//! returned comes back alone. What ends a channel or a connection ends what was out on it: everything
//! unsettled is then handed over again, in order. lapin never reconnects by itself, and what it keeps
//! to itself is read from its socket (`tap`).

mod connect;
mod create;
mod destinations;
mod driver;
mod error;
mod gates;
mod link;
mod message;
mod nacks;
mod probe;
mod publish;
mod runtime;
mod serve;
mod shared;
mod tap;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::connect::{Connector, FRAME_MAX};
use self::driver::Driver;
use self::message::{AmqpMessage, MessageLimits};
use self::shared::Shared;
use super::{DeliveryId, Lane, Lanes, Mailbox, Outcome, Report, SinkClient, TrialDetails};
use crate::config::RabbitMqConfig;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::metrics::SinkMetrics;
use crate::routing::{Destination, RoutedEvent};

/// How many events change hands at once.
const BATCH: usize = 64;

/// RabbitMQ blocks publishers only during a memory or disk alarm.
pub const ALARM_FIX: &str = "clear the alarm, which `rabbitmq-diagnostics alarms` shows: free disk space or memory on that node, \
                             for example by consuming its queues; publishing then resumes automatically";

/// A running RabbitMQ sink.
pub struct RabbitMqSink {
    name: String,
    shared: Arc<Shared>,
    gathered: Vec<AmqpMessage>,
    /// Nothing was handed over since everything was given back.
    is_given_back: bool,
    max_unsettled_per_key: usize,
    driver: Option<JoinHandle<()>>,
    missing: Vec<String>,
}

/// Everything that a RabbitMQ sink is started with.
#[derive(Debug)]
pub struct Start<'a> {
    /// `rabbitmq: …`
    pub config: &'a RabbitMqConfig,
    /// The sink's name in the configuration.
    pub name: &'a str,
    /// What the broker shows the connection as.
    pub connection_name: &'a str,
    /// Exchanges that are named literally in routes.
    pub exchanges: &'a [String],
    /// Queues that are named literally in routes to the default exchange.
    pub queues: &'a [String],
    /// Whether this is only a trial, which creates nothing.
    pub is_trial: bool,
    /// Whether a server must answer now: others would wait for it.
    pub needs_broker: bool,
    /// Where reports go.
    pub mailbox: Mailbox,
    /// The sink's metrics.
    pub metrics: SinkMetrics,
}

impl RabbitMqSink {
    /// Connects to the first server that lets us, and looks for the named exchanges, or creates them if the
    /// configuration says how. Takes at most 10 s a server, and 5 s a question about an exchange.
    ///
    /// # Errors
    ///
    /// If it needs a server, Fixable: login, virtual host or TLS refused; Transient: no server answers. In a trial also
    /// Fixable: a named exchange is missing, or not ours to create.
    pub async fn start(start: Start<'_>) -> Result<Self, Failure> {
        let Start { config, name, mailbox, metrics, .. } = start;
        let mut connector = Connector::new(config, start.connection_name);
        let link = match connector.connect().await {
            Err(failure) if start.needs_broker => return Err(failure),
            connected => connected,
        };
        let mut missing = Vec::new();
        if let Ok(link) = &link {
            let found = match &config.create {
                Some(how) => {
                    let (exchanges, queues) = (start.exchanges, start.queues);
                    link.broker.create_all(how, exchanges, queues, start.is_trial).await
                }
                None => link.broker.find_exchanges(start.exchanges).await.map(|()| Vec::new()),
            };
            match found {
                Ok(found) => missing = found,
                Err((destination, failure)) if start.is_trial => {
                    mailbox.put(Report::Blocked { destination, failure: failure.clone() });
                    return Err(failure);
                }
                // It must not stop the others, and is tried again with its first event.
                Err((_, failure)) => {
                    let fix = failure.known_fix().unwrap_or("");
                    tracing::warn!(sink = name, %failure, fix, "a destination is unavailable; its events will wait");
                }
            }
        }
        let unknown = || MessageLimits::new(FRAME_MAX, None, config.max_message_size);
        let limits = link.as_ref().map_or_else(|_| unknown(), |link| link.broker.limits);
        let shared = Arc::new(Shared::new(mailbox, limits));
        if link.is_err() {
            shared.close();
        }
        let driver = Driver::new(name, Arc::clone(&shared), metrics, connector, config);
        Ok(Self {
            name: name.to_owned(),
            shared,
            gathered: Vec::with_capacity(BATCH),
            is_given_back: false,
            max_unsettled_per_key: config.max_unsettled_per_key,
            driver: Some(tokio::spawn(driver.run(link))),
            missing,
        })
    }
}

impl SinkClient for RabbitMqSink {
    fn lanes(&self) -> Lanes {
        Lanes::Fixed(self.max_unsettled_per_key)
    }

    fn trial_details(&self) -> TrialDetails {
        TrialDetails {
            missing: self.missing.clone(),
            largest: Some(self.shared.limits().body),
            warnings: Vec::new(),
        }
    }

    /// Takes one event if there is room, without waiting. What can never be a message is reported as
    /// rejected.
    fn enqueue(&mut self, id: DeliveryId, _: Lane, event: &RoutedEvent) -> bool {
        let Some(limits) = self.shared.room(self.gathered.len()) else { return false };
        match AmqpMessage::new(id, event, &limits) {
            Ok(message) => {
                self.is_given_back = false;
                self.gathered.push(message);
                if self.gathered.len() >= BATCH {
                    self.seal();
                }
            }
            Err(unfit) => {
                let destination = event.destination.name();
                let destination = Destination::label(&destination);
                let id_text = String::from_utf8_lossy(&event.id);
                let message =
                    format!("event `{id_text}` cannot be published to `{destination}`: {unfit}");
                let failure = Failure::new(Class::Poison, message).code("limit");
                self.shared.mailbox.outcome(id, Outcome::Rejected(failure));
            }
        }
        true
    }

    /// Lets the driver have what was taken.
    fn seal(&mut self) {
        if !self.gathered.is_empty() {
            self.shared.fill(&mut self.gathered);
        }
    }

    /// What took no messages is tried with the next one.
    fn hurry(&mut self) {
        self.shared.hurries.store(true, Ordering::Release);
    }

    /// Gives everything back that is out. Nothing is taken until the broker has dealt with it, or another
    /// connection stands.
    fn give_back(&mut self) {
        self.gathered.clear();
        if !std::mem::replace(&mut self.is_given_back, true) {
            self.shared.give_back();
        }
    }

    /// Gives what was handed over `grace` to be confirmed, and closes.
    fn stop(mut self: Box<Self>, grace: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.seal();
            self.shared.stop(Instant::now() + grace);
            let Some(mut driver) = self.driver.take() else { return };
            // The driver keeps to its time; a runtime that is too busy may not.
            let patience = grace + Duration::from_secs(2);
            match tokio::time::timeout(patience, &mut driver).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::error!(sink = self.name, %error, "the sink's task failed");
                }
                Err(_) => driver.abort(),
            }
        })
    }
}

impl Drop for RabbitMqSink {
    fn drop(&mut self) {
        self.shared.stop(Instant::now());
    }
}

impl fmt::Debug for RabbitMqSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMqSink").field("name", &self.name).finish_non_exhaustive()
    }
}
