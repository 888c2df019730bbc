//! Sends HTTP requests with `reqwest` to a running relay, RabbitMQ's management API, schema
//! registries, token endpoints and alert receivers. Requests to one server share their connections,
//! until a certificate file changes.
//!
//! No error here shows more of a URL than its origin, because the rest may be a secret.

mod error;
mod redirect;
mod retry;
mod pool;
mod clients;
mod transport;
mod loopback;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use bytes::Bytes;
pub(super) use clients::HttpOptions;
pub use clients::USER_AGENT;
pub use error::{HttpError, root_cause_message};
use hyper::Response;
pub use loopback::LoopbackClient;
use pgoutbox_config::{Credentials, TlsFiles, percent_encode};
use pgoutbox_primitives::boxed;
pub use pool::RenewedPool;
use redirect::RedirectedRequest;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{Method, RequestBuilder, StatusCode, Url};
pub use retry::{is_temporary, retry_after};
pub(super) use transport::Transport;
pub use transport::proxy_for;

/// A server, and how to log in to it. Requests use the environment's proxy, follow the redirects
/// that the module `redirect` allows, and are retried after a status that [`is_temporary`]. A
/// response with an error status is still returned as `Ok`.
#[derive(Clone, Copy, Debug)]
pub struct Peer<'a> {
    /// `http://host:port/path?query` or `https://…`.
    pub url: &'a str,
    /// The server's name in error messages, such as "the schema registry".
    pub name: &'a str,
    pub credentials: Option<&'a Credentials>,
    /// The certificate files for `https`, which are checked for changes before every request.
    pub tls: &'a TlsFiles,
}

/// The HTTP endpoint of a running relay. A loopback address is never reached through a proxy.
#[derive(Clone, Debug, Default)]
pub struct RelayPeer {
    pub url: String,
    pub credentials: Option<Credentials>,
    pub tls: TlsFiles,
}

/// The body of a request. A request without a body is a GET, and any other is a POST.
#[derive(Clone, Copy)]
enum RequestBody<'a> {
    Nothing,
    Json(&'a Bytes),
    Form(&'a [(&'a str, &'a str)]),
}

type HttpResult = Result<Response<Bytes>, HttpError>;

impl Peer<'_> {
    /// Sends a GET request for `path`, which is appended to the URL's path and may have a query.
    #[boxed]
    pub async fn get(&self, path: &str) -> HttpResult {
        let may_use_proxy = true;
        self.request(path, RequestBody::Nothing, may_use_proxy, is_temporary).await
    }

    /// Like [`Self::get`], but returns a 429 at once, for a caller that handles rate limits itself.
    pub async fn get_unless_throttled(&self, path: &str) -> HttpResult {
        let may_use_proxy = true;
        self.request(path, RequestBody::Nothing, may_use_proxy, |it| it.is_server_error()).await
    }

    /// Posts a JSON document to `path`. The request may be retried, so it must be idempotent.
    #[boxed]
    pub async fn post_json(&self, path: &str, json: Bytes) -> HttpResult {
        let may_use_proxy = true;
        self.request(path, RequestBody::Json(&json), may_use_proxy, is_temporary).await
    }

    /// Posts a form to the peer's URL. The request may be retried, so it must be idempotent.
    #[boxed]
    pub async fn post_form(&self, form: &[(&str, &str)]) -> HttpResult {
        let may_use_proxy = true;
        let extra_path = "";
        self.request(extra_path, RequestBody::Form(form), may_use_proxy, is_temporary).await
    }

    /// Sends a request, and retries it a limited number of times while `should_retry` accepts the
    /// status.
    async fn request(
        &self,
        path: &str,
        content: RequestBody<'_>,
        may_use_proxy: bool,
        should_retry: fn(StatusCode) -> bool,
    ) -> HttpResult {
        let url = join_url(self.url, path)?;
        let is_get = matches!(content, RequestBody::Nothing);
        let has_client_certificate = self.tls.identity.is_some();
        let has_credentials =
            self.credentials.is_some() || has_client_certificate || !url.username().is_empty();
        let redirects = Some(RedirectedRequest { is_get, has_credentials });
        let options = HttpOptions { may_use_proxy, redirects, ..HttpOptions::default() };
        let transport = Transport::new(&url, self.name, self.tls, options)?;

        let method = if is_get { Method::GET } else { Method::POST };
        // If a connection fails, the transport can resend the request, so the server may
        // receive it twice. Retrying a 502 has the same risk, because the server behind the
        // gateway may already have handled the request. The transport may therefore repeat
        // exactly the requests that the caller would retry after a 502.
        let is_repeatable = should_retry(StatusCode::BAD_GATEWAY);
        let attempt = || {
            transport.send(method.clone(), is_repeatable, |request| {
                self.add_headers_and_body(request, content)
            })
        };
        Box::pin(retry::with_retries(attempt, should_retry)).await
    }

    fn add_headers_and_body(
        &self,
        request: RequestBuilder,
        content: RequestBody<'_>,
    ) -> RequestBuilder {
        let request = request.header(ACCEPT, "application/json");
        let request = match self.credentials {
            Some(Credentials::Password { username, password }) => {
                request.basic_auth(username, Some(password.expose()))
            }
            Some(Credentials::Token(token)) => request.bearer_auth(token.expose()),
            None => request,
        };
        match content {
            RequestBody::Nothing => request,
            RequestBody::Json(json) => {
                request.header(CONTENT_TYPE, "application/json").body(json.clone())
            }
            RequestBody::Form(form) => request.form(form),
        }
    }
}

