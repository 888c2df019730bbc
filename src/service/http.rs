//! The HTTP endpoint: metrics, probes and status.
//!
//! | path | answer |
//! |---|---|
//! | `/metrics` | Prometheus' text format |
//! | `/livez` | 200 while the relay's loop turns, whatever PostgreSQL and the brokers do |
//! | `/readyz` | 200 in `streaming` and `standby`, else 503, with state and reason as text |
//! | `/status` | the status as JSON |
//! | `/alerts` | the alert rules with their states, as JSON |
//! | `/parked` | takes requests about parked events, by POST: see [`operator`] |
//! | `/parked/event` | one parked event, as JSON: see [`parked_event`] |
//! | `/trace` | what happened to an event, as JSON: see [`trace`] |
//! | `/` | the [`page`], which asks `/page.json` for its data |
//! | `/check` | begins what `pgoutbox check` does, by POST, for the page |
//!
//! Every connection carries one request and ends within [`CONNECTION_TIMEOUT`], so neither a slow
//! nor a greedy client can hold anything for long.

mod operator;
mod checks;
mod memory;
mod page;
mod parked_event;
mod trace;

use std::convert::Infallible;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, HeaderValue,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::either::Either;

use self::checks::Checks;
use self::operator::Ends;
use super::status::{Status, StatusAnswer};
use crate::primitives::failure::Failure;
use crate::primitives::terminal::escape;
use crate::relay::report::state::State;

/// From accepting a connection to the last byte of the answer.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Connections served at once; more of them wait in the system's queue.
const MAX_CONNECTIONS: usize = 64;

/// Most bytes of a request's head.
const MAX_HEAD: usize = 16 * 1024;

/// Before the next attempt when the process has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

