//! Handles `GET /trace?id=…` and `GET /trace?key=…`. Like `pgoutbox trace`, they report what
//! happened to an event, or to the events of a key. The optional parameter `table` limits the
//! search to one outbox table.

use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use percent_encoding::percent_decode_str;
use pgoutbox_admin::trace::{Trace, TraceSelection, trace};
use pgoutbox_primitives::advice::TRACE;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::control::ParkedRequest;
use tokio::time::{Instant, timeout, timeout_at};

use super::EndpointState;
use super::forward::send_to_active_instance;
use super::operator::{RequestError, error_response, json_response, status_code_for};

pub(super) const PATH: &str = "/trace";

/// The time limit of a database lookup. It is below that of the HTTP connection, so that the client
/// gets the error.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);

/// How long to wait for the relay to report which events it has in memory.
const RELAY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a standby may spend on asking the active instance, for all events together.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn respond(request: &Parts, endpoint: &EndpointState) -> Response<Full<Bytes>> {
    match trace_events(request, endpoint).await {
        Ok(traced) => json_response(StatusCode::OK, &traced),
        Err(error) => error_response(&error),
    }
}

async fn trace_events(request: &Parts, endpoint: &EndpointState) -> Result<Trace, RequestError> {
    let status = &endpoint.status.borrow().clone();
    let with_status_code = |failure: Failure| (status_code_for(&failure), failure);
    let Some(config) = status.config.postgres() else {
        return Err(with_status_code(Failure::configuration("tracing needs PostgreSQL")));
    };

    let parameter = |name| query_parameter(request.uri.query().unwrap_or_default(), name);
    let target = match (parameter("id"), parameter("key")) {
        (Some(id), None) => TraceSelection::Id(id),
        (None, Some(key)) => TraceSelection::Key(key),
        _ => {
            return Err(with_status_code(
                Failure::configuration("give either `id` or `key`").fix("request `/trace?id=ID`"),
            ));
        }
    };

    // This asks the active instance for the matching events in its memory. It gives `None` if there
    // is no such instance, or it fails to answer.
    let forwarding_deadline = Instant::now() + FORWARDING_TIMEOUT;
    let locate_in_memory = |filter| async move {
        let deadline = if status.instances.ownership().is_owner() {
            Instant::now() + RELAY_TIMEOUT
        } else if status.instances.roster().active().is_some() {
            forwarding_deadline
        } else {
            return None;
        };
        // A lookup is not entered into the activity log, so it needs no client's address.
        let client = String::new();
        let lookup = ParkedRequest::Locate(filter);
        let answer = Box::pin(send_to_active_instance(status, lookup, client));
        timeout_at(deadline, answer).await.ok()?.ok()
    };

    // Lookups run one at a time, because each may scan a table.
    let traced = timeout(LOOKUP_TIMEOUT, async {
        let _guard = endpoint.lookup_lock.lock().await;
        Box::pin(trace(&config, &target, parameter("table"), locate_in_memory)).await
    });
    let on_timeout = |_| {
        Err(Failure::transient("the search timed out").fix(format!("`{TRACE}` has no time limit")))
    };
    traced.await.unwrap_or_else(on_timeout).map_err(with_status_code)
}

/// Returns the URL-decoded value of the parameter `name` in a query string.
pub(super) fn query_parameter(query: &str, name: &str) -> Option<String> {
    let value = query.split('&').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned())
}
