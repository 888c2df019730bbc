//! Publishes events to RabbitMQ through the AMQP client lapin. This file is the side of the sink
//! that the relay calls.
//!
//! ```text
//!  relay ── event batches ─▶ state ── actions ─▶ driver ── publish ─▶ lapin ─▶ broker
//!    ▲                        │ ▲                  │ ▲                  │
//!    └─── Mailbox ◀─ updates ─┘ └───── events ─────┘ └──── confirms ────┘
//! ```
//!
//! [`state`] makes the decisions, and the [`driver`] task owns the connection. Messages are
//! published in order, and only a limited number may await their publisher confirms. The driver
//! reconnects, never lapin. [`tap`] parses the incoming bytes for what lapin does not expose: the
//! server's properties, and which messages were returned as unroutable.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Destination | An exchange together with a routing key |
//! | Default exchange | The exchange with an empty name, which always exists. It routes a message to the queue that its routing key names |
//! | Shared channel | The AMQP channel on which messages are normally published |
//! | Publish probe, or probe | One message on a separate channel, which tests its destination. An error there harms no other message. Only one probe runs at a time |
//! | Confirm | The broker's ack or nack of a message (a publisher confirm). It is unrelated to the relay's confirmed position |
//! | Return | The broker's notice that it could not route a message. The broker then still acks that message |
//! | Passive declaration | A declaration that only checks whether an exchange or queue exists |
//! | Envelope | A message's exchange, routing key and ID, which identify it in a return |
//! | Greeting | The server's `connection.start` frame, with its version and SASL mechanisms |
//!
//! # Other submodules
//!
//! - `channel` publishes on the shared channel, and collects the confirms.
//! - `connect` opens the socket and logs in.
//! - `create` declares missing exchanges, queues and bindings, if the sink has a `create` section.
//! - `credentials` renews an expiring token, and tells an expired secret from a missing permission.
//! - `delay_gate` withholds the messages with a delay whose return could not be interpreted.
//! - `delayed` finds out whether an exchange has stored a returned message for later.
//! - `deleted_exchanges` reports a used exchange that has to be created again.
//! - `destinations` tracks which destinations accept messages, and which must be tested first.
//! - `error` converts AMQP errors into failures with fixes.
//! - `link` wraps an open connection, and opens its channels.
//! - `message` converts an event to an AMQP message, and checks its size.
//! - `nacks` slows down publishing to destinations that answer with a nack.
//! - `probe` runs a publish probe.
//! - `protocol` defines the inputs and outputs of `state`.
//! - `quarantine` keeps messages away from a failing exchange or destination during its backoff.
//! - `runtime` adapts tokio to lapin's runtime traits.
//! - `topology_fixes` words the fixes for a missing exchange, binding or queue.

mod channel;
mod connect;
mod create;
mod credentials;
mod delay_gate;
mod delayed;
mod deleted_exchanges;
mod destinations;
mod driver;
mod error;
mod link;
mod message;
mod nacks;
mod probe;
mod protocol;
mod quarantine;
mod runtime;
mod state;
mod tap;
mod topology_fixes;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pgoutbox_config::RabbitMqConfig;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log;
use pgoutbox_primitives::metrics::SinkMetrics;
use pgoutbox_routing::{Destination, RouteIndex, RoutedEvent};
use pgoutbox_sink::{
    BrokerWait, Capabilities, DeliveryId, Lane, LaneLimit, Mailbox, Outcome, Recall, SessionNews,
    SinkClient, SinkDiagnostics, SinkUpdate, TestStartDetails, TopicLosses,
};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::connect::{Connector, MAX_FRAME_BYTES};
use self::deleted_exchanges::DeletedExchanges;
use self::destinations::Destinations;
use self::driver::{Driver, StateHandle};
use self::message::{AmqpMessage, MessageLimits};
use self::protocol::{BrokerEvent, Command};
use self::state::{MAX_MESSAGES_IN_FLIGHT, PublishSettings, PublishState};
pub use self::topology_fixes::TopologyFixes;

/// The most messages that are collected before they are passed to the driver, which saves it a
/// wake-up for each.
const MAX_BATCH_MESSAGES: usize = 64;

/// How long after the grace period of a stop the driver's task is aborted.
const STOP_MARGIN: Duration = Duration::from_secs(2);

