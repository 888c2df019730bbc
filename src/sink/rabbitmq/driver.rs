//! Owns the connection: [serves](super::serve) it, and opens another channel or connection when one ends.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lapin::Error;
use tokio::time::{Instant, sleep, timeout};

use super::connect::Connector;
use super::destinations::Destinations;
use super::error;
use super::link::Link;
use super::message::AmqpMessage;
use super::probe::Probe;
use super::publish::Unconfirmed;
use super::shared::Shared;
use crate::config::{CreateExchanges, RabbitMqConfig};
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::metrics::SinkMetrics;
use crate::sink::Report;

/// An attempt to connect again may take this long before the lost connection is reported; one that fails is
/// reported at once.
const SOON: Duration = Duration::from_secs(1);

/// First pause before another attempt.
const FIRST: Duration = Duration::from_millis(100);

/// The driver's task.
pub(super) struct Driver {
    pub(super) name: String,
    pub(super) shared: Arc<Shared>,
    pub(super) metrics: SinkMetrics,
    connector: Connector,
    pub(super) destinations: Destinations,
    /// How to create what is missing, if that is our task.
    pub(super) create: Option<Arc<CreateExchanges>>,
    /// How long confirms may take.
    pub(super) confirm_timeout: Duration,
    /// Nothing could be confirmed before this.
    pub(super) confirms_since: Instant,
    pub(super) probe: Option<Probe>,
    /// Ends of channels and connections since the last acknowledgement.
    pub(super) fruitless: u32,
    pub(super) inbox: Vec<AmqpMessage>,
    /// Wait for the probe under way.
    pub(super) waiting: VecDeque<AmqpMessage>,
    /// Whether what comes later waits behind them.
    pub(super) keeps_behind: bool,
    pub(super) reports: Vec<Report>,
    /// The relay has everything back, and how it ends is of no interest.
    pub(super) is_emptying: bool,
}

/// Why nothing more can be published on a channel.
pub(super) enum Interruption {
    /// Only the channel ended; what was out on it.
    Channel(Error, Vec<Unconfirmed>),
    /// The connection ended.
    Connection(Failure),
}

impl Driver {
    pub(super) fn new(
        name: &str,
        shared: Arc<Shared>,
        metrics: SinkMetrics,
        connector: Connector,
        config: &RabbitMqConfig,
    ) -> Self {
        Self {
            name: name.to_owned(),
            shared,
            metrics,
            connector,
            destinations: Destinations::new(name, config.create.clone()),
            create: config.create.clone().map(Arc::new),
            confirm_timeout: config.confirm_timeout,
            confirms_since: Instant::now(),
            probe: None,
            fruitless: 0,
            inbox: Vec::new(),
            waiting: VecDeque::new(),
            keeps_behind: config.max_unsettled_per_key > 1,
            reports: Vec::new(),
            is_emptying: false,
        }
    }

    /// Runs until the sink is stopped.
    pub(super) async fn run(mut self, connected: Result<Link, Failure>) {
        let shared = Arc::clone(&self.shared);
        let mut link = match connected {
            Ok(link) => link,
            Err(failure) => {
                let link = tokio::select! {
                    link = self.reconnect(failure) => link,
                    _ = shared.stopped() => return,
                };
                shared.reopen(link.broker.limits);
                link
            }
        };
        shared.mailbox.set_connected(true);
        while let Some(lost) = self.serve(&mut link).await {
            shared.close();
            self.probe = None;
            self.waiting.clear();
            link = tokio::select! {
                link = self.recover(link, lost) => link,
                _ = shared.stopped() => return shared.mailbox.set_connected(false),
            };
            // The relay hands over everything again that is not settled.
            shared.reopen(link.broker.limits);
        }
        shared.mailbox.set_connected(false);
        link.close().await;
    }

    /// Opens another channel or, where the connection is lost, another connection, however long that takes.
    async fn recover(&mut self, mut link: Link, lost: Interruption) -> Link {
        let failure = match lost {
            Interruption::Connection(failure) => failure,
            Interruption::Channel(error, out) => {
                let (code, unconfirmed) = (error::reply_code(&error), out.len());
                tracing::warn!(
                    sink = self.name, code, %error, unconfirmed, "RabbitMQ closed the channel"
                );
                let is_about_message = error::is_about_message(&error);
                self.destinations.suspect(is_about_message, &out, Instant::now());
                if self.fruitless > 0 {
                    sleep(pause(self.fruitless, Class::Transient)).await;
                }
                self.fruitless = self.fruitless.saturating_add(1);
                match link.reopen().await {
                    Ok(()) => return link,
                    Err(error) => link.broker.site.connection(&error),
                }
            }
        };
        drop(link);
        self.reconnect(failure).await
    }

    async fn reconnect(&mut self, mut failure: Failure) -> Link {
        let mailbox = &self.shared.mailbox;
        let blocked = |failure: &Failure| {
            mailbox.put(Report::Blocked { destination: None, failure: failure.clone() });
        };
        mailbox.set_connected(false);
        tracing::warn!(sink = self.name, %failure, "reconnecting to RabbitMQ");
        self.connector.turn();
        loop {
            self.fruitless = self.fruitless.saturating_add(1);
            sleep(pause(self.fruitless, failure.class())).await;
            let mut connecting = pin!(self.connector.connect());
            let connected = match timeout(SOON, &mut connecting).await {
                Ok(connected) => connected,
                Err(_) => {
                    blocked(&failure);
                    connecting.await
                }
            };
            match connected {
                Ok(link) => {
                    mailbox.set_connected(true);
                    mailbox.put(Report::Unblocked { destination: None });
                    self.metrics.reconnects.inc();
                    return link;
                }
                Err(failed) => failure = failed,
            }
            blocked(&failure);
        }
    }
}

/// How long to wait before the next of so many attempts.
fn pause(attempts: u32, class: Class) -> Duration {
    // The fault goes away by itself, or an operator is waited for.
    let longest = Duration::from_secs(if class == Class::Transient { 5 } else { 30 });
    Pauses { first: FIRST, longest }.after(attempts.saturating_sub(1))
}
