//! Serves the one HTTP endpoint of a directory of relays. Each relay is a child process with an
//! ordinary endpoint on a loopback port.
//!
//! | Path | Response |
//! |---|---|
//! | `/` | The overview, which polls `/status` |
//! | `/status` | One summary per relay, the worst first: see [`summary`] |
//! | `/metrics` | The metrics of all relays and of their supervisor: see [`metrics`] |
//! | `/livez` | 200, regardless of the relays |
//! | `/readyz` | 200 once the directory has been read |
//! | `/readyz?rollout` | 200 if this process can replace another: see [`rollout`] |
//! | `/reload`, `/relays/NAME/stop`, `…/start` | A POST applies the directory, or stops or starts a relay: see [`control`] |
//! | `/relays/NAME/…` | The relay's own endpoint: see [`forwarder`] |
//!
//! Forwarding grants nothing. The supervisor has no token to add to a request, and a relay trusts
//! no address. The supervisor's own pages are the same for every client, and are built from what
//! the relays show without a token.

mod children;
mod summary;
mod metrics;
mod rollout;
mod control;
mod forwarder;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response, StatusCode, Uri};
use pgoutbox_config::Secret;
use pgoutbox_primitives::advice::STATUS;
use pgoutbox_primitives::failure::Failure;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinHandle;

use self::children::ChildEndpoints;
#[cfg(feature = "internals")]
pub use self::metrics::fleet_metrics_at_start;
use self::summary::SummaryCache;
use super::operator::{RequestError, error_response, json_response};
use super::{
    Responder, TEXT, accept_connections, assets, log_address, method_not_allowed,
    ok_or_internal_error, response,
};
use crate::certificate::ServerCertificate;
use crate::fleet_status::{FleetHandle, FleetView, MemberView};

/// A running endpoint, which stops when it is dropped.
#[derive(Debug)]
pub struct FleetServer {
    task: JoinHandle<()>,
}

/// The state that all request handlers share.
pub(super) struct FleetEndpoint {
    /// The TLS certificate, or `None` for plain HTTP.
    pub(super) certificate: Option<Arc<ServerCertificate>>,
    fleet: FleetHandle,
    children: ChildEndpoints,
    summaries: SummaryCache,
    /// Has one permit for each request that may be forwarded at the same time.
    forwarding_permits: Semaphore,
    /// The own token with which each relay was last stopped. A stopped relay cannot check one.
    stop_tokens: Mutex<BTreeMap<String, Secret>>,
}

impl FleetServer {
    /// Starts a task that serves `fleet` on `listener`, and polls the status of its relays.
    ///
    /// # Errors
    ///
    /// Fails if the certificate of `http.tls` cannot be loaded.
    pub fn start(listener: TcpListener, fleet: FleetHandle) -> Result<Self, Failure> {
        let config = Arc::clone(&fleet.view.borrow().config);
        let endpoint = Arc::new(FleetEndpoint {
            certificate: ServerCertificate::load(config.http_tls.as_ref())?,
            fleet,
            children: ChildEndpoints::new()?,
            summaries: SummaryCache::default(),
            forwarding_permits: Semaphore::new(forwarder::MAX_FORWARDED_REQUESTS),
            stop_tokens: Mutex::default(),
        });
        log_address(&listener);
        let task = tokio::spawn(async move {
            let view = endpoint.fleet.view.clone();
            tokio::join!(
                accept_connections(listener, Responder::Fleet(Arc::clone(&endpoint))),
                Box::pin(endpoint.summaries.keep_current(view, &endpoint.children))
            );
        });
        Ok(Self { task })
    }
}

impl Drop for FleetServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl FleetEndpoint {
    /// Returns a copy of the view, because a borrowed one would block the supervisor.
    fn view(&self) -> FleetView {
        self.fleet.view.borrow().clone()
    }

    /// Returns the `http.token` of `_fleet.yaml`. If there is one, no other token is valid, because
    /// a relay whose reload has failed would still accept a replaced one.
    fn token(&self) -> Option<Secret> {
        self.fleet.view.borrow().config.http_token.clone()
    }

    fn member(&self, name: &str) -> Option<MemberView> {
        self.fleet.view.borrow().members.iter().find(|member| member.name == name).cloned()
    }
}

pub(super) async fn respond(
    request: Request<Incoming>,
    endpoint: &FleetEndpoint,
) -> Response<Full<Bytes>> {
    let uri = request.uri().clone();
    let outcome = if let Some(relay_path) = uri.path().strip_prefix("/relays/") {
        Box::pin(respond_for_relay(request, relay_path, endpoint)).await
    } else if uri.path() == "/reload" {
        let (head, _body) = request.into_parts();
        Box::pin(control::reload(&head, endpoint)).await
    } else if matches!(*request.method(), Method::GET | Method::HEAD) {
        Ok(Box::pin(respond_with_own_page(&uri, endpoint)).await)
    } else {
        Ok(method_not_allowed("GET, HEAD"))
    };
    outcome.unwrap_or_else(|error| error_response(&error))
}

/// Handles a request for `relay_path`, which starts with a relay's name.
async fn respond_for_relay(
    request: Request<Incoming>,
    relay_path: &str,
    endpoint: &FleetEndpoint,
) -> Result<Response<Full<Bytes>>, RequestError> {
    let (name, rest) = relay_path.split_at(relay_path.find('/').unwrap_or(relay_path.len()));
    let member = endpoint.member(name).ok_or_else(|| unknown_relay(name))?;
    let (head, body) = request.into_parts();
    match rest {
        "" => Ok(forwarder::redirect_to_console(name)),
        "/stop" => Box::pin(control::stop(&head, &member, endpoint)).await,
        "/start" => Box::pin(control::start(&head, &member, endpoint)).await,
        path => Box::pin(forwarder::forward(&head, body, &member, path, endpoint)).await,
    }
}

async fn respond_with_own_page(uri: &Uri, endpoint: &FleetEndpoint) -> Response<Full<Bytes>> {
    match uri.path() {
        "/status" => json_response(StatusCode::OK, &endpoint.summaries.status(&endpoint.view())),
        "/metrics" => {
            let text = metrics::scrape(&endpoint.view(), &endpoint.children).await;
            ok_or_internal_error(prometheus::TEXT_FORMAT, text)
        }
        "/livez" => response(StatusCode::OK, TEXT, "alive\n"),
        "/readyz" => readiness(uri.query().unwrap_or_default(), endpoint).await,
        path => {
            assets::overview_file(path).unwrap_or_else(|| response(StatusCode::NOT_FOUND, TEXT, ""))
        }
    }
}

async fn readiness(query: &str, endpoint: &FleetEndpoint) -> Response<Full<Bytes>> {
    let view = endpoint.view();
    let objections = if view.scan.started == 0 {
        vec!["the directory has not been read yet".to_owned()]
    } else if query.split('&').any(|flag| flag == "rollout") {
        rollout::objections(&view.members, &endpoint.children).await
    } else {
        Vec::new()
    };

    if objections.is_empty() {
        response(StatusCode::OK, TEXT, "ready\n")
    } else {
        response(StatusCode::SERVICE_UNAVAILABLE, TEXT, objections.join("\n") + "\n")
    }
}

fn unknown_relay(name: &str) -> RequestError {
    let failure = Failure::definite(format!("no relay is named `{name}`"))
        .fix(format!("list the relays with `{STATUS}`; a new file counts only after a reload"));
    (StatusCode::NOT_FOUND, failure)
}
