//! RabbitMQ, through lapin.
//!
//! ```text
//!  relay ── enqueue, seal ─▶ state ── actions ─▶ driver ── publish ─▶ lapin ─▶ broker
//!    ▲                        │ ▲                  │ ▲                  │
//!    └─── Mailbox ◀─ reports ─┘ └───── events ─────┘ └──── confirms ────┘
//! ```
//!
//! [`state`] makes the decisions, and the [`driver`] task owns the connection. Messages are published in order, with up to
//! [`WINDOW`] unconfirmed. lapin never reconnects automatically, and [`tap`] reads from its socket what it does not expose.

mod channel;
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
mod protocol;
mod runtime;
mod state;
mod tap;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::connect::{Connector, FRAME_MAX};
use self::destinations::Destinations;
use self::driver::{Driver, StateHandle};
use self::message::{AmqpMessage, MessageLimits};
use self::protocol::{BrokerEvent, Command};
use self::state::{PublishSettings, PublishState, WINDOW};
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
    handle: Arc<StateHandle>,
    gathered: Vec<AmqpMessage>,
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
                    let exchanges = start.exchanges;
                    let queues = start.queues;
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
        let settings = PublishSettings {
            window: WINDOW,
            confirm_timeout: config.confirm_timeout,
            is_pipelined: config.max_unsettled_per_key > 1,
        };
        let destinations = Destinations::new(name, config.create.clone());
        let now = Instant::now();
        let mut state = PublishState::new(settings, limits, destinations, now);
        let link = link.map_err(|it| state.on_event(BrokerEvent::ConnectionLost(it), now)).ok();
        let handle =
            Arc::new(StateHandle { state: Mutex::new(state), mailbox, changed: Notify::new() });
        let driver =
            Driver { sink: name.to_owned(), handle: Arc::clone(&handle), metrics, connector };
        Ok(Self {
            name: name.to_owned(),
            handle,
            gathered: Vec::with_capacity(BATCH),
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
            largest: Some(self.handle.state.lock().limits().body),
            ..TrialDetails::default()
        }
    }

    /// Takes one event if there is room, without waiting. What can never be a message is reported as
    /// rejected.
    fn enqueue(&mut self, id: DeliveryId, _: Lane, event: &RoutedEvent) -> bool {
        let batch = self.gathered.len();
        let taken = self.handle.mailbox.taken();
        let Some(limits) = self.handle.state.lock().admit(batch, taken) else { return false };
        match AmqpMessage::new(id, event, &limits) {
            Ok(message) => {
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
                self.handle.mailbox.outcome(id, Outcome::Rejected(failure));
            }
        }
        true
    }

    /// Lets the driver have what was taken.
    fn seal(&mut self) {
        if !self.gathered.is_empty() {
            self.handle.state.lock().accept(&mut self.gathered, self.handle.mailbox.taken());
            self.handle.changed.notify_one();
        }
    }

    /// What took no messages is tried with the next one.
    fn hurry(&mut self) {
        self.handle.submit(Command::RetryNow);
    }

    /// Gives everything back that is out. Nothing is taken until the broker has dealt with it, or another
    /// connection stands.
    fn give_back(&mut self) {
        self.gathered.clear();
        self.handle.submit(Command::Withdraw);
    }

    /// Gives what was handed over `grace` to be confirmed, and closes.
    fn stop(mut self: Box<Self>, grace: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.seal();
            self.handle.submit(Command::Stop(Instant::now() + grace));
            let Some(mut driver) = self.driver.take() else { return };
            // The driver keeps to its time; a runtime that is too busy may not.
            match tokio::time::timeout(grace + Duration::from_secs(2), &mut driver).await {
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
        self.handle.submit(Command::Stop(Instant::now()));
    }
}

impl fmt::Debug for RabbitMqSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMqSink").field("name", &self.name).finish_non_exhaustive()
    }
}
