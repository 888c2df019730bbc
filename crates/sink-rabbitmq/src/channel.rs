//! Publishes on a connection's shared channel, and translates what lapin reports into
//! [`BrokerEvent`]s.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Fuse, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use lapin::options::BasicPublishOptions;
use lapin::types::ShortString;
use lapin::{Channel, Error, Event};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use pgoutbox_primitives::metrics::SinkMetrics;
use tokio::sync::Mutex;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep, timeout};

use super::credentials::renew_tokens;
use super::delayed::ExchangeInspector;
use super::link::{Link, RESPONSE_TIMEOUT};
use super::message::AmqpMessage;
use super::probe::probe;
use super::protocol::{BrokerEvent, Inspection};
use super::{ALARM_FIX, error};

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for the broker's reason for closing the connection, or for its rejection of a
/// running probe.
const REASON_TIMEOUT: Duration = Duration::from_millis(500);

/// The tag that a message was given in [`PublishChannel::publish`], and whether the broker has
/// acked (`true`) or nacked it.
type Confirm = (u64, Result<bool, Error>);

/// The shared channel, with the publishes and the probe that await the broker's answer.
pub(super) struct PublishChannel {
    /// The connection (`broker`), its shared channel (`channel`), and lapin's notifications about
    /// the connection (`events`).
    pub(super) link: Link,
    /// One future for each message that awaits its confirm.
    confirms: FuturesUnordered<BoxFuture<'static, Confirm>>,
    probe: Option<BoxFuture<'static, BrokerEvent>>,
    /// The `inspections` take turns with this.
    inspector: Arc<Mutex<ExchangeInspector>>,
    inspections: FuturesUnordered<BoxFuture<'static, BrokerEvent>>,
    /// Renews the connection's token in the background. It ends if there is nothing to renew, and
    /// `Fuse` then keeps it pending.
    token_renewal: Fuse<BoxFuture<'static, ()>>,
    health_checks: Interval,
}

impl PublishChannel {
    pub(super) fn new(link: Link) -> Self {
        let mut health_checks = interval(HEALTH_CHECK_INTERVAL);
        health_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let token_renewal = renew_tokens(Arc::clone(&link.broker)).boxed().fuse();
        let inspector = Arc::new(Mutex::new(ExchangeInspector::new(Arc::clone(&link.broker))));
        Self {
            link,
            confirms: FuturesUnordered::new(),
            probe: None,
            inspector,
            inspections: FuturesUnordered::new(),
            token_renewal,
            health_checks,
        }
    }

    /// Starts to publish a message on the shared channel. `tag` identifies it in the resulting
    /// `BrokerEvent::Confirmed`.
    pub(super) fn publish(&mut self, tag: u64, message: AmqpMessage) {
        let channel = Arc::clone(&self.link.channel);
        let mut confirm = async move { (tag, publish(&channel, message).await) }.boxed();
        // Poll the future once now, because lapin sends messages in the order in which their
        // futures are first polled.
        if let Some(completed) = confirm.as_mut().now_or_never() {
            confirm = ready(completed).boxed();
        }
        self.confirms.push(confirm);
    }

    /// Starts a probe. `failed_probes` counts the earlier failed probes of the same destination,
    /// and lengthens the timeout.
    pub(super) fn probe(&mut self, message: AmqpMessage, failed_probes: u32) {
        self.probe = Some(probe(Arc::clone(&self.link.broker), message, failed_probes).boxed());
    }

    /// Starts to find out an exchange's type, which results in `BrokerEvent::Inspected`.
    pub(super) fn inspect(&mut self, inspection: Inspection) {
        let inspector = Arc::clone(&self.inspector);
        let needed_at = Instant::now();
        let inspecting = async move {
            let mut inspector = inspector.lock().await;
            let exchange_type = inspector.type_of(&inspection.exchange, needed_at).await;
            BrokerEvent::Inspected(inspection, exchange_type)
        };
        self.inspections.push(inspecting.boxed());
    }

    /// Replaces the shared channel after `delay`, and discards the pending confirms and the probe.
    pub(super) async fn reopen(&mut self, delay: Duration) -> BrokerEvent {
        self.confirms.clear();
        // Dropping the probe closes its channel, and lapin fails the whole connection if the broker
        // closes that channel at the same time. So give the broker time to reject the probe
        // first.
        timeout(REASON_TIMEOUT, OptionFuture::from(self.probe.take())).await.ok();

        sleep(delay).await;
        match self.link.reopen().await {
            Ok(()) => BrokerEvent::ChannelOpened,
            Err(error) => BrokerEvent::ConnectionLost(
                self.link.broker.error_context.connection_failure(&error),
            ),
        }
    }

    /// Waits for a confirm, the result of the probe or an inspection, a connection event or the
    /// next health check, and appends the resulting events. This is cancel safe. The caller
    /// must pass an error to [`Self::on_error`].
    pub(super) async fn next_events(&mut self, events: &mut Vec<BrokerEvent>) -> Result<(), Error> {
        tokio::select! {
            Some(first) = self.confirms.next() => return self.collect_confirms(Some(first), events),
            Some(probed) = OptionFuture::from(self.probe.as_mut()) => {
                self.probe = None;
                events.push(probed);
            }
            Some(inspected) = self.inspections.next() => events.push(inspected),
            () = &mut self.token_renewal => {}
            Some(event) = self.link.events.next() => match translate(event) {
                Ok(event) => events.extend(event),
                // The shared channel is still open, so this error belongs to another channel.
                Err(_) if self.link.is_up() => {}
                Err(error) => return Err(error),
            },
            _ = self.health_checks.tick() => {
                self.collect_confirms(None, events)?;
                events.push(self.check_health());
            }
        }
        Ok(())
    }

