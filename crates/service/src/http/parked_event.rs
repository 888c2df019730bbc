//! Handles `GET /parked/event?id=…`, which returns the parked events with that ID. The web UI shows
//! them before the operator skips an event. The event's columns are included only if the
//! configuration allows payloads over HTTP.

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use pgoutbox_admin::parked::ParkedTable;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::terminal::truncate_with_ellipsis;
use pgoutbox_relay::control::ParkedRequest;
use pgoutbox_report::parked::ParkedRow;
use tokio::time::timeout;

use super::EndpointState;
use super::operator::{RequestError, error_response, json_response, status_code_for};
use super::trace::{LOOKUP_TIMEOUT, query_parameter};

pub(super) const PATH: &str = "/parked/event";

/// Each column value is truncated to this many characters.
const MAX_PREVIEW_CHARS: usize = 300;

pub(super) async fn respond(request: &Parts, endpoint: &EndpointState) -> Response<Full<Bytes>> {
    match read_parked_events(request, endpoint).await {
        Ok(events) => json_response(StatusCode::OK, &serde_json::json!({"events": events})),
        Err(error) => error_response(&error),
    }
}

async fn read_parked_events(
    request: &Parts,
    endpoint: &EndpointState,
) -> Result<Vec<ParkedRow>, RequestError> {
    let status = endpoint.status.borrow().clone();

    let read = Box::pin(async {
        let id = query_parameter(request.uri.query().unwrap_or_default(), "id");
        let id = id.ok_or_else(|| {
            Failure::configuration("`id` is missing").fix("request `/parked/event?id=ID`")
        })?;
        // Lookups run one at a time, because each opens a database connection.
        let _guard = endpoint.lookup_lock.lock().await;
        // The event may still be held in memory, so `ParkedTable::open` first awaits `refresh`,
        // which makes the relay store such events. The relay gets a quarter of the time limit. The
        // parking table is read even if the refresh fails.
        let refresh = async {
            drop(
                timeout(LOOKUP_TIMEOUT / 4, status.requests.send_request(ParkedRequest::Refresh))
                    .await,
            );
        };
        let any_outbox_table = None;
        ParkedTable::open(&status.config, refresh).await?.show(&id, any_outbox_table).await
    });
    let outcome = timeout(LOOKUP_TIMEOUT, read)
        .await
        .unwrap_or_else(|_| Err(Failure::transient("reading the event timed out")));
    let mut rows = outcome.map_err(|failure| (status_code_for(&failure), failure))?;

    for row in &mut rows {
        if !status.config.http_shows_payloads {
            row.columns.clear();
        }
        for column in &mut row.columns {
            if let Some(value) = &mut column.value {
                *value = truncate_with_ellipsis(value, MAX_PREVIEW_CHARS);
            }
        }
    }
    Ok(rows)
}
