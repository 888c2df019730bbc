//! One channel's publishes and their confirms.

use std::collections::BTreeMap;
use std::future::{Future, pending, ready};
use std::pin::Pin;
use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use lapin::options::BasicPublishOptions;
use lapin::types::ShortString;
use lapin::{Channel, Confirmation, Error};
use tokio::time::Instant;

use super::destinations::Destinations;
use super::error;
use super::link::{BrokerConnection, Link};
use super::message::{AmqpMessage, Envelope};
use crate::sink::{DeliveryId, Outcome, Report};

/// A message that is published and not confirmed yet.
#[derive(Debug)]
pub(super) struct Unconfirmed {
    pub(super) id: DeliveryId,
    pub(super) envelope: Envelope,
    /// When it was published.
    pub(super) at: Instant,
}

/// A publish under way; gives back its number.
type Publish = Pin<Box<dyn Future<Output = (u64, Result<Outcome, Error>)> + Send>>;

/// What is out on one channel.
pub(super) struct PublishChannel {
    channel: Arc<Channel>,
    broker: Arc<BrokerConnection>,
    /// By number, so the oldest is the first.
    unconfirmed: BTreeMap<u64, Unconfirmed>,
    publishes: FuturesUnordered<Publish>,
    next: u64,
}

impl PublishChannel {
    pub(super) fn new(link: &Link) -> Self {
        Self {
            channel: Arc::clone(&link.channel),
            broker: Arc::clone(&link.broker),
            unconfirmed: BTreeMap::new(),
            publishes: FuturesUnordered::new(),
            next: 0,
        }
    }

    /// Publishes a message, after all those before it.
    pub(super) fn publish(&mut self, message: AmqpMessage, now: Instant) {
        let (number, envelope) = (self.next, message.envelope.clone());
        self.next += 1;
        self.unconfirmed.insert(number, Unconfirmed { id: message.id, envelope, at: now });
        let (channel, broker) = (Arc::clone(&self.channel), Arc::clone(&self.broker));
        let mut publish: Publish =
            Box::pin(async move { (number, publish(&channel, &broker, message).await) });
        // lapin sends in the order of the first polls.
        if let Some(ended) = publish.as_mut().now_or_never() {
            publish = Box::pin(ready(ended));
        }
        self.publishes.push(publish);
    }

    /// Waits for confirms and reports them; waits forever while nothing is out. May be dropped and called
    /// again.
    ///
    /// # Errors
    ///
    /// The channel ended: whatever is out then comes to nothing.
    pub(super) async fn confirmed(
        &mut self,
        destinations: &mut Destinations,
        reports: &mut Vec<Report>,
    ) -> Result<(), Error> {
        let Some(mut ended) = self.publishes.next().await else { return pending().await };
        let now = Instant::now();
        let mut failed: Option<Error> = None;
        loop {
            match ended {
                (number, Ok(outcome)) => {
                    if let Some(Unconfirmed { id, envelope, .. }) = self.unconfirmed.remove(&number)
                    {
                        reports.push(Report::Outcome(
                            id,
                            destinations.confirmed(&envelope, outcome, now),
                        ));
                    }
                }
                // What is published on a channel that is being closed fails without the reason.
                (_, Err(error)) => {
                    if failed.as_ref().and_then(error::reply_code).is_none() {
                        failed = Some(error);
                    }
                }
            }
            match self.publishes.next().now_or_never().flatten() {
                Some(next) => ended = next,
                None => return failed.map_or(Ok(()), Err),
            }
        }
    }

    /// What is out, the oldest first.
    pub(super) fn unconfirmed(&self) -> impl Iterator<Item = &Unconfirmed> {
        self.unconfirmed.values()
    }

    /// What was out when the channel ended.
    pub(super) fn into_unconfirmed(self) -> Vec<Unconfirmed> {
        self.unconfirmed.into_values().collect()
    }
}

/// Publishes a message, and says how that ended. It is on its way once this has been polled.
pub(super) async fn publish(
    channel: &Channel,
    broker: &BrokerConnection,
    message: AmqpMessage,
) -> Result<Outcome, Error> {
    let AmqpMessage { envelope, properties, body, .. } = message;
    // Neither is longer than 255 bytes: such a message is not made.
    let exchange = ShortString::from(&*envelope.exchange);
    let routing_key = ShortString::from(&*envelope.routing_key);
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    let confirm = channel.basic_publish(exchange, routing_key, options, &body, properties).await?;
    let confirmation = confirm.await?;
    // A returned message is acknowledged as well.
    Ok(match (broker.tap.take_return(channel.id(), &envelope), confirmation) {
        (Some(returned), _) => Outcome::Returned(broker.site.returned(&envelope, &returned)),
        (None, Confirmation::Ack(_)) => Outcome::Acknowledged,
        (None, _) => Outcome::Returned(error::nacked(&envelope)),
    })
}
