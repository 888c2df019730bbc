//! Implements the sinks for Amazon SQS and SNS. The shared driver in `sink::request` forms and
//! schedules their batches.
//!
//! An event counts as delivered only if the response lists its entry as successful, with a message
//! ID. No failure quotes the service's error message, which can contain the payload, a header or
//! the session token.
//!
//! - `message` converts an event, and checks the limits that all queues and topics have.
//! - `sqs` and `sns` encode the requests, and `response` parses the responses with the help of
//!   `xml`.
//! - `error` classifies the services' error codes.
//! - `region` derives public endpoints and ARNs, and `endpoint` chooses the sink's endpoint.
//! - `transport` signs and posts a request.
//! - `client` offers the operations of both services, and caches queue URLs and size limits.
//! - `batch` sends a batch, and splits one that is refused as a whole.
//! - `check` inspects the queues or topics for `pgoutbox check`.

mod message;
mod sqs;
mod sns;
mod xml;
mod response;
mod error;
mod region;
mod endpoint;
mod transport;
mod client;
mod batch;
mod check;
#[cfg(feature = "internals")]
pub mod fuzz;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pgoutbox_config::{AmazonConfig, BodyEncoding};
use pgoutbox_net::aws::{CredentialCache, EndpointSettings};
use pgoutbox_primitives::failure::{Failure, FailureKind, FailureScope};
use pgoutbox_primitives::log;
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::request::{BatchEntry, Connection, Connector, Reply, RequestSink, SinkContext};
use pgoutbox_sink::{Mailbox, TestStartDetails};

use self::client::{AmazonClient, DEFAULT_TOPIC_LIMIT_BYTES, SendResult};
use self::error::ErrorCause;
use self::message::Message;

/// The bytes that a header adds to a message besides its name and value: its attribute's type, or
/// the JSON syntax if several headers share one attribute.
const ATTRIBUTE_OVERHEAD_BYTES: usize = 32;

/// Starts the sink. `destinations` are the queues or topics with fixed names, which a test start
/// inspects.
pub async fn start(
    config: &AmazonConfig,
    destinations: Vec<String>,
    context: SinkContext<'_>,
) -> Result<RequestSink, Failure> {
    let endpoint_settings = if config.endpoint.is_some() {
        EndpointSettings::default()
    } else {
        EndpointSettings::load(config.service.key()).await
    };
    let connector = AmazonConnector {
        endpoint_settings,
        config: config.clone(),
        credentials: Arc::new(CredentialCache::new(&config.aws_iam)),
        destinations_to_inspect: context.is_test_start.then_some(destinations),
        mailbox: context.mailbox.clone(),
    };
    RequestSink::start(connector, context).await
}

struct AmazonConnector {
    /// What the AWS environment variables and profile say about the endpoint. They are read only
    /// once, so that an edit of the profile cannot redirect a running sink.
    endpoint_settings: EndpointSettings,
    config: AmazonConfig,
    credentials: Arc<CredentialCache>,
    /// The queues or topics to inspect in a test start. It is `None` otherwise, because a missing
    /// queue must not keep a running sink from connecting.
    destinations_to_inspect: Option<Vec<String>>,
    /// A failed test start reports here which destination is at fault.
    mailbox: Mailbox,
}

impl Connector for AmazonConnector {
    type Connection = AmazonConnection;

    // Rows that `pgoutbox recover` sends again need new IDs. A FIFO queue or topic remembers only
    // recent IDs, so it would otherwise accept a key's old events but discard the newest ones.
    const RECOVERY_CHANGES_DEDUPLICATION_IDS: bool = true;
    // A FIFO queue or topic receives the event's key as the message group ID.
    const SENDS_MESSAGE_KEY: bool = true;
    const MAX_BATCH_EVENTS: usize = 10;
    const MAX_BATCH_BYTES: usize = DEFAULT_TOPIC_LIMIT_BYTES;

    fn message_bytes(&self, event: &RoutedEvent) -> usize {
        let value_bytes = event.value.as_deref().unwrap_or_default().len();
        let mut bytes = match self.config.body {
            BodyEncoding::Text => value_bytes,
            BodyEncoding::Base64 => value_bytes.div_ceil(3) * 4,
        };
        for (name, value) in event.headers.iter() {
            bytes += name.len() + value.map_or(0, Bytes::len) + ATTRIBUTE_OVERHEAD_BYTES;
        }
        bytes
    }

    fn concurrency(&self) -> usize {
        self.config.concurrency
    }

    fn request_timeout(&self) -> Duration {
        self.config.timeout
    }

    async fn connect(&self) -> Result<AmazonConnection, Failure> {
        let client =
            AmazonClient::connect(&self.config, &self.credentials, &self.endpoint_settings).await?;
        let details = if let Some(names) = &self.destinations_to_inspect {
            check::inspect(&client, names, &self.mailbox).await?
        } else {
            log_endpoint(&client);
            TestStartDetails::default()
        };
        Ok(AmazonConnection { client, details })
    }
}