/// The fix for a blocked connection. RabbitMQ blocks publishers only during a memory or disk alarm.
pub const ALARM_FIX: &str = "clear the alarm, which `rabbitmq-diagnostics alarms` shows: free disk space or memory on that node, \
                             for example by consuming its queues; publishing then resumes automatically";

pub struct RabbitMqSink {
    name: String,
    /// The state machine and the mailbox, which the driver shares.
    handle: Arc<StateHandle>,
    /// The messages that were accepted, but not yet passed to the driver.
    pending_batch: Vec<AmqpMessage>,
    /// How many events of one ordering key may await their confirms at once.
    max_unsettled_per_key: usize,
    /// The driver's task. It is `None` once the sink is stopping.
    driver: Option<JoinHandle<()>>,
    /// Descriptions of the exchanges and queues that were missing at the start, and that the sink
    /// is configured to create.
    missing: Vec<String>,
    dropping_routes: Vec<RouteIndex>,
    losses: TopicLosses,
}

/// The arguments of [`RabbitMqSink::start`].
#[derive(Debug)]
pub struct RabbitMqStartOptions<'a> {
    pub config: &'a RabbitMqConfig,
    /// The sink's name in the configuration.
    pub name: &'a str,
    /// The name under which the broker lists the connection.
    pub connection_name: &'a str,
    /// The exchanges that routes name without placeholders.
    pub exchanges: &'a [String],
    /// The queues that routes address directly, through RabbitMQ's default exchange, and whose
    /// names have no placeholders.
    pub queues: &'a [String],
    /// The routes that have `unroutable: drop`.
    pub dropping_routes: Vec<RouteIndex>,
    /// Where the sink lists the exchanges that it had to create again.
    pub losses: TopicLosses,
    /// Whether this is a test start, which fails if a destination is unusable.
    pub is_dry_run: bool,
    pub broker_wait: BrokerWait,
    pub mailbox: Mailbox,
    pub metrics: SinkMetrics,
}

impl RabbitMqSink {
    /// Connects to the first server that accepts the login, and starts the driver. Also verifies
    /// that `options.exchanges` exist, or creates them if `create` is configured.
    ///
    /// # Errors
    ///
    /// | Class | Cause |
    /// |---|---|
    /// | `Fixable` | With [`BrokerWait::Required`], the login, the virtual host or the TLS handshake was refused |
    /// | `Fixable` | In a test start, a named exchange is missing, or the user may not create it |
    /// | `Transient` | With [`BrokerWait::Required`], no server has answered |
    pub async fn start(options: RabbitMqStartOptions<'_>) -> Result<Self, Failure> {
        let RabbitMqStartOptions {
            config, name, mailbox, metrics, dropping_routes, losses, ..
        } = options;
        let deleted = DeletedExchanges::new(name, &config.servers, losses.clone(), mailbox.clone());
        let mut connector =
            Connector::new(config, options.connection_name, options.is_dry_run, deleted.clone());
        let link = match options.broker_wait.attempt(Box::pin(connector.connect())).await {
            Err(failure) if options.broker_wait.is_required() => return Err(failure),
            connected => connected,
        };

        let mut missing = Vec::new();
        if let Ok(link) = &link {
            let checked = match &config.create {
                Some(create) => {
                    let exchanges = options.exchanges;
                    let queues = options.queues;
                    link.broker.create_all(create, exchanges, queues, options.is_dry_run).await
                }
                None => {
                    // Without `create`, the list of objects to create is empty, and a missing
                    // exchange is an error.
                    link.broker.verify_exchanges_exist(options.exchanges).await.map(|()| Vec::new())
                }
            };
            match checked {
                Ok(missing_objects) => missing = missing_objects,
                Err((destination, failure)) if options.is_dry_run => {
                    // The caller learns from this update which destination has failed.
                    mailbox.put(SinkUpdate::Blocked { destination, failure: failure.clone() });
                    return Err(failure);
                }
                // One destination must not stop the others. It is tried again when its first event
                // arrives.
                Err((_, failure)) => {
                    let fix = failure.known_fix().unwrap_or("");
                    log::warn!(sink = name, %failure, fix, "a destination is unavailable; its events will wait");
                }
            }
        }

        let limits = match &link {
            Ok(link) => link.broker.limits,
            Err(_) => {
                // No server has announced its version, so use the configured or default size limits
                // until one connects.
                let server_properties = None;
                MessageLimits::new(MAX_FRAME_BYTES, server_properties, config.max_message_size)
            }
        };
        let settings = PublishSettings {
            max_in_flight: MAX_MESSAGES_IN_FLIGHT,
            confirm_timeout: config.confirm_timeout,
        };

        let destinations = Destinations::new(name, config.create.clone(), deleted);
        let now = Instant::now();
        let mut state = PublishState::new(settings, limits, destinations, mailbox.clone(), now);
        let link = match link {
            Ok(link) => Some(link),
            Err(failure) => {
                // This makes the driver reconnect.
                state.on_event(BrokerEvent::ConnectionLost(failure), now);
                None
            }
        };

        let handle =
            Arc::new(StateHandle { state: Mutex::new(state), mailbox, changed: Notify::new() });
        let driver =
            Driver { sink: name.to_owned(), handle: Arc::clone(&handle), metrics, connector };
        Ok(Self {
            name: name.to_owned(),
            handle,
            pending_batch: Vec::with_capacity(MAX_BATCH_MESSAGES),
            max_unsettled_per_key: config.max_unsettled_per_key,
            driver: Some(tokio::spawn(driver.run(link))),
            missing,
            dropping_routes,
            losses,
        })
    }
}

