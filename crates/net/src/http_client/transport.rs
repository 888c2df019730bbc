//! Sends a single HTTP request, with limits on the time and size of the response. The general HTTP
//! client, the AWS logins and the span exporter all build on this module.
//!
//! A request never bypasses the environment's proxy, whatever that answers, because the proxy may
//! enforce which servers the host can reach.

use http_body_util::{BodyExt as _, Limited};
use hyper::Response;
use hyper_util::client::proxy::matcher::Matcher;
use pgoutbox_config::TlsFiles;
use pgoutbox_primitives::log::warn;
use reqwest::{Body, Method, RequestBuilder, Url};
use tokio::time::timeout;

use super::HttpResult;
use super::clients::{HttpOptions, ServerClients};
use super::error::{HttpError, RESPONSE_TIMEOUT, error_chain, root_cause_message};
use super::redirect::RefusedRedirect;
use crate::tls;

pub(super) const MAX_RESPONSE_BODY_BYTES: usize = 32 << 20;

/// An HTTP client for one URL.
pub(crate) struct Transport<'a> {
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
    pub(crate) fn new(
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

    /// Sends a request. If `is_repeatable` is set, it is sent once more if its connection breaks.
    pub(crate) async fn send(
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
        let sending = Box::pin(clients.execute(request, is_repeatable));
        let result = self.read_response(sending).await;
        // After a failure, the pool replaces its connections sooner, because new ones may reach a
        // healthy server.
        let is_healthy = result.as_ref().is_ok_and(|it| !it.status().is_server_error());
        if !is_healthy {
            clients.pool.on_failure();
        }
        if let Ok(response) = &result {
            self.warn_if_proxy_may_have_answered(&clients, response.status().as_u16());
        }
        result
    }

    /// Names the proxy after a status that is typical of one that refuses or fails. Over plain
    /// HTTP, a response does not show whether it comes from the proxy or the server, and the
    /// caller's error would only blame the server.
    fn warn_if_proxy_may_have_answered(&self, clients: &ServerClients, status: u16) {
        let Some(proxy) = &self.proxy else { return };
        if self.url.scheme() != "http" || !matches!(status, 403 | 407 | 502..=504) {
            return;
        }
        clients.proxy_warning.call_once(|| {
            warn!(
                proxy,
                host = self.url.host_str(),
                fix = "check the proxy's rules and login, or add the host to `NO_PROXY`",
                "status {status} may come from the proxy instead of {}",
                self.name
            );
        });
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