impl RelayPeer {
    /// Sends a GET request like [`Peer::get`], but does not retry a 503. From a relay, that status
    /// is a valid answer about its state, for example that it is not ready.
    #[boxed]
    pub async fn get(&self, path: &str) -> HttpResult {
        let should_retry =
            |status| is_temporary(status) && status != StatusCode::SERVICE_UNAVAILABLE;
        self.request(path, RequestBody::Nothing, should_retry).await
    }

    /// Posts a command without any retry, because a command that failed may still have been
    /// applied.
    #[boxed]
    pub async fn post_json(&self, path: &str, json: Bytes) -> HttpResult {
        let never_retry = |_: StatusCode| false;
        self.request(path, RequestBody::Json(&json), never_retry).await
    }

    async fn request(
        &self,
        path: &str,
        content: RequestBody<'_>,
        should_retry: fn(StatusCode) -> bool,
    ) -> HttpResult {
        let Self { url, credentials, tls } = self;
        let peer = Peer { url, name: "the relay", credentials: credentials.as_ref(), tls };
        let may_use_proxy = !is_localhost(url);
        peer.request(path, content, may_use_proxy, should_retry).await
    }
}

/// Percent-encodes `text` for use as one path segment or one query value.
pub fn encode_url_component(text: &str) -> String {
    percent_encode(text.as_bytes())
}

/// Appends `path` to the path of the HTTP URL `base`. If `path` has a query, it is appended to that
/// of `base`.
pub fn join_url(base: &str, path: &str) -> Result<Url, HttpError> {
    let mut url = Url::parse(base).map_err(|_| HttpError::Url)?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(HttpError::Url);
    }
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    if !path.is_empty() {
        url.set_path(&format!("{}{path}", url.path().trim_end_matches('/')));
    }
    if !query.is_empty() {
        let combined = url
            .query()
            .map_or_else(|| query.to_owned(), |base_query| format!("{base_query}&{query}"));
        url.set_query(Some(&combined));
    }
    Ok(url)
}

/// Returns whether the URL's host is `localhost`, a loopback address or the unspecified address.
pub fn is_localhost(url: &str) -> bool {
    let Ok(url) = Url::parse(url) else { return false };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let address = host.parse::<IpAddr>().map(|address| address.to_canonical());
    host == "localhost" || address.is_ok_and(|it| it.is_loopback() || it.is_unspecified())
}
