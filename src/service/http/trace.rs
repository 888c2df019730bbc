//! Handles `GET /trace?id=…` and `GET /trace?key=…`. Like `pgoutbox trace`, they report what happened to an event, or to
//! the events of a key. The response names events, so a request is authorized like one for the web UI's data.

use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use percent_encoding::percent_decode_str;
use tokio::time::timeout;

use super::operator::{RefusedRequest, code_of, json, refusal};
use super::{Served, page};
use crate::admin::trace::{TraceTarget, TracedEvent, trace};
use crate::primitives::advice::TRACE;
use crate::primitives::failure::Failure;
use crate::relay::control::ParkedRequest;
use crate::relay::report::state::State;

pub(super) const PATH: &str = "/trace";

/// The time limit of a database lookup. It is below that of the HTTP connection, so that the client gets the error.
pub(super) const TIMEOUT: Duration = Duration::from_secs(8);

/// How long to wait for the relay to report which events it has in memory.
const RELAY_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn respond(request: &Parts, endpoint: &Served) -> Response<Full<Bytes>> {
    match events(request, endpoint).await {
        Ok(events) => json(StatusCode::OK, &serde_json::json!({"events": events})),
        Err(error) => refusal(&error),
    }
}

async fn events(request: &Parts, endpoint: &Served) -> Result<Vec<TracedEvent>, RefusedRequest> {
    page::authorize(&request.headers, endpoint)?;
    let status = &endpoint.status.borrow().clone();
    let with_status_code = |failure: Failure| (code_of(&failure), failure);
    let Some(config) = status.config.postgres() else {
        return Err(with_status_code(Failure::configuration("tracing needs PostgreSQL")));
    };

    let parameter = |name| parameter(request.uri.query().unwrap_or_default(), name);
    let target = match (parameter("id"), parameter("key")) {
        (Some(id), None) => TraceTarget::Id(id),
        (None, Some(key)) => TraceTarget::Key(key),
        _ => {
            return Err(with_status_code(
                Failure::configuration("give either `id` or `key`").fix("request `/trace?id=ID`"),
            ));
        }
    };

    // This asks the relay for the matching events in its memory. It gives `None` if the relay is inactive or fails to answer.
    let locate_in_memory = |filter| async move {
        let is_active =
            !matches!(status.relay().state, State::Standby { .. } | State::Starting { .. });
        if !is_active {
            return None;
        }
        let answer = status.desk.ask(ParkedRequest::Locate(filter));
        timeout(RELAY_TIMEOUT, answer).await.ok()?.ok()
    };

    // Lookups run one at a time, because each takes a database connection and may scan a table.
    let traced = timeout(TIMEOUT, async {
        let _guard = endpoint.tracing.lock().await;
        Box::pin(trace(&config, &target, parameter("table"), locate_in_memory)).await
    });
    let on_timeout = |_| {
        Err(Failure::transient("the search timed out").fix(format!("`{TRACE}` has no time limit")))
    };
    traced.await.unwrap_or_else(on_timeout).map_err(with_status_code)
}

/// Returns the URL-decoded value of the parameter `name` in a query string.
pub(super) fn parameter(query: &str, name: &str) -> Option<String> {
    let value = query.split('&').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned())
}
