//! Runs the RabbitMQ sink's background task, which owns the connection.
//!
//! The state machine [`PublishState`] makes all decisions. This task carries out its actions
//! through lapin, and passes it the broker's responses as [`BrokerEvent`]s. The state is never
//! locked across an `await`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use pgoutbox_primitives::log;
use pgoutbox_primitives::metrics::SinkMetrics;
use pgoutbox_primitives::sabotage;
use pgoutbox_sink::Mailbox;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::channel::PublishChannel;
use super::connect::Connector;
use super::link::Link;
use super::protocol::{Action, BrokerEvent, Command};
use super::state::PublishState;

/// A reconnection that takes less than this is not reported as an outage.
const SLOW_RECONNECT_THRESHOLD: Duration = Duration::from_secs(1);

/// The state machine and the mailbox, which the relay's calls to the sink share with the driver.
#[derive(Debug)]
pub(super) struct StateHandle {
    pub(super) state: Mutex<PublishState>,
    pub(super) mailbox: Mailbox,
    /// Wakes the driver.
    pub(super) changed: Notify,
}

impl StateHandle {
    /// Runs `change` on the locked state with the current time. The resulting updates are put into
    /// the mailbox under the same lock, which keeps them in order.
    fn update<T>(&self, change: impl FnOnce(&mut PublishState, Instant) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state, Instant::now());
        state.flush();
        result
    }

    /// Applies a command from the relay, and wakes the driver.
    pub(super) fn submit(&self, command: Command) {
        self.update(|state, now| state.on_command(command, now));
        self.changed.notify_one();
    }

    /// Runs `work` to completion, or cancels it and returns `None` if the sink is stopped first.
    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        // The state has a deadline only once a stop was requested.
        while self.state.lock().stop_deadline().is_none() {
            tokio::select! {
                result = &mut work => return Some(result),
                () = self.changed.notified() => {}
            }
        }
        None
    }
}

pub(super) struct Driver {
    /// The sink's name, for the log.
    pub(super) sink: String,
    pub(super) handle: Arc<StateHandle>,
    pub(super) metrics: SinkMetrics,
    pub(super) connector: Connector,
}

impl Driver {
    /// Runs until the sink is stopped. `link` is the initial connection and its channel, or `None`
    /// if connecting has failed.
    pub(super) async fn run(mut self, link: Option<Link>) {
        let handle = Arc::clone(&self.handle);
        handle.mailbox.set_connected(link.is_some());
        let mut channel = link.map(PublishChannel::new);
        let mut events = Vec::new();
        let mut actions = Vec::new();

        'running: loop {
            sabotage::panic_if_requested("rabbitmq_driver");
            let stop_deadline = handle.update(|state, now| {
                for event in events.drain(..) {
                    state.on_event(event, now);
                }
                state.next_actions(now, &mut actions);
                state.stop_deadline()
            });

            for action in actions.drain(..) {
                match (action, &mut channel) {
                    (Action::Publish(tag, message), Some(channel)) => channel.publish(tag, message),
                    (Action::Probe(message, failed_probe_count), Some(channel)) => {
                        channel.probe(message, failed_probe_count);
                    }
                    (Action::InspectExchange(inspection), Some(channel)) => {
                        channel.inspect(inspection);
                    }
                    (Action::OpenChannel(delay), Some(channel)) => {
                        let Some(event) = handle.unless_stopped(channel.reopen(delay)).await else {
                            break 'running;
                        };
                        events.push(event);
                    }
                    (Action::Disconnect(failure), _) => {
                        // The channel owns the connection, so this drops both.
                        channel = None;
                        handle.mailbox.end_recall();
                        handle.mailbox.set_connected(false);
                        log::warn!(sink = self.sink, %failure, "reconnecting to RabbitMQ");
                        // Start the next attempt with another of the configured servers.
                        self.connector.rotate_servers();
                    }
                    (Action::Connect(delay), _) => {
                        let connecting = Box::pin(self.connect(delay, &mut channel));
                        let Some(event) = handle.unless_stopped(connecting).await else {
                            break 'running;
                        };
                        events.push(event);
                    }
                    (Action::Exit, _) => break 'running,
                    // The remaining actions need a channel, and the state requests them only while
                    // there is one.
                    (_, None) => {}
                }
            }

            // Pass any new events to the state machine before waiting. Without a channel there is
            // nothing to wait on, so go back for the next action, which reconnects or
            // exits.
            if !events.is_empty() {
                continue;
            }
            let Some(channel) = &mut channel else { continue };
            let error = tokio::select! {
                () = handle.changed.notified() => None,
                Some(()) = OptionFuture::from(stop_deadline.map(sleep_until)) => None,
                result = channel.next_events(&mut events) => result.err(),
            };
            if let Some(error) = error {
                channel.on_error(error, &mut events, &self.sink, &self.metrics).await;
            }
        }

        handle.mailbox.set_connected(false);
        if let Some(link) = channel.map(|channel| channel.link) {
            link.close().await;
        }
    }

    /// Connects after `delay`, and stores the new channel in `channel`. Returns the event that
    /// reports the result to the state.
    async fn connect(
        &mut self,
        delay: Duration,
        channel: &mut Option<PublishChannel>,
    ) -> BrokerEvent {
        sleep(delay).await;
        let mut connecting = pin!(self.connector.connect());
        let connected = match timeout(SLOW_RECONNECT_THRESHOLD, &mut connecting).await {
            Ok(connected) => connected,
            Err(_) => {
                // This makes the state machine report the outage to the relay, while the same
                // attempt continues.
                self.handle.update(|state, now| state.on_event(BrokerEvent::ConnectIsSlow, now));
                connecting.await
            }
        };

        let link = match connected {
            Ok(link) => link,
            Err(failure) => return BrokerEvent::ConnectFailed(failure),
        };
        self.handle.mailbox.set_connected(true);
        self.metrics.reconnects.inc();
        let message_size_limits = link.broker.limits;
        *channel = Some(PublishChannel::new(link));
        BrokerEvent::Connected(message_size_limits)
    }
}
