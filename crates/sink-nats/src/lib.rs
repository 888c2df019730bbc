//! Publishes events to NATS JetStream through `async-nats` (docs/nats.md).
//!
//! This module implements one connection. The driver in `sink::request` runs the concurrent
//! requests, and reconnects. Each event is one NATS request, and counts as delivered only when a
//! stream acknowledges it.
//!
//! - `check` inspects the streams for `pgoutbox check`.
//! - `connect` logs in to a server, and records the disconnections and permission errors that it
//!   reports.
//! - `message` converts an event to a publish request, and interprets the reply.
//! - `streams` finds and creates streams through the JetStream API.

mod check;
mod connect;
mod message;
mod streams;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Client, RequestErrorKind};
use pgoutbox_config::{NatsConfig, TargetConfig};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::TestStartDetails;
use pgoutbox_sink::request::{Connection, Reply, RequestSink, SinkContext};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use self::connect::{NatsConnector, ServerEvents};

/// How often a waiting request checks whether it was denied or has timed out. The server reports a
/// missing permission out of band, and never replies to the request.
const DENIAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a NATS sink. `targets` are the subject templates of its routes, whose streams a test
/// start inspects.
pub async fn start(
    config: &NatsConfig,
    targets: Vec<&TargetConfig>,
    context: SinkContext<'_>,
) -> Result<RequestSink, Failure> {
    let connector = NatsConnector {
        config: config.clone(),
        client_name: format!("pgoutbox:{}", context.relay),
        // Each route's subject template becomes a NATS wildcard, such as `orders.>`.
        subject_filters: targets.into_iter().filter_map(check::subject_filter).collect(),
        // A test start must create no stream.
        is_dry_run: context.is_test_start,
    };
    RequestSink::start(connector, context).await
}

struct NatsConnection {
    client: Client,
    /// The connector that opened this connection, which holds the sink's configuration.
    settings: NatsConnector,
    server_events: Arc<ServerEvents>,
    /// Lets only one failed event at a time check for a missing stream, which limits the load on
    /// the JetStream API.
    diagnosis_lock: Mutex<()>,
}

impl Connection for NatsConnection {
    /// Publishes the event, and waits for a stream's acknowledgement.
    async fn send(&self, event: &RoutedEvent, deduplication_id: &str) -> Reply {
        let subject = event.destination.name();
        let sent_at = Instant::now();
        let request = match message::publish_request(event, deduplication_id) {
            // Disable the client's timeout, because the loop below enforces the configured one.
            Ok(request) => request.timeout(None),
            Err(failure) => return Reply::Failed(failure),
        };

        let mut response = pin!(self.client.send_request(subject.to_string(), request));
        let error = loop {
            match timeout(DENIAL_CHECK_INTERVAL, &mut response).await {
                Ok(Ok(response)) => return message::parse_reply(&subject, &response.payload),
                Ok(Err(error)) => break error.kind(),
                // In the remaining arms, the interval has passed without a response.
                Err(_) if self.server_events.was_denied(&subject, sent_at) => {
                    let failure =
                        Failure::fixable(format!("the NATS user may not publish to `{subject}`"));
                    return Reply::Failed(
                        failure
                            .code("permission")
                            .fix("add the subject to the user's `publish` permissions"),
                    );
                }
                Err(_) if sent_at.elapsed() >= self.settings.config.timeout => {
                    break RequestErrorKind::TimedOut;
                }
                Err(_) => {}
            }
        };
        // Boxing keeps the large future of this rare path out of every `send` future.
        Box::pin(self.diagnose_failed_publish(&subject, error)).await
    }

    async fn closed(&self) {
        self.server_events.disconnected.notified().await;
    }

    /// Reports missing streams, and stream settings that can lose events, for `pgoutbox check`.
    async fn inspect(&self) -> TestStartDetails {
        check::inspect(self).await
    }
}

impl NatsConnection {
    /// Finds out why a publish to `subject` got no acknowledgement, and returns the failure with
    /// its fix.
    async fn diagnose_failed_publish(&self, subject: &str, error: RequestErrorKind) -> Reply {
        if error == RequestErrorKind::MaxPayloadExceeded {
            let message = format!(
                "the event exceeds the server's limit of {} bytes",
                self.client.max_payload()
            );
            return Reply::Failed(
                Failure::new(FailureClass::Poison, message)
                    .code("max_payload")
                    .fix("raise the server's `max_payload`"),
            );
        }

        // NATS answers "no responders" if nothing listens on the subject. That happens both if the
        // stream is missing and while it elects a leader, so ask the JetStream API. This
        // call also creates the stream, if that is configured.
        if let Some(failure) = self.diagnose_missing_stream(subject).await {
            return Reply::Failed(failure);
        }

        // Acknowledgements arrive on subjects below `inbox_prefix`, so the user must be allowed to
        // subscribe to those.
        let failure = Failure::transient(format!("no stream acknowledged the event for `{subject}`"))
            .fix(format!("check that JetStream is enabled, that a stream has this subject and a leader, and that the user may \
                  subscribe to `{}.>`", self.settings.config.inbox_prefix));
        match error {
            RequestErrorKind::NoResponders => Reply::Failed(failure.code("no_responders")),
            // After any other error, such as a timeout, the stream may have stored the event.
            _ => Reply::unconfirmed(failure),
        }
    }
}
