//! Routes the requests with which an operator pauses sinks, resends events and lists parked events.
//!
//! A POST returns 202, because the relay carries it out later.

use std::net::IpAddr;
use std::sync::Arc;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use pgoutbox_primitives::failure::Failure;
use serde_json::Value;
use tokio::time::timeout;

use super::operator::{RequestError, error_response, json_response, read_request, status_code_for};
use super::trace::LOOKUP_TIMEOUT;
use super::{EndpointState, parked_list, pause, resend};

const PAUSE: &str = "/pause";
const RESUME: &str = "/resume";
const RESEND: &str = "/resend";
const CANCEL_RESEND: &str = "/resend/cancel";
const PARKED_KEYS: &str = "/parked/keys";
const PARKED_EVENTS: &str = "/parked/events";

/// Returns the `Allow` header of `path`, or `None` if this module does not handle it.
pub(super) fn allowed_methods(path: &str) -> Option<&'static str> {
    match path {
        PAUSE | RESUME | CANCEL_RESEND => Some("POST"),
        RESEND => Some("GET, POST"),
        PARKED_KEYS | PARKED_EVENTS => Some("GET"),
        _ => None,
    }
}

/// Handles a request for one of this module's paths. `allowed` is the result of [`allowed_methods`]
/// for the request's path.
pub(super) async fn respond(
    request: Request<Incoming>,
    allowed: &'static str,
    peer: IpAddr,
    endpoint: &EndpointState,
) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    if !allowed.split(", ").any(|method| method == head.method.as_str()) {
        let failure = Failure::definite(format!("`{}` accepts only {allowed}", head.uri.path()));
        let mut not_allowed = error_response(&(StatusCode::METHOD_NOT_ALLOWED, failure));
        not_allowed.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
        return not_allowed;
    }

    let (success_code, outcome) = if head.method == Method::GET {
        (StatusCode::OK, read(&head, endpoint).await)
    } else {
        (StatusCode::ACCEPTED, change(&head, body, peer, endpoint).await)
    };
    match outcome {
        Ok(answer) => json_response(success_code, &answer),
        Err(error) => error_response(&error),
    }
}

/// Answers a GET, which lists parked events or shows a resend's progress.
async fn read(head: &Parts, endpoint: &EndpointState) -> Result<Value, RequestError> {
    let query = head.uri.query().unwrap_or_default();
    let lookup = Box::pin(async {
        match head.uri.path() {
            PARKED_KEYS => parked_list::keys(query, endpoint).await,
            PARKED_EVENTS => parked_list::events(query, endpoint).await,
            _ => resend::progress(endpoint).await,
        }
    });
    // The endpoint runs one database lookup at a time, and this limit includes the wait for a turn.
    let outcome = timeout(LOOKUP_TIMEOUT, lookup).await;
    let outcome =
        outcome.unwrap_or_else(|_| Err(Failure::transient("reading the database timed out")));
    outcome.map_err(|failure| (status_code_for(&failure), failure))
}

/// Handles a POST, which pauses or resumes sinks, or cancels or starts a resend.
async fn change(
    head: &Parts,
    body: Incoming,
    peer: IpAddr,
    endpoint: &EndpointState,
) -> Result<Value, RequestError> {
    let config = Arc::clone(&endpoint.status.borrow().config);
    let outcome = match head.uri.path() {
        PAUSE => pause::pause(read_request(body).await?, peer, config).await,
        RESUME => pause::resume(read_request(body).await?, peer, config).await,
        CANCEL_RESEND => resend::cancel(read_request(body).await?, peer, endpoint).await,
        _ => resend::start(read_request(body).await?, peer, endpoint),
    };
    outcome.map_err(|failure| (status_code_for(&failure), failure))
}
