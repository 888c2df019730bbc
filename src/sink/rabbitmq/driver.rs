//! The task that carries out the actions of [`PublishState`] through lapin, and tells it what the broker does.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::channel::PublishChannel;
use super::connect::Connector;
use super::link::Link;
use super::protocol::{Action, BrokerEvent, Command};
use super::state::PublishState;
use crate::primitives::metrics::SinkMetrics;
use crate::sink::Mailbox;

/// A reconnect that takes less is not reported as an outage.
const QUICK_RECONNECT: Duration = Duration::from_secs(1);

/// The state, for the relay's side and the driver.
#[derive(Debug)]
pub(super) struct StateHandle {
    pub(super) state: Mutex<PublishState>,
    pub(super) mailbox: Mailbox,
    /// Wakes the driver.
    pub(super) changed: Notify,
}

impl StateHandle {
    /// Delivers the resulting reports under the same lock, which keeps them in order.
    fn update<T>(&self, change: impl FnOnce(&mut PublishState, Instant) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state, Instant::now());
        state.flush(|reports| {
            let mut last = 0;
            self.mailbox.put_all_numbered(reports.drain(..), |number| last = number);
            last
        });
        result
    }

    pub(super) fn submit(&self, command: Command) {
        self.update(|state, now| state.on_command(command, now));
        self.changed.notify_one();
    }

    /// `None` if the sink is stopped first.
    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        while self.state.lock().deadline().is_none() {
            tokio::select! {
                result = &mut work => return Some(result),
                () = self.changed.notified() => {}
            }
        }
        None
    }
}

pub(super) struct Driver {
    pub(super) sink: String,
    pub(super) handle: Arc<StateHandle>,
    pub(super) metrics: SinkMetrics,
    pub(super) connector: Connector,
}

impl Driver {
    /// Runs until the sink is stopped.
    pub(super) async fn run(mut self, link: Option<Link>) {
        let handle = Arc::clone(&self.handle);
        handle.mailbox.set_connected(link.is_some());
        let mut channel = link.map(PublishChannel::new);
        let mut events = Vec::new();
        let mut actions = Vec::new();
        'running: loop {
            let deadline = handle.update(|state, now| {
                events.drain(..).for_each(|event| state.on_event(event, now));
                state.next_actions(now, &mut actions);
                state.deadline()
            });
            for action in actions.drain(..) {
                match (action, &mut channel) {
                    (Action::Publish(tag, message), Some(channel)) => channel.publish(tag, message),
                    (Action::Probe(message, tries), Some(channel)) => channel.probe(message, tries),
                    (Action::OpenChannel(delay), Some(channel)) => {
                        let Some(event) = handle.unless_stopped(channel.reopen(delay)).await else {
                            break 'running;
                        };
                        events.push(event);
                    }
                    (Action::Disconnect(failure), _) => {
                        channel = None;
                        handle.mailbox.set_connected(false);
                        tracing::warn!(sink = self.sink, %failure, "reconnecting to RabbitMQ");
                        self.connector.turn();
                    }
                    (Action::Connect(delay), _) => {
                        let connecting = Box::pin(self.connect(delay, &mut channel));
                        let Some(event) = handle.unless_stopped(connecting).await else {
                            break 'running;
                        };
                        events.push(event);
                    }
                    (Action::Exit, _) => break 'running,
                    // The state asks for these only while it is connected.
                    (_, None) => {}
                }
            }
            let Some(channel) = channel.as_mut().filter(|_| events.is_empty()) else {
                continue;
            };
            let error = tokio::select! {
                () = handle.changed.notified() => None,
                Some(()) = OptionFuture::from(deadline.map(sleep_until)) => None,
                result = channel.next_events(&mut events) => result.err(),
            };
            if let Some(error) = error {
                channel.on_error(error, &mut events, &self.sink, &self.metrics).await;
            }
        }
        handle.mailbox.set_connected(false);
        OptionFuture::from(channel.map(|it| it.link.close())).await;
    }

    async fn connect(
        &mut self,
        delay: Duration,
        channel: &mut Option<PublishChannel>,
    ) -> BrokerEvent {
        sleep(delay).await;
        let mut connecting = pin!(self.connector.connect());
        let connected = match timeout(QUICK_RECONNECT, &mut connecting).await {
            Ok(connected) => connected,
            Err(_) => {
                self.handle.update(|state, now| state.on_event(BrokerEvent::ConnectIsSlow, now));
                connecting.await
            }
        };
        connected.map_or_else(BrokerEvent::ConnectFailed, |link| {
            self.handle.mailbox.set_connected(true);
            self.metrics.reconnects.inc();
            BrokerEvent::Connected(channel.insert(PublishChannel::new(link)).link.broker.limits)
        })
    }
}