    /// Appends the returns and then the confirms that have arrived. `first` is a confirm that the
    /// caller has already received. If publishes have failed, this returns one of their errors,
    /// preferably one with an AMQP reply code.
    fn collect_confirms(
        &mut self,
        first: Option<Confirm>,
        events: &mut Vec<BrokerEvent>,
    ) -> Result<(), Error> {
        let first_confirm_index = events.len();
        let mut publish_error = None;
        let ready = std::iter::from_fn(|| self.confirms.next().now_or_never().flatten());
        for (tag, result) in first.into_iter().chain(ready) {
            match result {
                Ok(is_ack) => events.push(BrokerEvent::Confirmed { tag, is_ack }),
                Err(error) if publish_error.as_ref().and_then(error::reply_code).is_none() => {
                    publish_error = Some(error);
                }
                Err(_) => {}
            }
        }

        // Insert the returns before the confirms. The broker also acks a returned message, which
        // would count as delivered if its confirm came first.
        let returns = self.link.broker.take_returns(&self.link.channel);
        let returns = returns.map(|(envelope, failure)| BrokerEvent::Returned(envelope, failure));
        events.splice(first_confirm_index..first_confirm_index, returns);
        publish_error.map_or(Ok(()), Err)
    }

    /// Detects a connection that has closed without an event from lapin, or is running out of
    /// channel numbers. For a healthy connection it returns `Tick`, on which the state machine
    /// checks its timeouts.
    ///
    /// Channel numbers run out because the sink cannot reuse them: lapin fails on a number that the
    /// server has closed before.
    fn check_health(&self) -> BrokerEvent {
        let server = &self.link.broker.error_context.server;
        let (message, code) = if !self.link.is_up() {
            (format!("lost the connection to RabbitMQ at `{server}`"), "connection")
        } else if self.link.broker.is_running_out_of_channels() {
            (
                format!("the connection to RabbitMQ at `{server}` has run out of channels"),
                "channels",
            )
        } else {
            return BrokerEvent::Tick(server.clone());
        };
        BrokerEvent::ConnectionLost(Failure::transient(message).code(code))
    }

    /// Determines whether `error` has closed only the channel or the whole connection, and appends
    /// the matching event. `sink` is the sink's name, for the log.
    pub(super) async fn on_error(
        &mut self,
        error: Error,
        events: &mut Vec<BrokerEvent>,
        sink: &str,
        metrics: &SinkMetrics,
    ) {
        let error = match error::reply_code(&error) {
            Some(_) => error,
            None => self.close_reason(events).await.unwrap_or(error),
        };
        // Report the confirms that arrived before the error, so that those messages are not sent
        // again. The errors of the other publishes are ignored, because they result from
        // the same closure.
        self.collect_confirms(None, events).ok();

        let code = error::reply_code(&error);
        let broker = &self.link.broker;
        if let Some(code) = code {
            metrics.count_failure(&code.to_string());
        }

        // In AMQP, a soft error closes only its channel.
        events.push(if error.is_amqp_soft_error() && broker.is_connected() {
            log::warn!(sink, code, %error, "RabbitMQ closed the channel");
            BrokerEvent::ChannelClosed { is_about_message: error::is_about_message(&error) }
        } else {
            BrokerEvent::ConnectionLost(broker.error_context.connection_failure(&error))
        });
    }

    /// Waits for the error with which the broker closed the channel, and appends any other events
    /// that arrive meanwhile.
    ///
    /// A publish on a closing channel fails with a generic error, and the broker's reply code
    /// arrives separately. Without that code, the closed channel would count as a lost
    /// connection, and the message that caused it would be published again.
    async fn close_reason(&mut self, events: &mut Vec<BrokerEvent>) -> Option<Error> {
        // A live connection gets the normal timeout for a broker's response. A closed one needs
        // only a brief wait.
        let max_wait =
            if self.link.broker.is_connected() { RESPONSE_TIMEOUT } else { REASON_TIMEOUT };
        let reason = async {
            loop {
                match translate(self.link.events.next().await?) {
                    Ok(event) => events.extend(event),
                    Err(error) => return Some(error),
                }
            }
        };
        timeout(max_wait, reason).await.ok()?
    }
}

/// Converts one of lapin's connection events. Returns `None` for an event that the sink ignores.
fn translate(event: Event) -> Result<Option<BrokerEvent>, Error> {
    match event {
        Event::ConnectionBlocked(reason) => {
            let failure = Failure::transient(format!("RabbitMQ has blocked publishing: {reason}"));
            Ok(Some(BrokerEvent::Blocked(failure.code("connection.blocked").fix(ALARM_FIX))))
        }
        Event::ConnectionUnblocked => Ok(Some(BrokerEvent::Unblocked)),
        Event::Error(error) => Err(error),
        _ => Ok(None),
    }
}

/// Publishes a message, waits for its confirm, and returns whether that is an ack. An ack does not
/// prove delivery, because the broker also acks a message that it has returned.
pub(super) async fn publish(channel: &Channel, message: AmqpMessage) -> Result<bool, Error> {
    let AmqpMessage { envelope, properties, body, .. } = message;
    // A `ShortString` holds at most 255 bytes. `AmqpMessage::new` has checked that both names fit.
    let exchange = ShortString::from(&*envelope.exchange);
    let routing_key = ShortString::from(&*envelope.routing_key);
    // `mandatory` makes the broker return an unroutable message instead of dropping it. RabbitMQ
    // does not support `immediate`.
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    let confirm = channel.basic_publish(exchange, routing_key, options, &body, properties).await?;
    Ok(confirm.await?.is_ack())
}
