//! Lets AWS's SDK send its requests through the relay's HTTP client. The SDK retries them itself.

use std::env;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_smithy_runtime_api::client::http::{
    HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpConnector,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;
use aws_smithy_types::body::SdkBody;
use bytes::Bytes;
use hyper::Response;
use pgoutbox_config::TlsFiles;
use reqwest::{Method, Url};

use crate::http_client::{HttpError, HttpOptions, Transport, is_temporary};

/// Fragments of the STS error responses that report a transient failure although their status
/// is 400.
const TEMPORARY_CODES: [&str; 2] = ["<Code>Throttling", "<Code>IDPCommunicationError<"];

/// The HTTP client that the SDK uses for one credential lookup.
#[derive(Clone, Debug, Default)]
pub(super) struct Connector {
    timeouts: HttpConnectorSettings,
    /// Whether the last request failed transiently. All clones share the flag, so the code that
    /// gave the SDK a clone can read it to classify a failed lookup. The SDK's own error is
    /// not enough for that, because it usually hides the HTTP status.
    last_was_temporary: Arc<AtomicBool>,
}

impl Connector {
    pub(super) fn last_was_temporary(&self) -> bool {
        self.last_was_temporary.load(Ordering::Relaxed)
    }

    /// Sends one of the SDK's requests, and reads the whole response.
    async fn send(&self, request: HttpRequest) -> Result<Response<Bytes>, HttpError> {
        let url = Url::parse(request.uri()).map_err(|_| HttpError::Url)?;
        let method: Method = request.method().parse().map_err(|_| HttpError::Url)?;
        let ca_file = env::var_os("AWS_CA_BUNDLE").filter(|it| !it.is_empty()).map(PathBuf::from);
        let files = TlsFiles { ca_file, ..TlsFiles::default() };
        // The SDK uses plain HTTP for the credential endpoint of this EC2 instance or container.
        // Such a request must not go through a proxy, which would see the credentials, or
        // would return those of the machine that the proxy runs on.
        let may_use_proxy = url.scheme() == "https";
        let service_name = "AWS";
        let options = HttpOptions {
            may_use_proxy,
            redirects: None,
            connect_timeout: self.timeouts.connect_timeout(),
            read_timeout: self.timeouts.read_timeout(),
        };
        let transport = Transport::new(&url, service_name, &files, options)?;

        let body = request.body().bytes().unwrap_or_default().to_vec();
        // Requesting credentials twice is harmless, so the transport may send the request again if
        // a connection fails.
        let is_repeatable = true;
        let sending = transport.send(method, is_repeatable, move |mut builder| {
            for (name, value) in request.headers() {
                builder = builder.header(name, value);
            }
            builder.body(body)
        });
        sending.await
    }
}

impl HttpClient for Connector {
    fn http_connector(
        &self,
        timeouts: &HttpConnectorSettings,
        _: &RuntimeComponents,
    ) -> SharedHttpConnector {
        SharedHttpConnector::new(Self { timeouts: timeouts.clone(), ..self.clone() })
    }
}

impl HttpConnector for Connector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let connector = self.clone();
        HttpConnectorFuture::new(async move {
            // If the SDK times out, it drops this future. Setting the flag first makes that count
            // as transient.
            connector.last_was_temporary.store(true, Ordering::Relaxed);
            let answer = connector.send(request).await;
            let is_transient = is_transient_failure(&answer);
            connector.last_was_temporary.store(is_transient, Ordering::Relaxed);

            // The SDK retries I/O errors, but not user errors.
            let response = answer.map_err(|error| {
                if is_transient {
                    ConnectorError::io(error.into())
                } else {
                    ConnectorError::user(error.into())
                }
            })?;
            HttpResponse::try_from(response.map(SdkBody::from))
                .map_err(|error| ConnectorError::other(error.into(), /* kind */ None))
        })
    }
}

fn is_transient_failure(answer: &Result<Response<Bytes>, HttpError>) -> bool {
    match answer {
        Ok(response) => {
            let body = String::from_utf8_lossy(response.body());
            is_temporary(response.status()) || TEMPORARY_CODES.iter().any(|it| body.contains(it))
        }
        Err(HttpError::Url | HttpError::Credentials | HttpError::Tls(_)) => false,
        Err(_) => true,
    }
}
