//! Publishes on a connection's shared channel, and translates what lapin reports into [`BrokerEvent`]s.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use lapin::options::BasicPublishOptions;
use lapin::types::ShortString;
use lapin::{Channel, Error, Event};
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};

use super::link::{ANSWER, Link};
use super::message::AmqpMessage;
use super::probe::{Probed, probe};
use super::protocol::BrokerEvent;
use super::{ALARM_FIX, error};
use crate::primitives::failure::Failure;
use crate::primitives::metrics::SinkMetrics;

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the reason for a lost connection, or for a refused probe, may take to arrive.
const REASON_TIMEOUT: Duration = Duration::from_millis(500);

type Confirm = (u64, Result<bool, Error>);

pub(super) struct PublishChannel {
    pub(super) link: Link,
    confirms: FuturesUnordered<BoxFuture<'static, Confirm>>,
    probe: Option<BoxFuture<'static, Probed>>,
    health_checks: Interval,
}

impl PublishChannel {
    pub(super) fn new(link: Link) -> Self {
        let mut health_checks = interval(HEALTH_CHECK_INTERVAL);
        health_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { link, confirms: FuturesUnordered::new(), probe: None, health_checks }
    }

    pub(super) fn publish(&mut self, tag: u64, message: AmqpMessage) {
        let channel = Arc::clone(&self.link.channel);
        let mut confirm = async move { (tag, publish(&channel, message).await) }.boxed();
        // lapin sends in the order of the first polls.
        if let Some(ended) = confirm.as_mut().now_or_never() {
            confirm = ready(ended).boxed();
        }
        self.confirms.push(confirm);
    }

    pub(super) fn probe(&mut self, message: AmqpMessage, tries: u32) {
        self.probe = Some(probe(Arc::clone(&self.link.broker), message, tries).boxed());
    }

    pub(super) async fn reopen(&mut self, delay: Duration) -> BrokerEvent {
        self.confirms.clear();
        // lapin fails the connection if both sides close a channel at once, so the broker may first refuse the probe.
        timeout(REASON_TIMEOUT, OptionFuture::from(self.probe.take())).await.ok();
        sleep(delay).await;
        match self.link.reopen().await {
            Ok(()) => BrokerEvent::ChannelOpened,
            Err(error) => BrokerEvent::ConnectionLost(self.link.broker.site.connection(&error)),
        }
    }

    /// Cancel safe. Pass an error to [`Self::on_error`].
    pub(super) async fn next_events(&mut self, events: &mut Vec<BrokerEvent>) -> Result<(), Error> {
        tokio::select! {
            Some(first) = self.confirms.next() => return self.collect_confirms(Some(first), events),
            Some(probed) = OptionFuture::from(self.probe.as_mut()) => {
                self.probe = None;
                events.push(BrokerEvent::Probed(probed));
            }
            Some(event) = self.link.events.next() => match translate(event) {
                Ok(event) => events.extend(event),
                // The errors of other channels arrive here too.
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

    /// Takes the confirms that have arrived, and puts their returns before them.
    fn collect_confirms(
        &mut self,
        first: Option<Confirm>,
        events: &mut Vec<BrokerEvent>,
    ) -> Result<(), Error> {
        let start = events.len();
        let mut failed = None;
        let ready = std::iter::from_fn(|| self.confirms.next().now_or_never().flatten());
        for (tag, result) in first.into_iter().chain(ready) {
            match result {
                Ok(is_ack) => events.push(BrokerEvent::Confirmed { tag, is_ack }),
                Err(error) if failed.as_ref().and_then(error::reply_code).is_none() => {
                    failed = Some(error);
                }
                Err(_) => {}
            }
        }
        let returns = self.link.broker.take_returns(&self.link.channel);
        events
            .splice(start..start, returns.map(|(it, failure)| BrokerEvent::Returned(it, failure)));
        failed.map_or(Ok(()), Err)
    }

    /// Finds what no event reports.
    fn check_health(&self) -> BrokerEvent {
        let server = &self.link.broker.site.server;
        let (message, code) = if !self.link.is_up() {
            (format!("lost the connection to RabbitMQ at `{server}`"), "connection")
        } else if self.link.broker.is_worn() {
            (
                format!("the connection to RabbitMQ at `{server}` has run out of channels"),
                "channels",
            )
        } else {
            return BrokerEvent::Tick(server.clone());
        };
        BrokerEvent::ConnectionLost(Failure::transient(message).code(code))
    }

    /// Finds out whether the channel or the whole connection has closed.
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
        // What was acknowledged need not be sent again.
        self.collect_confirms(None, events).ok();
        let code = error::reply_code(&error);
        let broker = &self.link.broker;
        if let Some(code) = code {
            metrics.failed(&code.to_string());
        }
        events.push(if error.is_amqp_soft_error() && broker.is_connected() {
            tracing::warn!(sink, code, %error, "RabbitMQ closed the channel");
            BrokerEvent::ChannelClosed { is_about_message: error::is_about_message(&error) }
        } else {
            BrokerEvent::ConnectionLost(broker.site.connection(&error))
        });
    }

    /// A publish on a closing channel fails without the reason, which arrives as an event. Without it, a closed channel would
    /// count as a lost connection, and the message that caused it would be published again.
    async fn close_reason(&mut self, events: &mut Vec<BrokerEvent>) -> Option<Error> {
        let limit = if self.link.broker.is_connected() { ANSWER } else { REASON_TIMEOUT };
        let reason = async {
            loop {
                match translate(self.link.events.next().await?) {
                    Ok(event) => events.extend(event),
                    Err(error) => return Some(error),
                }
            }
        };
        timeout(limit, reason).await.ok()?
    }
}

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

/// Returns whether the broker has acknowledged the message, as it also does after returning it.
pub(super) async fn publish(channel: &Channel, message: AmqpMessage) -> Result<bool, Error> {
    let AmqpMessage { envelope, properties, body, .. } = message;
    // `AmqpMessage::new` has checked both lengths.
    let exchange = ShortString::from(&*envelope.exchange);
    let routing_key = ShortString::from(&*envelope.routing_key);
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    let confirm = channel.basic_publish(exchange, routing_key, options, &body, properties).await?;
    Ok(confirm.await?.is_ack())
}
