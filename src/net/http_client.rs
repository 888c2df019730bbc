//! Outgoing HTTP, by `reqwest`: to a relay, RabbitMQ's management API, schema registries, token endpoints and the
//! receivers of alerts. Each request has a client of its own, so certificate files are read again.
//!
//! No error here shows more of a URL than its origin, because the rest may be a secret.

mod error;
mod redirect;
mod retry;
mod transport;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use bytes::Bytes;
use hyper::Response;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{Method, RequestBuilder, StatusCode, Url};

use crate::config::{Credentials, TlsFiles, percent_encode};
pub use error::{HttpError, reason};
pub use retry::{is_temporary, retry_after};
pub(super) use transport::Transport;
pub use transport::{USER_AGENT, proxy_for};

/// A server, and how to log in to it. Requests use the environment's proxy, follow safe redirects, and are retried after
/// a status that [`is_temporary`]. Any status counts as a response.
#[derive(Clone, Copy, Debug)]
pub struct Peer<'a> {
    /// `http://host:port/path?query` or `https://…`.
    pub url: &'a str,
    /// What messages about TLS call it.
    pub name: &'a str,
    pub credentials: Option<&'a Credentials>,
    /// Files for `https`; read at every request.
    pub tls: &'a TlsFiles,
}

/// The HTTP endpoint of a running relay. A loopback address is never reached through a proxy.
#[derive(Clone, Debug, Default)]
pub struct RelayPeer {
    pub url: String,
    pub credentials: Option<Credentials>,
    pub tls: TlsFiles,
}

/// What a request sends.
#[derive(Clone, Copy)]
enum Content<'a> {
    Nothing,
    Json(&'a Bytes),
    Form(&'a [(&'a str, &'a str)]),
}

type Answer = Result<Response<Bytes>, HttpError>;

impl Peer<'_> {
    /// The response for `path`, which is appended to the URL's path and may have a query.
    pub async fn get(&self, path: &str) -> Answer {
        self.request(path, Content::Nothing, true, is_temporary).await
    }

    /// Posts a JSON document, which the server must tolerate more than once.
    pub async fn post_json(&self, path: &str, json: Bytes) -> Answer {
        self.request(path, Content::Json(&json), true, is_temporary).await
    }

    /// Posts a form to the URL itself, on the same condition.
    pub async fn post_form(&self, form: &[(&str, &str)]) -> Answer {
        self.request("", Content::Form(form), true, is_temporary).await
    }

    async fn request(
        &self,
        path: &str,
        content: Content<'_>,
        may_use_proxy: bool,
        is_retried: fn(StatusCode) -> bool,
    ) -> Answer {
        let url = join(self.url, path)?;
        let is_get = matches!(content, Content::Nothing);
        let has_credentials =
            self.credentials.is_some() || self.tls.identity.is_some() || !url.username().is_empty();
        let transport = Transport::new(&url, self.name, self.tls, may_use_proxy, |client| {
            client.redirect(redirect::policy(is_get, has_credentials))
        })?;
        let method = if is_get { Method::GET } else { Method::POST };
        let is_repeatable = is_retried(StatusCode::BAD_GATEWAY);
        let attempt =
            || transport.send(method.clone(), is_repeatable, |it| self.complete(it, content));
        Box::pin(retry::repeat(attempt, is_retried)).await
    }

    fn complete(&self, request: RequestBuilder, content: Content<'_>) -> RequestBuilder {
        let request = request.header(ACCEPT, "application/json");
        let request = match self.credentials {
            Some(Credentials::Password { username, password }) => {
                request.basic_auth(username, Some(password.expose()))
            }
            Some(Credentials::Token(token)) => request.bearer_auth(token.expose()),
            None => request,
        };
        match content {
            Content::Nothing => request,
            Content::Json(json) => {
                request.header(CONTENT_TYPE, "application/json").body(json.clone())
            }
            Content::Form(form) => request.form(form),
        }
    }
}

impl RelayPeer {
    /// As [`Peer::get`], but 503 is the relay's own answer and is not retried.
    pub async fn get(&self, path: &str) -> Answer {
        let is_retried = |status| is_temporary(status) && status != StatusCode::SERVICE_UNAVAILABLE;
        self.request(path, Content::Nothing, is_retried).await
    }

    /// Posts a command exactly once: one that failed may still have been applied.
    pub async fn post_json(&self, path: &str, json: Bytes) -> Answer {
        self.request(path, Content::Json(&json), |_| false).await
    }

    async fn request(
        &self,
        path: &str,
        content: Content<'_>,
        is_retried: fn(StatusCode) -> bool,
    ) -> Answer {
        let Self { url, credentials, tls } = self;
        let peer = Peer { url, name: "the relay", credentials: credentials.as_ref(), tls };
        peer.request(path, content, !is_this_host(url), is_retried).await
    }
}

/// `text` as one segment of a path, or one value of a query.
pub fn path_segment(text: &str) -> String {
    percent_encode(text.as_bytes())
}

/// `base` with `path` after its path, and the query of `path` after its query.
pub fn join(base: &str, path: &str) -> Result<Url, HttpError> {
    let mut url = Url::parse(base).map_err(|_| HttpError::Url)?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(HttpError::Url);
    }
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    if !path.is_empty() {
        url.set_path(&format!("{}{path}", url.path().trim_end_matches('/')));
    }
    if !query.is_empty() {
        let both = url.query().map_or_else(|| query.to_owned(), |own| format!("{own}&{query}"));
        url.set_query(Some(&both));
    }
    Ok(url)
}

pub fn is_this_host(url: &str) -> bool {
    let Ok(url) = Url::parse(url) else { return false };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let address = host.parse::<IpAddr>().map(|address| address.to_canonical());
    host == "localhost" || address.is_ok_and(|it| it.is_loopback() || it.is_unspecified())
}
