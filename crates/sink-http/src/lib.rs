//! Implements the webhook sink, which sends one `POST` per event (docs/http.md).
//!
//! The configured URL may contain a secret, so error messages show only its origin, the endpoint's
//! `address`.
//!
//! - `connect` tests that the receiver can be reached, and builds the HTTP client.
//! - `message` builds and signs the request for an event.
//! - `status` turns a response's status code into the result of the delivery.

mod connect;
mod message;
mod status;

use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::Response;
use pgoutbox_config::HttpSinkConfig;
use pgoutbox_net::http_client::{RenewedPool, root_cause_message};
use pgoutbox_net::tls;
use pgoutbox_primitives::failure::{Failure, FailureScope};
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::request::{Connection, Reply, RequestSink, SinkContext};
use reqwest::Body;
use tokio::time::timeout;

pub use self::connect::{CONNECT_FIX, cannot_connect, open_pool};

/// The most of a response body that is read. A body is read only so that the connection can be
/// reused, and a larger one closes the connection.
const MAX_RESPONSE_BODY_BYTES: usize = 64 << 10;
/// How long to wait for a response body before the connection is closed instead.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn start(
    config: &HttpSinkConfig,
    context: SinkContext<'_>,
) -> Result<RequestSink, Failure> {
    RequestSink::start(connect::HttpConnector(config.clone()), context).await
}

/// The handle with which the driver in `sink::request` sends to the receiver. It stands for a whole
/// pool of TCP connections.
struct HttpConnection {
    pool: RenewedPool,
    config: HttpSinkConfig,
}

impl Connection for HttpConnection {
    async fn send(&self, event: &RoutedEvent, deduplication_id: &str) -> Reply {
        let reply = self.post(event, deduplication_id).await;
        // Unless the event itself is at fault, the pool replaces its connections early, as new ones
        // may reach a healthy server.
        if matches!(&reply, Reply::Failed(failure) if !failure.is_caused_by_event()) {
            self.pool.on_failure();
        }
        reply
    }
}

impl HttpConnection {
    /// Posts one event, and retries once if the connection breaks.
    async fn post(&self, event: &RoutedEvent, deduplication_id: &str) -> Reply {
        let HttpSinkConfig { endpoint, timeout: limit, .. } = &self.config;
        let address = &endpoint.address;
        let mut is_retry = false;
        loop {
            let request = match message::request(
                &self.pool.client(),
                &self.config,
                event,
                deduplication_id,
            ) {
                Ok(request) => request,
                Err(failure) => return Reply::Failed(failure),
            };

            let error = match timeout(*limit, request.send()).await {
                Ok(Ok(response)) => {
                    let response = Response::<Body>::from(response);
                    let reply = status::classify_response(address, &response);
                    let body = Limited::new(response.into_body(), MAX_RESPONSE_BODY_BYTES);
                    timeout(BODY_TIMEOUT, body.collect()).await.ok();
                    return reply;
                }
                Ok(Err(error)) => error,
                Err(_) => {
                    let failure =
                        Failure::transient(format!("`{address}` did not respond within {limit:?}"));
                    return Reply::unconfirmed(
                        failure
                            .fix("check the receiver, or raise the sink's `timeout`")
                            .with_scope(FailureScope::Unknown),
                    );
                }
            };

            // A failed retry is always reported as in doubt (`Reply::unconfirmed`). Even if it
            // could not connect, the first attempt may have reached the receiver.
            if is_retry {
                let message =
                    format!("no valid response from `{address}`: {}", root_cause_message(&error));
                return Reply::unconfirmed(
                    Failure::transient(message).with_scope(FailureScope::Unknown),
                );
            } else if error.is_connect() || tls::rustls_error(&error).is_some() {
                return Reply::Unreachable(connect::cannot_connect(
                    address,
                    &root_cause_message(&error),
                ));
            }
            // A server may close an idle connection just as it is reused, so the request gets a
            // second attempt.
            is_retry = true;
        }
    }
}
