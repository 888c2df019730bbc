//! One attempt at one URL, bounded in time and size.

use http_body_util::{BodyExt as _, Limited};
use hyper::Response;
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::{Body, Client, ClientBuilder, Method, RequestBuilder, Url};
use tokio::time::timeout;

use super::Answer;
use super::error::{HttpError, PATIENCE, chain, reason};
use super::redirect::RefusedRedirect;
use crate::config::TlsFiles;
use crate::net::tls;

const USER_AGENT: &str = concat!("pgoutbox/", env!("CARGO_PKG_VERSION"));

/// Longest response body, in bytes.
pub(super) const MAX_BODY: usize = 32 << 20;

pub(in crate::net) struct Transport<'a> {
    client: Client,
    url: &'a Url,
    /// What messages about TLS call the server.
    name: &'a str,
    may_use_proxy: bool,
}

impl<'a> Transport<'a> {
    /// `adjust` sets at least the policy for redirects.
    pub(in crate::net) fn new(
        url: &'a Url,
        name: &'a str,
        files: &TlsFiles,
        may_use_proxy: bool,
        adjust: impl FnOnce(ClientBuilder) -> ClientBuilder,
    ) -> Result<Self, HttpError> {
        let tls = match url.scheme() {
            "https" => tls::client_config(files),
            // A proxy or a redirect may need TLS, but plain HTTP must work on a system without certificates.
            _ if may_use_proxy => tls::client_config(files).or_else(|_| tls::trusting_nobody()),
            _ => tls::trusting_nobody(),
        };
        let client = Client::builder()
            .tls_backend_preconfigured(tls.map_err(HttpError::Tls)?)
            .user_agent(USER_AGENT)
            // It would pass the URL on.
            .referer(false)
            .pool_max_idle_per_host(0);
        let client = adjust(if may_use_proxy { client } else { client.no_proxy() }).build();
        let client = client.map_err(|error| HttpError::Connect(reason(&error)))?;
        Ok(Self { client, url, name, may_use_proxy })
    }

    /// `complete` adds the headers and the body.
    pub(in crate::net) async fn send(
        &self,
        method: Method,
        complete: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Answer {
        let request = complete(self.client.request(method, self.url.clone()));
        let request = request.build().map_err(|_| HttpError::Credentials)?;
        let response = timeout(PATIENCE, self.client.execute(request)).await;
        let response = response.map_err(|_| HttpError::Silent)?.map_err(|it| self.explain(&it))?;
        let (head, body) = Response::<Body>::from(response).into_parts();
        let body = timeout(PATIENCE, Limited::new(body, MAX_BODY).collect()).await;
        let body = body.map_err(|_| HttpError::Endless)?;
        let body = body.map_err(|error| HttpError::Unreadable(reason(&*error)))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    fn explain(&self, error: &reqwest::Error) -> HttpError {
        let host = self.url.host_str().unwrap_or_default();
        let handshake = format!("TLS handshake failed with {} at `{host}`", self.name);
        if let Some(refused) = chain(error).find_map(|it| it.downcast_ref::<RefusedRedirect>()) {
            HttpError::Redirect(refused.clone())
        } else if let Some(failure) = tls::refusal(error, handshake) {
            HttpError::Tls(failure)
        } else if !error.is_connect() {
            HttpError::Lost(reason(error))
        } else if let Some(proxy) = self.proxy() {
            HttpError::Proxy { proxy, reason: reason(error) }
        } else {
            HttpError::Connect(reason(error))
        }
    }

    /// The host and port of the proxy that `reqwest` has chosen, by the matcher that it uses.
    fn proxy(&self) -> Option<String> {
        let target = self.url.as_str().parse().ok().filter(|_| self.may_use_proxy)?;
        let proxy = Matcher::from_env().intercept(&target)?;
        proxy.uri().authority()?.as_str().rsplit('@').next().map(str::to_owned)
    }
}
