//! Finds out with one event whether a destination takes messages, on a channel of its own, so that a
//! refusal harms nothing else.

use std::sync::Arc;

use tokio::time::timeout;

use super::channel::publish;
use super::error;
use super::link::{ANSWER, BrokerConnection};
use super::message::AmqpMessage;
use crate::primitives::failure::Failure;
use crate::sink::Outcome;

/// What a probe found out.
#[derive(Debug)]
pub(super) enum Probed {
    /// The exchange took the message, or did not refuse it; how the delivery ended.
    Takes(Outcome),
    /// The exchange is there, and no confirm comes.
    Silent(Failure),
    /// The exchange takes no messages.
    Refuses(Failure),
    /// What the message needs is missing, and cannot be created.
    Uncreated(Failure),
}

/// Publishes `message`, after `tries` probes of its destination that failed. What it needs is created first, if
/// the configuration says how.
pub(super) async fn probe(
    broker: Arc<BrokerConnection>,
    message: AmqpMessage,
    tries: u32,
) -> Probed {
    let envelope = message.envelope.clone();
    let size = message.body.len();
    let site = &broker.site;
    let exchange = &envelope.exchange;
    if let Some(how) = &site.create
        && let Err(failure) = broker.create(how, exchange, &envelope.routing_key, false).await
    {
        return Probed::Uncreated(failure);
    }
    let published = async {
        let channel = broker.open_confirming().await?;
        let is_ack = publish(&channel, message).await?;
        let returned = broker.take_returns(&channel).next().map(|(_, failure)| failure);
        Ok(error::outcome(&envelope, returned, is_ack))
    };
    // A queue that is merely slow gets the time that it needs in the end.
    match timeout(ANSWER * (1 << tries.min(3)), published).await {
        Ok(Ok(outcome)) => Probed::Takes(outcome),
        // Alone on its channel: it is the message that is refused.
        Ok(Err(error)) if error::is_about_message(&error) => {
            Probed::Takes(Outcome::Rejected(site.message(&envelope, size, &error)))
        }
        Ok(Err(error)) => {
            Probed::Refuses(site.exchange(exchange, Some(&envelope.routing_key), &error))
        }
        // A refusal would have come by now.
        Err(_) => Probed::Silent(site.unconfirmed(&envelope)),
    }
}
