//! Caches `reqwest` clients for the whole process, so that requests to one server share a TLS
//! configuration and connections.
//!
//! Clients are selected for each request. A changed certificate file selects new clients, so no
//! later request uses a connection that was opened with the old file. Passwords and tokens belong
//! to a request, and are never cached here.

use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::TlsFiles;
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Request, Response, Url};
use rustls::ClientConfig;
use tokio::runtime::{self, Handle};
use tokio::time::Instant;

use super::error::{HttpError, root_cause_message};
use super::pool::{MAX_AGE, RenewedPool};
use super::redirect::{self, RedirectedRequest};
use crate::tls;

pub const USER_AGENT: &str = concat!("pgoutbox/", env!("CARGO_PKG_VERSION"));

/// How long an idle connection is kept. It is short, because a NAT or firewall may silently drop
/// one that is idle for minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

static CACHE: Mutex<Vec<(ClientKey, Arc<ServerClients>)>> = Mutex::new(Vec::new());

/// The clients for one server, which share a TLS configuration.
pub(super) struct ServerClients {
    pub(super) pool: RenewedPool,
    /// This client opens a new connection for each request.
    unpooled: Client,
    /// Keeps retries from repeating the warning that a response may come from the proxy.
    pub(super) proxy_warning: Once,
    built_at: Instant,
}

/// The settings that `reqwest` takes for a whole client.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HttpOptions {
    pub may_use_proxy: bool,
    /// The kind of request whose safe redirects are followed. With `None`, no redirect is
    /// followed.
    pub redirects: Option<RedirectedRequest>,
    pub connect_timeout: Option<Duration>,
    pub read_timeout: Option<Duration>,
}

/// The cache key. Requests with equal keys share their clients.
#[derive(PartialEq, Eq)]
struct ClientKey {
    /// Runtimes do not share connections. Only the runtime that opened a connection drives it, so
    /// blocking that runtime would stall the requests of the others.
    runtime: Option<runtime::Id>,
    origin: String,
    options: HttpOptions,
    files: TlsFiles,
    content_hash: u64,
}

impl ServerClients {
    /// Returns the clients for the origin of `url`, and builds them unless they are cached.
    pub(super) fn get(
        url: &Url,
        files: &TlsFiles,
        options: HttpOptions,
    ) -> Result<Arc<Self>, HttpError> {
        let key = ClientKey {
            runtime: Handle::try_current().ok().as_ref().map(Handle::id),
            origin: url.origin().ascii_serialization(),
            options,
            files: files.clone(),
            // The files are hashed before they are loaded, so that if one changes between the two
            // steps, the next request notices.
            content_hash: content_hash(files),
        };
        let mut cache = CACHE.lock();
        // All clients expire, which frees the unused ones. It also ends their TLS sessions, which
        // could otherwise be resumed without verifying the server again.
        cache.retain(|(_, clients)| clients.built_at.elapsed() < MAX_AGE);
        if let Some((_, clients)) = cache.iter().find(|(cached_key, _)| *cached_key == key) {
            return Ok(Arc::clone(clients));
        }

        let is_https = url.scheme() == "https";
        let tls = tls::http_client_config(files, is_https).map_err(HttpError::Tls)?;
        let clients = Self::build(tls, options)
            .map_err(|error| HttpError::Connect(root_cause_message(&error)))?;
        let clients = Arc::new(clients);
        cache.push((key, Arc::clone(&clients)));
        Ok(clients)
    }

    fn build(tls: ClientConfig, options: HttpOptions) -> reqwest::Result<Self> {
        let unpooled = options.client_builder(&tls).pool_max_idle_per_host(0).build()?;
        let build_pooled =
            move || options.client_builder(&tls).pool_idle_timeout(IDLE_TIMEOUT).build();
        let pool = RenewedPool::new(Box::new(build_pooled))?;
        Ok(Self { pool, unpooled, proxy_warning: Once::new(), built_at: Instant::now() })
    }

    /// Sends `request`, and waits for the response's headers.
    ///
    /// A server may close an idle connection just as it is reused, and the request is then sent
    /// again on a new one. A request that must not be repeated therefore gets a new connection
    /// from the start.
    pub(super) async fn execute(
        &self,
        request: Request,
        is_repeatable: bool,
    ) -> reqwest::Result<Response> {
        if is_repeatable && let Some(copy) = request.try_clone() {
            let result = self.pool.client().execute(copy).await;
            if !result.as_ref().is_err_and(is_connection_lost) {
                return result;
            }
        }
        self.unpooled.execute(request).await
    }
}

impl HttpOptions {
    pub(super) fn client_builder(self, tls: &ClientConfig) -> ClientBuilder {
        let mut builder = Client::builder()
            .tls_backend_preconfigured(tls.clone())
            .user_agent(USER_AGENT)
            .redirect(self.redirects.map_or_else(Policy::none, redirect::policy))
            // After a redirect, `Referer` would reveal the original URL, which may contain a
            // secret.
            .referer(false);
        if let Some(timeout) = self.connect_timeout {
            builder = builder.connect_timeout(timeout);
        }
        if let Some(timeout) = self.read_timeout {
            builder = builder.read_timeout(timeout);
        }
        if self.may_use_proxy { builder } else { builder.no_proxy() }
    }
}

/// Returns whether an established connection broke. A timeout or a TLS alert does not count.
fn is_connection_lost(error: &reqwest::Error) -> bool {
    error.is_request()
        && !error.is_connect()
        && !error.is_timeout()
        && tls::rustls_error(error).is_none()
}

/// Hashes the content of the files, because a replaced file can have the same size and modification
/// time.
fn content_hash(files: &TlsFiles) -> u64 {
    let TlsFiles { ca_file, identity, pinned } = files;
    let identity_files = identity.iter().flat_map(|(certificate, key)| [certificate, key]);
    let mut hasher = DefaultHasher::new();
    for path in ca_file.iter().chain(pinned).chain(identity_files) {
        // A pipe is skipped, because it can be read only once.
        if path.is_file() {
            fs::read(path).ok().hash(&mut hasher);
        }
    }
    hasher.finish()
}
