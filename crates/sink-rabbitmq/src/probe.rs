//! Runs a publish probe, to find out whether a destination accepts messages.
//!
//! A destination is probed if it has failed, may have caused a failure, or may have to be created.
//! RabbitMQ rejects a message by closing its channel, so each probe has a channel of its own.

use std::sync::Arc;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::Outcome;
use tokio::time::timeout;

use super::channel::publish;
use super::credentials::is_jwt;
use super::error;
use super::link::{BrokerConnection, RESPONSE_TIMEOUT};
use super::message::AmqpMessage;
use super::protocol::BrokerEvent;

/// The timeout of a probe doubles with each failed probe of its destination, but at most this many
/// times.
const MAX_TIMEOUT_DOUBLINGS: u32 = 3;

#[derive(Debug)]
pub(super) enum PublishProbeResult {
    /// The exchange accepts messages in general. The value is the outcome of this one, which can
    /// still be a failure, such as a nack.
    ExchangeAccepts(Outcome),
    /// The exchange exists, but no publisher confirm arrived in time.
    TimedOut(Failure),
    /// Publishing to the exchange failed, and the message itself is not at fault.
    ExchangeRejects(Failure),
    /// An exchange, queue or binding that the message needs could not be created.
    CreationFailed(Failure),
}

/// Probes the destination of `message`. `failed_probes` counts that destination's earlier failures.
/// Returns `Probed` with the result, or `ConnectionLost` if the fault lies with the connection, so
/// that the destination is not blamed.
pub(super) async fn probe(
    broker: Arc<BrokerConnection>,
    message: AmqpMessage,
    failed_probes: u32,
) -> BrokerEvent {
    // If access is denied, the connection's password or token is examined below. It is read first,
    // because an expired one may be renewed while the probe runs.
    let secret = broker.credentials.current_secret();
    let mut result = publish_on_new_channel(&broker, message, failed_probes).await;
    let (PublishProbeResult::ExchangeRejects(failure)
    | PublishProbeResult::CreationFailed(failure)) = &mut result
    else {
        return BrokerEvent::Probed(result);
    };

    let server = &broker.error_context.server;
    if error::is_interruption(failure) && !broker.is_connected() {
        let reason = format!("lost the connection to RabbitMQ at `{server}`");
        return BrokerEvent::ConnectionLost(Failure::transient(reason).code("connection"));
    }
    if error::is_access_denied(failure) {
        if broker.credentials.was_renewed() {
            let reason = format!(
                "RabbitMQ at `{server}` has denied access after a token renewal, and may still use the old token"
            );
            return BrokerEvent::ConnectionLost(Failure::transient(reason).code("connection"));
        }
        if broker.credentials.has_expired(&secret, &broker.error_context).await {
            let reason = format!("the password or token for RabbitMQ at `{server}` has expired");
            return BrokerEvent::ConnectionLost(Failure::transient(reason).code("connection"));
        }
        if is_jwt(&secret) {
            error::add_token_scope_fix(failure);
        }
    }
    BrokerEvent::Probed(result)
}

/// Publishes `message` on a new channel, and waits for its confirm. If the sink is configured to
/// create exchanges and queues, the missing ones are created first. `failed_probes` counts the
/// earlier failures of this destination.
async fn publish_on_new_channel(
    broker: &BrokerConnection,
    message: AmqpMessage,
    failed_probes: u32,
) -> PublishProbeResult {
    let envelope = message.envelope.clone();
    let size = message.body.len();
    let error_context = &broker.error_context;
    let exchange = &envelope.exchange;

    // The sink's `create` settings are kept in `error_context`, and are `None` if the sink may
    // create nothing.
    let is_dry_run = false;
    if let Some(create_settings) = &error_context.create
        && let Err(failure) =
            broker.create(create_settings, exchange, &envelope.routing_key, is_dry_run).await
    {
        return PublishProbeResult::CreationFailed(failure);
    }

    let published = async {
        let channel = broker.open_confirm_channel().await?;
        let is_ack = publish(&channel, message).await?;
        // RabbitMQ also acks a returned message, so the ack alone does not prove a delivery.
        let returned = broker.take_returns(&channel).next().map(|(_, failure)| failure);
        Ok(error::confirm_outcome(&envelope, returned, is_ack))
    };

    // The timeout grows with each failure, so that a queue that is merely slow eventually gets
    // enough time.
    let confirm_timeout = RESPONSE_TIMEOUT * (1 << failed_probes.min(MAX_TIMEOUT_DOUBLINGS));
    match timeout(confirm_timeout, published).await {
        Ok(Ok(outcome)) => PublishProbeResult::ExchangeAccepts(outcome),
        // The broker has closed the channel because of a message's size or properties. No other
        // message used the channel, so this one is at fault, and the exchange is not.
        Ok(Err(error)) if error::is_about_message(&error) => PublishProbeResult::ExchangeAccepts(
            Outcome::Rejected(error_context.rejected_message_failure(&envelope, size, &error)),
        ),
        Ok(Err(error)) => {
            PublishProbeResult::ExchangeRejects(error_context.exchange_failure(exchange, &error))
        }
        // The timeout has expired. The exchange works, because the broker would have reported a
        // missing or forbidden one by now.
        Err(_) => PublishProbeResult::TimedOut(error_context.confirm_timeout_failure(&envelope)),
    }
}
