//! Handles `GET /parked/event?id=…`, which returns the parked events with that ID. The web UI shows them before the
//! operator skips an event. The event's columns are included only if the configuration allows payloads over HTTP.

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use tokio::time::timeout;

use super::operator::{RefusedRequest, code_of, json, refusal};
use super::trace::{TIMEOUT, parameter};
use super::{Served, page};
use crate::admin::parked::ParkedTable;
use crate::primitives::failure::Failure;
use crate::primitives::terminal::cut;
use crate::relay::control::ParkedRequest;
use crate::report::parked::ParkedRow;

pub(super) const PATH: &str = "/parked/event";

/// Each column value is truncated to this many characters.
const PREVIEW: usize = 300;

pub(super) async fn respond(request: &Parts, endpoint: &Served) -> Response<Full<Bytes>> {
    match events(request, endpoint).await {
        Ok(events) => json(StatusCode::OK, &serde_json::json!({"events": events})),
        Err(error) => refusal(&error),
    }
}

async fn events(request: &Parts, endpoint: &Served) -> Result<Vec<ParkedRow>, RefusedRequest> {
    page::authorize(&request.headers, endpoint)?;
    let status = endpoint.status.borrow().clone();

    let read = Box::pin(async {
        let id = parameter(request.uri.query().unwrap_or_default(), "id");
        let id = id.ok_or_else(|| {
            Failure::configuration("`id` is missing").fix("request `/parked/event?id=ID`")
        })?;
        // Lookups run one at a time, because each opens a database connection.
        let _guard = endpoint.tracing.lock().await;
        // The relay is asked to store what it has only in memory. It gets a quarter of the time limit for that, and the
        // parking table is read even if it does not answer.
        let refresh =
            async { drop(timeout(TIMEOUT / 4, status.desk.ask(ParkedRequest::Refresh)).await) };
        let any_outbox_table = None;
        ParkedTable::open(&status.config, refresh).await?.show(&id, any_outbox_table).await
    });
    let outcome = timeout(TIMEOUT, read)
        .await
        .unwrap_or_else(|_| Err(Failure::transient("reading the event timed out")));
    let mut rows = outcome.map_err(|failure| (code_of(&failure), failure))?;

    for row in &mut rows {
        if !status.config.http_payloads {
            row.columns.clear();
        }
        for column in &mut row.columns {
            if let Some(value) = &mut column.value {
                *value = cut(value, PREVIEW);
            }
        }
    }
    Ok(rows)
}
