//! One attempt at one URL, bounded in time and size. If the environment's proxy fails it, a direct connection is tried.

use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper::Response;
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::{Body, Client, ClientBuilder, Method, Request, RequestBuilder, Url};
use tokio::time::timeout;
use tracing::warn;

use super::Answer;
use super::error::{HttpError, PATIENCE, chain, reason};
use super::redirect::RefusedRedirect;
use crate::config::TlsFiles;
use crate::net::tls;

pub const USER_AGENT: &str = concat!("pgoutbox/", env!("CARGO_PKG_VERSION"));

/// Longest response body, in bytes.
pub(super) const MAX_BODY: usize = 32 << 20;

/// Where a proxy is mandatory, a firewall may drop direct connections without an answer.
const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub(in crate::net) struct Transport<'a> {
    client: Client,
    /// The proxy's host and port, and a client that does not use it.
    proxy: Option<(String, Client)>,
    url: Url,
    /// What messages about TLS call the server.
    name: &'a str,
}

impl<'a> Transport<'a> {
    /// `adjust` sets at least the policy for redirects.
    pub(in crate::net) fn new(
        url: &Url,
        name: &'a str,
        files: &TlsFiles,
        may_use_proxy: bool,
        adjust: impl Fn(ClientBuilder) -> ClientBuilder,
    ) -> Result<Self, HttpError> {
        let tls = match url.scheme() {
            "https" => tls::client_config(files),
            // A proxy or a redirect may need TLS, but plain HTTP must work on a system without certificates.
            _ if may_use_proxy => tls::client_config(files).or_else(|_| tls::trusting_nobody()),
            _ => tls::trusting_nobody(),
        };
        let tls = tls.map_err(HttpError::Tls)?;
        let builder = || {
            let client = Client::builder()
                .tls_backend_preconfigured(tls.clone())
                .user_agent(USER_AGENT)
                // It would pass the URL on.
                .referer(false)
                .pool_max_idle_per_host(0);
            adjust(client)
        };
        let build =
            |it: ClientBuilder| it.build().map_err(|error| HttpError::Connect(reason(&error)));
        let client = build(if may_use_proxy { builder() } else { builder().no_proxy() })?;
        let proxy = proxy_for(url).filter(|_| may_use_proxy).map(|proxy| {
            Ok((proxy, build(builder().no_proxy().connect_timeout(DIRECT_CONNECT_TIMEOUT))?))
        });
        Ok(Self { client, proxy: proxy.transpose()?, url: url.clone(), name })
    }

    /// `complete` adds the headers and the body. Unless the request `is_repeatable`, the server gets it at most once.
    pub(in crate::net) async fn send(
        &self,
        method: Method,
        is_repeatable: bool,
        complete: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Answer {
        let request = complete(self.client.request(method, self.url.clone()));
        let request = request.build().map_err(|_| HttpError::Credentials)?;
        let fallback = self.proxy.as_ref().zip(request.try_clone());
        let first = self.exchange(&self.client, request).await;
        let Some(((proxy, client), request)) =
            fallback.filter(|_| may_be_proxy_failure(&first, is_repeatable))
        else {
            return first;
        };
        let Ok(direct) = self.exchange(client, request).await else { return first };
        if !first.is_ok_and(|response| response.status() == direct.status()) {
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

    async fn exchange(&self, client: &Client, request: Request) -> Answer {
        let response = timeout(PATIENCE, client.execute(request)).await;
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
        } else if let Some((proxy, _)) = &self.proxy {
            HttpError::Proxy { proxy: proxy.clone(), reason: reason(error) }
        } else {
            HttpError::Connect(reason(error))
        }
    }
}

/// The host and port of the proxy that `reqwest` chooses, by the matcher that it uses.
pub fn proxy_for(url: &Url) -> Option<String> {
    let proxy = Matcher::from_env().intercept(&url.as_str().parse().ok()?)?;
    proxy.uri().authority()?.as_str().rsplit('@').next().map(str::to_owned)
}

/// Releases before 0.3.0 ignored the proxy variables, so `NO_PROXY` may lack an internal host. Over plain HTTP, a proxy's
/// status cannot be told from the server's.
fn may_be_proxy_failure(answer: &Answer, is_repeatable: bool) -> bool {
    match answer.as_ref().map(|response| response.status().as_u16()) {
        Ok(403 | 407) | Err(HttpError::Proxy { .. } | HttpError::Tls(_)) => true,
        Ok(502..=504) | Err(HttpError::Silent | HttpError::Lost(_)) => is_repeatable,
        _ => false,
    }
}
