//! The exporter's HTTP client, with the relay's TLS and proxy handling.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Request, Response};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use parking_lot::Mutex;
use prost::Message as _;
use reqwest::redirect::Policy;

use super::{exporter_variable, variable};
use crate::config::TlsFiles;
use crate::net::http_client::{Transport, is_this_host, join};
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;

#[derive(Clone)]
pub(super) struct CollectorClient {
    transport: Arc<Transport<'static>>,
    pub(super) last_problem: Arc<Mutex<Option<ExportProblem>>>,
}

/// What the exporter discards: the cause of a network error, or a partial success.
pub(super) struct ExportProblem {
    /// The spans that a successful response rejects.
    pub(super) rejected: usize,
    pub(super) message: String,
}

impl CollectorClient {
    pub(super) fn from_environment() -> Result<Self, Failure> {
        if exporter_variable("PROTOCOL").is_some_and(|it| !it.eq_ignore_ascii_case("http/protobuf"))
        {
            return Err(Failure::fixable("the only supported OTLP protocol is `http/protobuf`")
                .fix("set `OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf`, and use the collector's HTTP port, usually 4318"));
        }
        let url = match variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") {
            Some(url) => join(&url, ""),
            None => join(
                exporter_variable("ENDPOINT").as_deref().unwrap_or("http://localhost:4318"),
                "/v1/traces",
            ),
        };
        let url = url.map_err(|_| {
            Failure::fixable("the OTLP endpoint is not an HTTP URL")
                .fix("write it like `http://collector:4318`")
        })?;
        let path = |suffix| exporter_variable(suffix).map(PathBuf::from);
        let tls = TlsFiles {
            ca_file: path("CERTIFICATE"),
            identity: path("CLIENT_CERTIFICATE").zip(path("CLIENT_KEY")),
            pinned: None,
        };
        let millis = exporter_variable("TIMEOUT")
            .and_then(|it| it.parse().ok())
            .filter(|it| *it > 0)
            .unwrap_or(10_000);
        let transport = Transport::new(
            &url,
            "the OTLP collector",
            &tls,
            !is_this_host(url.as_str()),
            |client| client.redirect(Policy::none()).timeout(Duration::from_millis(millis)),
        );
        let transport = transport
            .map_err(|error| Failure::fixable("cannot create the OTLP client").cause(error))?;
        Ok(Self { transport: transport.into(), last_problem: Arc::default() })
    }
}

#[async_trait::async_trait]
impl opentelemetry_http::HttpClient for CollectorClient {
    async fn send_bytes(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, opentelemetry_http::HttpError> {
        let (head, body) = request.into_parts();
        let response =
            self.transport.send(head.method, true, |it| it.headers(head.headers).body(body)).await;
        *self.last_problem.lock() = match &response {
            Ok(response) => partial_success(response),
            Err(error) => Some(ExportProblem { rejected: 0, message: error.to_string() }),
        };
        Ok(response?)
    }
}

fn partial_success(response: &Response<Bytes>) -> Option<ExportProblem> {
    let body = Some(response.body().clone()).filter(|_| response.status().is_success())?;
    let partial = ExportTraceServiceResponse::decode(body).ok()?.partial_success?;
    let rejected = usize::try_from(partial.rejected_spans).ok().filter(|it| *it > 0)?;
    let reason: String = partial.error_message.chars().take(300).collect();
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
