//! Serves the relay's HTTP endpoint: metrics, health probes, status, operator requests and the web
//! UI. The service starts one [`HttpServer`], and keeps it across reloads unless its address
//! changes. The supervisor of a directory has other routes, which [`fleet`] defines.
//!
//! | Path | Response |
//! |---|---|
//! | `/metrics` | The metrics in Prometheus' text format |
//! | `/livez` | 200 unless the relay's main loop is stalled, regardless of PostgreSQL and the brokers |
//! | `/readyz` | 200 in `streaming` and `standby`, otherwise 503, with the state and its reason as text |
//! | `/readyz?rollout` | The same, but 200 if this instance [can replace another](StatusSnapshot::is_ready_for_rollout) |
//! | `/status` | The status as JSON |
//! | `/alerts` | The alert rules with their states, as JSON |
//! | `/parked` | A POST acts on parked events: see [`operator`] |
//! | `/parked/event` | One parked event, as JSON: see [`parked_event`] |
//! | `/parked/keys`, `/parked/events` | Pages of parked events, as JSON: see [`parked_list`] |
//! | `/pause`, `/resume` | A POST pauses or resumes sinks: see [`pause`] |
//! | `/resend`, `/resend/cancel` | A POST plans, starts or cancels a resend, and a GET shows its progress: see [`resend`] |
//! | `/trace` | What happened to an event, as JSON: see [`trace`] |
//! | `/reload` | A POST reloads the configuration, and a GET reports the outcome: see [`reload`] |
//! | `/` | The web UI, which polls `/page.json` for its data: see [`page`] |
//! | `/check` | A POST starts the checks of `pgoutbox check` for the web UI |
//!
//! A request's bearer token decides its [`Audience`]. Without the token, a client gets only what is
//! served from memory: the probes, the metrics, the web UI's files, and reports without text from
//! rows. No address or header is trusted instead. A browser never sends a bearer token by itself,
//! so another site cannot act through an operator's browser.
//!
//! Every connection carries one request and ends within [`CONNECTION_TIMEOUT`], so no client can
//! occupy one for long. At the limit of [`MAX_CONNECTIONS`], the *idle* ones, which have not sent a
//! request's headers, are closed early, so that they cannot make a health probe fail.

mod forward;
mod operator;
mod checks;
mod source_figures;
mod sampler;
mod runbooks;
mod assets;
mod topology;
mod page;
mod parked_event;
mod trace;
mod command;
mod parked_list;
mod pause;
mod resend;
mod console;
mod reload;
pub mod fleet;

