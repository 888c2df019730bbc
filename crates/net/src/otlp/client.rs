//! Provides the HTTP client through which OpenTelemetry's exporter reaches the collector, so that
//! spans get the relay's TLS and proxy handling.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Request, Response};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use parking_lot::Mutex;
use pgoutbox_config::TlsFiles;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use prost::Message as _;

use super::{env_var, otlp_env_var};
use crate::http_client::{HttpOptions, Transport, is_localhost, join_url};

const DEFAULT_TIMEOUT_MS: u64 = 10_000;

/// How much of the collector's error message is kept for the log.
const MAX_MESSAGE_CHARS: usize = 300;

#[derive(Clone)]
pub(super) struct CollectorClient {
    transport: Arc<Transport<'static>>,
    request_timeout: Duration,
    /// What went wrong with the last request, if anything. The export thread takes it after each
    /// batch.
    pub(super) last_problem: Arc<Mutex<Option<ExportProblem>>>,
}

/// The cause of a network error, or the details of a *partial success*, in which the collector
/// accepts a request but rejects some of its spans. The client records these itself, because
/// OpenTelemetry's exporter does not pass them on.
pub(super) struct ExportProblem {
    /// The number of spans that the collector rejected in a partial success. It is 0 for a network
    /// error.
    pub(super) rejected: usize,
    pub(super) message: String,
}

impl CollectorClient {
    pub(super) fn from_environment() -> Result<Self, Failure> {
        if otlp_env_var("PROTOCOL").is_some_and(|it| !it.eq_ignore_ascii_case("http/protobuf")) {
            return Err(Failure::fixable("the only supported OTLP protocol is `http/protobuf`")
                .fix("set `OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf`, and use the collector's HTTP port, usually 4318"));
        }

        // The endpoint for traces is a complete URL, whereas the general endpoint is a base URL.
        let url = match env_var("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") {
            Some(url) => join_url(&url, /* path to append */ ""),
            None => join_url(
                otlp_env_var("ENDPOINT").as_deref().unwrap_or("http://localhost:4318"),
                "/v1/traces",
            ),
        };
        let url = url.map_err(|_| {
            Failure::fixable("the OTLP endpoint is not an HTTP URL")
                .fix("write it like `http://collector:4318`")
        })?;

        let path = |suffix| otlp_env_var(suffix).map(PathBuf::from);
        let tls = TlsFiles {
            ca_file: path("CERTIFICATE"),
            identity: path("CLIENT_CERTIFICATE").zip(path("CLIENT_KEY")),
            // No server certificate is exempt from the usual verification.
            pinned: None,
        };
        let timeout_ms = otlp_env_var("TIMEOUT")
            .and_then(|it| it.parse().ok())
            .filter(|it| *it > 0)
            .unwrap_or(DEFAULT_TIMEOUT_MS);
        let may_use_proxy = !is_localhost(url.as_str());
        let options = HttpOptions { may_use_proxy, redirects: None, ..HttpOptions::default() };
        let transport = Transport::new(&url, "the OTLP collector", &tls, options)
            .map_err(|error| Failure::fixable("cannot create the OTLP client").cause(error))?;
        Ok(Self {
            transport: transport.into(),
            request_timeout: Duration::from_millis(timeout_ms),
            last_problem: Arc::default(),
        })
    }
}

#[async_trait::async_trait]
impl opentelemetry_http::HttpClient for CollectorClient {
    async fn send_bytes(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, opentelemetry_http::HttpError> {
        let (head, body) = request.into_parts();
        // Duplicate spans are acceptable, so the transport may retry if a proxy or a connection
        // fails.
        let is_repeatable = true;
        let response = self
            .transport
            .send(head.method, is_repeatable, |builder| {
                builder.headers(head.headers).body(body).timeout(self.request_timeout)
            })
            .await;
        *self.last_problem.lock() = match &response {
            Ok(response) => partial_success(response),
            Err(error) => Some(ExportProblem { rejected: 0, message: error.to_string() }),
        };
        Ok(response?)
    }
}

/// Returns a problem if the response has a success status, but says that some spans were rejected.
fn partial_success(response: &Response<Bytes>) -> Option<ExportProblem> {
    if !response.status().is_success() {
        return None;
    }
    let body = response.body().clone();
    let partial = ExportTraceServiceResponse::decode(body).ok()?.partial_success?;
    let rejected = usize::try_from(partial.rejected_spans).ok().filter(|it| *it > 0)?;
    let reason: String = partial.error_message.chars().take(MAX_MESSAGE_CHARS).collect();
    Some(ExportProblem {
        rejected,
        message: format!("the collector rejected {}: {reason}", counted(rejected as u64, "span")),
    })
}

impl fmt::Debug for CollectorClient {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("CollectorClient")
    }
}