/// A browser takes nothing from elsewhere, shows nothing elsewhere, and keeps nothing.
const GUARDS: [(HeaderName, &str); 5] = [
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

/// What is asked for.
#[derive(Debug)]
struct Served {
    status: watch::Receiver<Status>,
    /// What it was one to two seconds ago, and after that: for rates.
    before: Mutex<(Option<StatusAnswer>, Option<StatusAnswer>)>,
    checks: Checks,
    tracing: tokio::sync::Mutex<()>,
}

/// A running endpoint; it ends when this is dropped.
#[derive(Debug)]
pub struct HttpServer {
    status: watch::Sender<Status>,
    task: JoinHandle<()>,
}

/// Takes the address `listen`. Clients that connect wait until an [`HttpServer`] serves them.
///
/// # Errors
///
/// A failure that names `http.listen`.
pub async fn bind(listen: SocketAddr) -> Result<TcpListener, Failure> {
    TcpListener::bind(listen).await.map_err(|error| {
        Failure::fixable(format!("cannot listen on `{listen}` (`http.listen`)"))
            .fix("set `http.listen` to a free address")
            .cause(error)
    })
}

/// Binds the first free port from `first` on, since other relays may run on this host.
pub async fn bind_free(first: SocketAddr) -> Option<TcpListener> {
    let ports = (first.port()..=u16::MAX).take(10);
    let addresses: Vec<_> = ports.map(|port| SocketAddr::new(first.ip(), port)).collect();
    TcpListener::bind(&*addresses).await.ok()
}

impl HttpServer {
    /// Answers questions about `status` from now on.
    pub fn start(listener: TcpListener, status: Status) -> Self {
        if let Ok(address) = listener.local_addr() {
            tracing::info!(%address, "http endpoint listening");
        }
        let (status, shown) = watch::channel(status);
        let served = Arc::new(Served {
            status: shown,
            before: Mutex::default(),
            checks: Checks::default(),
            tracing: tokio::sync::Mutex::default(),
        });
        let task = tokio::spawn(async move {
            tokio::join!(accept(listener, &served), memory::remember(&served));
        });
        Self { status, task }
    }

    /// Answers for another relay from now on: the one that took over at a reload.
    pub fn show(&self, status: Status) {
        self.status.send_replace(status);
    }

    /// Ends it, so that its address is free.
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

async fn accept(listener: TcpListener, served: &Arc<Served>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, peer)) => {
                connections.spawn(serve(stream, peer, Arc::clone(served)));
            }
            Err(error) => {
                tracing::warn!(%error, "http endpoint cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(stream: TcpStream, peer: SocketAddr, served: Arc<Served>) {
    let ends = Ends { peer: peer.ip(), here: stream.local_addr().map_or(peer.ip(), |it| it.ip()) };
    let certificate = served.status.borrow().certificate.clone();
    let connection = async {
        let stream = match certificate {
            Some(it) => Either::Left(Box::new(it.acceptor().await.accept(stream).await?)),
            None => Either::Right(stream),
        };
        let answer = service_fn(|request| Box::pin(respond(request, ends, &served)));
        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(MAX_HEAD)
            .serve_connection(TokioIo::new(stream), answer);
        connection.await.map_err(std::io::Error::other)
    };
    match tokio::time::timeout(CONNECTION_TIMEOUT, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "http connection failed"),
        Err(_) => tracing::debug!("http connection timed out"),
    }
}

async fn respond(
    request: Request<Incoming>,
    ends: Ends,
    served: &Served,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let mut response = match operator::is_asked(request.uri().path()) {
        true => operator::respond(request, ends, served).await,
        false if request.method() == Method::GET && request.uri().path() == trace::PATH => {
            trace::respond(&request.into_parts().0, served).await
        }
        false if request.method() == Method::GET && request.uri().path() == parked_event::PATH => {
            parked_event::respond(&request.into_parts().0, served).await
        }
        false => show(&request, served),
    };
    let guards = GUARDS.map(|(name, value)| (name, HeaderValue::from_static(value)));
    response.headers_mut().extend(guards);
    Ok(response)
}

fn show(request: &Request<Incoming>, served: &Served) -> Response<Full<Bytes>> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut refusal = response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "");
        refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return refusal;
    }
    let status = served.status.borrow();
    match request.uri().path() {
        "/page.json" => page::data(request.uri(), request.headers(), served),
        "/metrics" => document(prometheus::TEXT_FORMAT, status.metrics()),
        "/livez" if status.is_alive() => response(StatusCode::OK, TEXT, "alive\n"),
        "/livez" => {
            response(StatusCode::SERVICE_UNAVAILABLE, TEXT, "the relay's main loop is stalled\n")
        }
        "/readyz" => readiness(&status.answer(), request.uri().query() == Some("verbose")),
        "/status" => document(JSON, status.json().map(|text| text + "\n")),
        "/alerts" => document(JSON, status.alerts().map(|text| text + "\n")),
        path => page::file(path).unwrap_or_else(|| response(StatusCode::NOT_FOUND, TEXT, "")),
    }
}

fn document(kind: &'static str, text: Result<String, impl Display>) -> Response<Full<Bytes>> {
    match text {
        Ok(text) => response(StatusCode::OK, kind, text),
        Err(error) => response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("{error}\n")),
    }
}

/// The state's name, its reason after a colon, and what to type on a line of its own.
/// The problems follow; for a ready relay only on request, because probes may compare the whole body.
fn readiness(status: &StatusAnswer, is_verbose: bool) -> Response<Full<Bytes>> {
    let relay = &status.relay;
    let state = &relay.state;
    let code = if state.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let name = state.name();
    let mut text = match (state, relay.reason()) {
        (State::Halted { fix: Some(fix), .. }, reason) => {
            format!("{name}: {reason}\nfix: {fix}\n")
        }
        (State::Streaming, _) => format!("{name}\n"),
        (_, reason) => format!("{name}: {reason}\n"),
    };
    if is_verbose || !state.is_ready() {
        text.extend(
            status
                .problems
                .iter()
                .map(|it| format!("{}: {}\n", it.severity.name(), escape(&it.cause))),
        );
    }
    response(code, TEXT, text)
}

fn response(code: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

#[cfg(test)]
mod tests;