impl SinkClient for RabbitMqSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities::streaming(LaneLimit::Fixed(self.max_unsettled_per_key))
    }

    fn status(&self) -> SinkDiagnostics {
        let test_start = TestStartDetails {
            missing: self.missing.clone(),
            max_body_bytes: Some(self.handle.state.lock().limits().max_body_bytes),
            ..TestStartDetails::default()
        };
        SinkDiagnostics {
            recreated_exchanges: self.losses.recent(&self.name),
            exchanges_recreated_at: self.losses.first_recent_at(&self.name),
            test_start,
            ..SinkDiagnostics::default()
        }
    }

    /// Accepts one event without waiting, or returns false if there is no room. An event that can
    /// never be a valid AMQP message is accepted, and immediately reported as rejected.
    fn enqueue(&mut self, id: DeliveryId, lane: Lane, event: &RoutedEvent) -> bool {
        let Some(limits) = self.handle.state.lock().admit(self.pending_batch.len()) else {
            return false;
        };

        match AmqpMessage::new(id, lane, event, &limits, &self.dropping_routes) {
            Ok(message) => {
                self.pending_batch.push(message);
                if self.pending_batch.len() >= MAX_BATCH_MESSAGES {
                    self.end_batch();
                }
            }
            Err(reason) => {
                let destination = event.destination.name();
                let destination = Destination::label(&destination);
                let id_text = String::from_utf8_lossy(&event.id);
                let message =
                    format!("event `{id_text}` cannot be published to `{destination}`: {reason}");
                let failure = Failure::new(FailureClass::Poison, message).code("limit");
                self.handle.mailbox.put_outcome(id, Outcome::Rejected(failure));
            }
        }
        true
    }

    /// Passes the pending batch to the state machine, and wakes the driver to publish it.
    fn end_batch(&mut self) {
        if !self.pending_batch.is_empty() {
            // `accept` empties the batch.
            self.handle.state.lock().accept(&mut self.pending_batch);
            self.handle.changed.notify_one();
        }
    }

    fn inform(&mut self, news: SessionNews<'_>) {
        if matches!(news, SessionNews::RetryRequested) {
            self.handle.submit(Command::RetryNow);
        }
    }

    /// Ignores stalls, which the confirm timeout ends.
    fn recall(&mut self, reason: Recall) {
        if reason != Recall::Stalled {
            self.end_batch();
            self.handle.submit(Command::Recall(reason));
        }
    }

    /// Waits up to `grace` for the confirms of the accepted events, and closes the connection.
    fn stop(mut self: Box<Self>, grace: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.end_batch();
            self.handle.submit(Command::Stop(Instant::now() + grace));
            let Some(mut driver) = self.driver.take() else { return };
            // The driver exits by its deadline, but an overloaded runtime may delay it.
            match tokio::time::timeout(grace + STOP_MARGIN, &mut driver).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    log::error!(sink = self.name, %error, "the sink's task failed");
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