/// Logs what `check` would say about the endpoint, before any event is sent there.
fn log_endpoint(client: &AmazonClient) {
    let service = client.config.service.key();
    if let Some(note) = client.endpoint.note() {
        log::info!(service, detail = %note, "the AWS environment selects the endpoint");
    }
    if let Some(warning) = client.endpoint.warning() {
        let fix = warning.known_fix().unwrap_or_default();
        log::warn!(service, error = %warning, fix, "the AWS profile is ignored");
    }
}

struct AmazonConnection {
    client: AmazonClient,
    details: TestStartDetails,
}

impl Connection for AmazonConnection {
    async fn send(&self, event: &RoutedEvent, deduplication_id: &str) -> Reply {
        let mut replies = self.send_batch(&[BatchEntry { event, deduplication_id }]).await;
        replies.pop().unwrap_or_else(missing_reply)
    }

    async fn send_batch(&self, entries: &[BatchEntry<'_>]) -> Vec<Reply> {
        let Some(first) = entries.first() else { return Vec::new() };
        let destination = first.event.destination.name();

        // Each element is the reason why its entry cannot be sent, or `None` if the entry is among
        // the messages.
        let mut rejections = Vec::with_capacity(entries.len());
        let mut messages = Vec::with_capacity(entries.len());
        for entry in entries {
            match Message::new(&self.client.config, entry.event, entry.deduplication_id) {
                Ok(message) => {
                    messages.push(message);
                    rejections.push(None);
                }
                Err(failure) => rejections.push(Some(failure)),
            }
        }

        let mut results = batch::send(&self.client, &destination, &messages).await.into_iter();
        let mut replies = Vec::with_capacity(entries.len());
        for rejection in rejections {
            replies.push(match rejection {
                Some(failure) => Reply::Failed(failure),
                None => results.next().map_or_else(missing_reply, into_reply),
            });
        }
        replies
    }

    async fn inspect(&self) -> TestStartDetails {
        self.details.clone()
    }
}

/// Converts an event's result to the driver's reply. A failure of the whole sink is reclassified
/// by its cause.
fn into_reply(result: SendResult) -> Reply {
    let Err(failure) = result else { return Reply::Accepted };
    if failure.scope() != FailureScope::Sink {
        return Reply::Failed(failure);
    }
    match ErrorCause::of(&failure) {
        // Only the service's own throttling has the kind `Throttled`. A throttled credential lookup
        // has the same error codes, but is handled by the last arm.
        ErrorCause::Throttled if failure.kind() == FailureKind::Throttled => Reply::Failed(failure),
        // Connecting cannot tell whether AWS accepts the credentials, so only events can test that.
        // Each destination therefore counts as unavailable, and the circuit breakers find the
        // outage of the whole sink. If only one queue returns such a code, only its breaker opens.
        // For example, an encrypted queue returns `InvalidSecurity` over plain HTTP.
        ErrorCause::Credentials => Reply::Failed(
            failure.with_scope(FailureScope::Destination).with_kind(FailureKind::Unavailable),
        ),
        // Make the driver reconnect, which succeeds only once there are credentials and the
        // endpoint is reachable.
        _ => Reply::Unreachable(failure.with_kind(FailureKind::Unavailable)),
    }
}

/// Returns the reply for an event that has no result, which only a bug can cause. The event is then
/// retried.
fn missing_reply() -> Reply {
    Reply::unconfirmed(Failure::transient("the request has no result for the event"))
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::AmazonService;

    use super::error::Operation;
    use super::*;

    #[test]
    fn a_throttled_lookup_of_credentials_is_not_the_quota_of_the_sink() {
        let failure = Failure::transient("busy").code("Throttling").with_scope(FailureScope::Sink);
        assert!(matches!(into_reply(Err(failure)), Reply::Unreachable(_)));
    }

    #[test]
    fn rejected_credentials_are_an_outage_but_a_denied_topic_is_not() {
        let publish = Operation {
            service: AmazonService::Sns,
            action: "PublishBatch",
            region: "eu-west-1",
            destination: "mail",
        };
        for (code, kind) in [
            ("InvalidClientTokenId", FailureKind::Unavailable),
            ("SignatureDoesNotMatch", FailureKind::Unavailable),
            ("RequestTimeTooSkewed", FailureKind::Unavailable),
            ("Throttling", FailureKind::Throttled),
            ("AuthorizationError", FailureKind::Rejected),
        ] {
            let reply = into_reply(Err(publish.failure(code, /* is_server_fault */ false)));
            assert!(matches!(reply, Reply::Failed(failure) if failure.kind() == kind), "{code}");
        }
    }
}
