//! Sends a single HTTP request, with limits on the time and size of the response. The general HTTP
//! client, the AWS logins and the span exporter all build on this module.
//!
//! If a request appears to fail because of the environment's proxy, it is sent again over a direct
//! connection. This keeps a deployment working that sets a proxy but omits an internal host from
//! `NO_PROXY`. Releases before 0.3.0 ignore the proxy variables, so an upgrade would otherwise
//! break such a deployment.

use http_body_util::{BodyExt as _, Limited};
use hyper::Response;
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::{Body, Method, RequestBuilder, Url};
use tokio::time::timeout;
use tracing::warn;

use super::HttpResult;
use super::clients::{HttpOptions, ServerClients};
use super::error::{HttpError, RESPONSE_TIMEOUT, error_chain, root_cause_message};
use super::redirect::RefusedRedirect;
use crate::config::TlsFiles;
use crate::net::tls;

pub(super) const MAX_RESPONSE_BODY_BYTES: usize = 32 << 20;

/// An HTTP client for one URL.
pub(in crate::net) struct Transport<'a> {
    files: TlsFiles,
    options: HttpOptions,
    /// The `host:port` of the proxy, if requests use one.
    proxy: Option<String>,
    url: Url,
    /// The server's name in messages, such as "the schema registry".
    name: &'a str,
}

impl<'a> Transport<'a> {
    /// Creates the transport without connecting. It fails if the certificates that `url` needs are
    /// unusable.
    pub(in crate::net) fn new(
        url: &Url,
        name: &'a str,
        files: &TlsFiles,
        options: HttpOptions,
    ) -> Result<Self, HttpError> {
        // Even a plain `http` URL needs TLS if the proxy itself is reached over HTTPS.
        let may_need_tls = url.scheme() == "https" || options.may_use_proxy;
        let files = if may_need_tls { files.clone() } else { TlsFiles::default() };
        // This call only checks that the clients can be built. They are not kept, because `send`
        // may run on another runtime, or after the files have changed.
        ServerClients::get(url, &files, options)?;
        let proxy = if options.may_use_proxy { proxy_for(url) } else { None };
        Ok(Self { files, options, proxy, url: url.clone(), name })
    }

    /// Sends a request. If the proxy seems to have caused a failure, the request is sent again over
    /// a direct connection. Unless `is_repeatable` is set, that happens only if the server
    /// cannot have acted on the first attempt.
    pub(in crate::net) async fn send(
        &self,
        method: Method,
        is_repeatable: bool,
        add_headers_and_body: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> HttpResult {
        let clients = ServerClients::get(&self.url, &self.files, self.options)?;
        let request = add_headers_and_body(clients.pool.client().request(method, self.url.clone()));
        // The URL is already parsed, so an error here means that the credentials are not a valid
        // header value.
        let request = request.build().map_err(|_| HttpError::Credentials)?;
        let request_copy = request.try_clone();
        let sending = Box::pin(clients.execute(request, is_repeatable));
        let first_result = self.read_response(sending).await;
        // After a failure, the pool replaces its connections sooner, because new ones may reach a
        // healthy server.
        let is_healthy = first_result.as_ref().is_ok_and(|it| !it.status().is_server_error());
        if !is_healthy {
            clients.pool.on_failure();
        }

        let (Some(proxy), Some(request_copy)) = (&self.proxy, request_copy) else {
            return first_result;
        };
        if !should_bypass_proxy(&first_result, is_repeatable) {
            return first_result;
        }
        let Ok(direct) = self.read_response(clients.direct.execute(request_copy)).await else {
            return first_result;
        };

        // The same status on both paths came from the server, so the proxy is not at fault.
        let has_same_status =
            first_result.is_ok_and(|response| response.status() == direct.status());
        if !has_same_status {
            warn!(
                proxy,
                host = self.url.host_str(),
                fix = "add the host to `NO_PROXY`",
                "the proxy failed a request to {}, which was then sent directly",
                self.name
            );
        }
        Ok(direct)
    }

    /// Waits until `sending` returns the headers, and reads the whole response.
    async fn read_response(
        &self,
        sending: impl Future<Output = reqwest::Result<reqwest::Response>>,
    ) -> HttpResult {
        let response = timeout(RESPONSE_TIMEOUT, sending).await;
        let response = response
            .map_err(|_| HttpError::ResponseTimeout)?
            .map_err(|it| self.classify_error(&it))?;
        let (head, body) = Response::<Body>::from(response).into_parts();
        let body =
            timeout(RESPONSE_TIMEOUT, Limited::new(body, MAX_RESPONSE_BODY_BYTES).collect()).await;
        let body = body.map_err(|_| HttpError::BodyTimeout)?;
        let body = body.map_err(|error| HttpError::Unreadable(root_cause_message(&*error)))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    fn classify_error(&self, error: &reqwest::Error) -> HttpError {
        let host = self.url.host_str().unwrap_or_default();
        let handshake = format!("TLS handshake failed with {} at `{host}`", self.name);
        if let Some(refused) =
            error_chain(error).find_map(|it| it.downcast_ref::<RefusedRedirect>())
        {
            HttpError::Redirect(refused.clone())
        } else if let Some(failure) = tls::as_tls_failure(error, handshake) {
            HttpError::Tls(failure)
        } else if !error.is_connect() {
            HttpError::ConnectionLost(root_cause_message(error))
        } else if let Some(proxy) = &self.proxy {
            HttpError::Proxy { proxy: proxy.clone(), reason: root_cause_message(error) }
        } else {
            HttpError::Connect(root_cause_message(error))
        }
    }
}

/// Returns the `host:port` of the proxy that the environment selects for `url`, by the same rules
/// as `reqwest`.
pub fn proxy_for(url: &Url) -> Option<String> {
    let proxy = Matcher::from_env().intercept(&url.as_str().parse().ok()?)?;
    let authority = proxy.uri().authority()?.as_str();
    // Any credentials precede the `@`, and are left out.
    authority.rsplit('@').next().map(str::to_owned)
}

/// Returns whether the proxy may have caused this result, and the request can safely be sent again.
/// Over plain HTTP, a response does not show whether it comes from the proxy or the server, so
/// every status that is typical of a failing proxy counts.
fn should_bypass_proxy(answer: &HttpResult, is_repeatable: bool) -> bool {
    match answer.as_ref().map(|response| response.status().as_u16()) {
        // The request was denied (Forbidden, Proxy Authentication Required) or never sent, so the
        // server has not acted on it.
        Ok(403 | 407) | Err(HttpError::Proxy { .. } | HttpError::Tls(_)) => true,
        // After a gateway error, a timeout or a lost connection, the server may have acted on it.
        Ok(502..=504) | Err(HttpError::ResponseTimeout | HttpError::ConnectionLost(_)) => {
            is_repeatable
        }
        _ => false,
    }
}
