//! `GET /trace?id=…` and `GET /trace?key=…`, under the access rules of the web UI's data.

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

/// Shorter than a connection may last.
pub(super) const TIMEOUT: Duration = Duration::from_secs(8);
const RELAY_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn respond(request: &Parts, served: &Served) -> Response<Full<Bytes>> {
    match events(request, served).await {
        Ok(events) => json(StatusCode::OK, &serde_json::json!({"events": events})),
        Err(refused) => refusal(&refused),
    }
}

async fn events(request: &Parts, served: &Served) -> Result<Vec<TracedEvent>, RefusedRequest> {
    page::authorize(&request.headers, served)?;
    let status = &served.status.borrow().clone();
    let refuse = |failure: Failure| (code_of(&failure), failure);
    let Some(config) = status.config.postgres() else {
        return Err(refuse(Failure::configuration("tracing needs PostgreSQL")));
    };
    let parameter = |name| parameter(request.uri.query().unwrap_or_default(), name);
    let target = match (parameter("id"), parameter("key")) {
        (Some(id), None) => TraceTarget::Id(id),
        (None, Some(key)) => TraceTarget::Key(key),
        _ => {
            return Err(refuse(
                Failure::configuration("give either `id` or `key`").fix("request `/trace?id=ID`"),
            ));
        }
    };
    let locate = |filter| async move {
        let is_active =
            !matches!(status.relay().state, State::Standby { .. } | State::Starting { .. });
        let asked = is_active.then(|| status.desk.ask(ParkedRequest::Locate(filter)))?;
        timeout(RELAY_TIMEOUT, asked).await.ok()?.ok()
    };
    // One at a time, because each takes a database connection and may scan a table.
    let traced = timeout(TIMEOUT, async {
        let _turn = served.tracing.lock().await;
        Box::pin(trace(&config, &target, parameter("table"), locate)).await
    });
    let late = |_| {
        Err(Failure::transient("the search timed out").fix(format!("`{TRACE}` has no time limit")))
    };
    traced.await.unwrap_or_else(late).map_err(refuse)
}

pub(super) fn parameter(query: &str, name: &str) -> Option<String> {
    let value = query.split('&').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned())
}