use std::convert::Infallible;
use std::fmt::Display;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{
    ALLOW, AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName,
    HeaderValue, REFERRER_POLICY, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use pgoutbox_primitives::terminal::escape;
use pgoutbox_relay::status::state::State;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::either::Either;

use self::checks::CheckRunner;
use super::certificate::ServerCertificate;
use super::status::{Audience, Status, StatusSnapshot};

/// The time limit from accepting a connection to the last byte of the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How many connections are served concurrently. Further ones wait in the kernel's listen queue.
const MAX_CONNECTIONS: usize = 256;

/// How long a new connection may stay idle even at the limit, which leaves a busy client the time
/// for its TLS handshake and its request.
const IDLE_GRACE: Duration = Duration::from_millis(250);

/// The size limit of the request line and the headers together.
const MAX_HEADER_BYTES: usize = 16 * 1024;

/// How long to wait after `accept` has failed, which usually means that the process has no file
/// descriptor left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How many consecutive ports [`bind_free_port`] tries.
const MAX_PORTS_TO_TRY: usize = 10;

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

/// Every response has these headers. They forbid a browser to load resources from other origins, to
/// embed a response in another site, and to cache it.
const SECURITY_HEADERS: [(HeaderName, &str); 5] = [
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
         frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    ),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "no-referrer"),
    (CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// Whose routes a listener serves.
#[derive(Clone)]
enum Responder {
    Relay(Arc<EndpointState>),
    Fleet(Arc<fleet::FleetEndpoint>),
}

impl Responder {
    /// Returns the TLS certificate, or `None` for plain HTTP.
    fn certificate(&self) -> Option<Arc<ServerCertificate>> {
        match self {
            Self::Relay(endpoint) => endpoint.status.borrow().certificate.clone(),
            Self::Fleet(endpoint) => endpoint.certificate.clone(),
        }
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
        peer: IpAddr,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let response: BoxFuture<'_, _> = match self {
            Self::Relay(endpoint) => Box::pin(respond(request, peer, endpoint)),
            Self::Fleet(endpoint) => Box::pin(fleet::respond(request, endpoint)),
        };
        let mut response = response.await;
        for (name, value) in SECURITY_HEADERS {
            // A forwarded response already has these headers, which must not be repeated.
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        Ok(response)
    }
}

/// The state that all request handlers of a relay share.
#[derive(Debug)]
struct EndpointState {
    /// The handle to the current relay. A reload replaces it.
    status: watch::Receiver<Status>,
    /// Earlier statuses, from which the web UI's rates are computed.
    samples: Mutex<StatusSamples>,
    /// Runs `pgoutbox check` for the web UI, and keeps its findings.
    checks: CheckRunner,
    /// Makes lookups such as `/trace` run one at a time, because each request opens a database
    /// connection.
    lookup_lock: tokio::sync::Mutex<()>,
    /// When [`parked_list`] last asked the relay to store its halted events, so that they can be
    /// listed. This limits how often it asks.
    parked_refreshed_at: Mutex<Option<tokio::time::Instant>>,
    resend_request: resend::LatestResendRequest,
}

/// The last two statuses that [`sampler`] has recorded, once a second. Each is `None` until it has
/// been recorded.
#[derive(Debug, Default)]
struct StatusSamples {
    /// This sample is one to two seconds old.
    previous: Option<StatusSnapshot>,
    latest: Option<StatusSnapshot>,
}

/// A running endpoint, which stops when it is dropped.
#[derive(Debug)]
pub struct HttpServer {
    status: watch::Sender<Status>,
    task: JoinHandle<()>,
}

/// Binds the address `listen`. Clients that connect wait until an [`HttpServer`] serves them.
///
/// # Errors
///
/// If the address cannot be bound, the failure names the setting `http.listen`.
pub async fn bind(listen: SocketAddr) -> Result<TcpListener, Failure> {
    TcpListener::bind(listen).await.map_err(|error| {
        Failure::fixable(format!("cannot listen on `{listen}` (`http.listen`)"))
            .fix("set `http.listen` to a free address")
            .cause(error)
    })
}

/// Binds `first` or the next free port, since other relays may run on this host. Returns `None` if
/// every attempt fails.
#[boxed]
pub async fn bind_free_port(first: SocketAddr) -> Option<TcpListener> {
    let ports = (first.port()..=u16::MAX).take(MAX_PORTS_TO_TRY);
    let addresses: Vec<_> = ports.map(|port| SocketAddr::new(first.ip(), port)).collect();
    TcpListener::bind(&*addresses).await.ok()
}

impl HttpServer {
    /// Starts a task that serves `status` on `listener`, and samples it after the alerts'
    /// `evaluations`.
    pub fn start(listener: TcpListener, status: Status, evaluations: watch::Receiver<()>) -> Self {
        log_address(&listener);
        let (status, status_receiver) = watch::channel(status);
        let endpoint = Arc::new(EndpointState {
            status: status_receiver,
            samples: Mutex::default(),
            checks: CheckRunner::default(),
            lookup_lock: tokio::sync::Mutex::default(),
            parked_refreshed_at: Mutex::default(),
            resend_request: Arc::default(),
        });
        let task = tokio::spawn(async move {
            tokio::join!(
                accept_connections(listener, Responder::Relay(Arc::clone(&endpoint))),
                sampler::sample_after_evaluations(&endpoint, evaluations)
            );
        });
        Self { status, task }
    }

    /// Switches the endpoint to the status of the relay that has taken over at a reload.
    pub fn replace_status(&self, status: Status) {
        self.status.send_replace(status);
    }

    /// Stops the endpoint, and waits until its address is free.
    pub async fn stop(mut self) {
        self.task.abort();
        drop((&mut self.task).await);
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn log_address(listener: &TcpListener) {
    if let Ok(address) = listener.local_addr() {
        log::info!(%address, "http endpoint listening");
    }
}

async fn accept_connections(listener: TcpListener, responder: Responder) {
    let mut connections = JoinSet::new();
    let is_full = watch::Sender::new(false);
    loop {
        // Remove the finished connections, so that only open ones count towards the limit.
        while connections.try_join_next().is_some() {}
        if connections.len() >= MAX_CONNECTIONS {
            is_full.send_replace(true);
            connections.join_next().await;
            is_full.send_replace(false);
        }
        match listener.accept().await {
            Ok((stream, peer)) => {
                let responder = responder.clone();
                connections.spawn(serve_connection(stream, peer, responder, is_full.subscribe()));
            }
            Err(error) => {
                log::warn!(%error, "http endpoint cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Serves one request. `is_full` says whether the limit keeps new connections from being accepted.
async fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    responder: Responder,
    mut is_full: watch::Receiver<bool>,
) {
    let certificate = responder.certificate();
    let has_request = AtomicBool::new(false);

    let connection = async {
        let stream = match certificate {
            Some(certificate) => {
                let acceptor = certificate.acceptor().await;
                Either::Left(Box::new(acceptor.accept(stream).await?))
            }
            None => Either::Right(stream),
        };
        let service = service_fn(|request| {
            has_request.store(true, Ordering::Relaxed);
            Box::pin(responder.respond(request, peer.ip()))
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(MAX_HEADER_BYTES)
            .serve_connection(TokioIo::new(stream), service);
        connection.await.map_err(std::io::Error::other)
    };

    let must_make_room = async {
        tokio::time::sleep(IDLE_GRACE).await;
        drop(is_full.wait_for(|is_full| *is_full).await);
        if has_request.load(Ordering::Relaxed) {
            pending::<()>().await;
        }
    };

    tokio::select! {
        // The connection is polled first, so that a request that has just arrived is served.
        biased;
        result = tokio::time::timeout(CONNECTION_TIMEOUT, connection) => match result {
            Ok(Ok(())) => {}
            Ok(Err(error)) => log::debug!(%error, "http connection failed"),
            Err(_) => log::debug!("http connection timed out"),
        },
        () = must_make_room => log::debug!("idle http connection closed to make room"),
    }
}

/// The modules that serve only [operators](Audience::Operator).
enum OperatorRoute {
    /// `/parked` and `/check`.
    Operator,
    Reload,
    /// Pauses, resends and the lists of parked events. The text is the path's `Allow` header.
    Console(&'static str),
    Trace,
    ParkedEvent,
}

impl OperatorRoute {
    fn of(request: &Request<Incoming>) -> Option<Self> {
        let is_get = request.method() == Method::GET;
        match request.uri().path() {
            reload::PATH => Some(Self::Reload),
            trace::PATH if is_get => Some(Self::Trace),
            parked_event::PATH if is_get => Some(Self::ParkedEvent),
            path if operator::handles_path(path) => Some(Self::Operator),
            path => console::allowed_methods(path).map(Self::Console),
        }
    }
}

async fn respond(
    request: Request<Incoming>,
    peer: IpAddr,
    endpoint: &EndpointState,
) -> Response<Full<Bytes>> {
    let audience = endpoint.status.borrow().audience_with(bearer_token(request.headers()));
    match OperatorRoute::of(&request) {
        None => respond_from_memory(&request, audience, endpoint),
        Some(_) if audience == Audience::Public => {
            demand_token(endpoint.status.borrow().token_fix())
        }
        Some(OperatorRoute::Operator) => Box::pin(operator::respond(request, peer, endpoint)).await,
        Some(OperatorRoute::Console(allowed)) => {
            Box::pin(console::respond(request, allowed, peer, endpoint)).await
        }
        Some(OperatorRoute::Reload) => reload::respond(&request.into_parts().0, endpoint),
        Some(OperatorRoute::Trace) => trace::respond(&request.into_parts().0, endpoint).await,
        Some(OperatorRoute::ParkedEvent) => {
            parked_event::respond(&request.into_parts().0, endpoint).await
        }
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let authorization = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = authorization.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

/// Refuses a request that lacks the token. `fix` says how to get it.
fn demand_token(fix: String) -> Response<Full<Bytes>> {
    let failure = Failure::definite("missing or invalid bearer token").fix(fix);
    let mut response = operator::error_response(&(StatusCode::UNAUTHORIZED, failure));
    response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}

/// Serves the read-only paths that need no database query.
fn respond_from_memory(
    request: &Request<Incoming>,
    audience: Audience,
    endpoint: &EndpointState,
) -> Response<Full<Bytes>> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return method_not_allowed("GET, HEAD");
    }

    let status = endpoint.status.borrow();
    match request.uri().path() {
        "/page.json" => page::respond_with_data(request.uri(), audience, endpoint),
        "/metrics" => ok_or_internal_error(prometheus::TEXT_FORMAT, status.metrics()),
        "/livez" if status.is_alive() => response(StatusCode::OK, TEXT, "alive\n"),
        "/livez" => {
            response(StatusCode::SERVICE_UNAVAILABLE, TEXT, "the relay's main loop is stalled\n")
        }
        "/readyz" => {
            readiness(&status.snapshot(audience), request.uri().query().unwrap_or_default())
        }
        "/status" => ok_or_internal_error(JSON, status.json(audience).map(|text| text + "\n")),
        "/alerts" => {
            ok_or_internal_error(JSON, status.alerts_json(audience).map(|text| text + "\n"))
        }
        path => {
            assets::static_file(path).unwrap_or_else(|| response(StatusCode::NOT_FOUND, TEXT, ""))
        }
    }
}

fn method_not_allowed(allowed: &'static str) -> Response<Full<Bytes>> {
    let mut not_allowed = response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "");
    not_allowed.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    not_allowed
}

fn ok_or_internal_error(
    content_type: &'static str,
    text: Result<String, impl Display>,
) -> Response<Full<Bytes>> {
    match text {
        Ok(text) => response(StatusCode::OK, content_type, text),
        Err(error) => response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("{error}\n")),
    }
}

/// Builds the response of `/readyz`: the state's name, its reason after a colon, and any fix on a
/// line of its own. The current problems follow. A ready relay lists them only if `query` has
/// `verbose`, because a health probe may expect the body to be exactly `streaming`.
fn readiness(status: &StatusSnapshot, query: &str) -> Response<Full<Bytes>> {
    let has_flag = |name: &str| query.split('&').any(|flag| flag == name);
    let relay = &status.relay;
    let state = &relay.state;
    let is_ready =
        if has_flag("rollout") { status.is_ready_for_rollout() } else { state.is_ready() };
    let code = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let name = state.name();
    let mut text = match (state, relay.reason()) {
        (State::Halted { fix: Some(fix), .. }, reason) => {
            format!("{name}: {}\nfix: {}\n", escape(&reason), escape(fix))
        }
        (State::Streaming, _) => format!("{name}\n"),
        (_, reason) => format!("{name}: {}\n", escape(&reason)),
    };

    // `is_ready` differs from `state.is_ready()` only with `?rollout`, which can reject a ready
    // relay or accept a blocked one. The problems are listed in both of these cases.
    if has_flag("verbose") || !is_ready || !state.is_ready() {
        for problem in &status.problems {
            text += &format!("{}: {}\n", problem.severity.name(), escape(&problem.cause));
        }
    }
    response(code, TEXT, text)
}

fn response(
    code: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests;
