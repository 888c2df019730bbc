//! `GET /parked/event?id=…`, which the web UI shows before it skips an event.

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

/// Characters per column.
const PREVIEW: usize = 300;

pub(super) async fn respond(request: &Parts, served: &Served) -> Response<Full<Bytes>> {
    match events(request, served).await {
        Ok(events) => json(StatusCode::OK, &serde_json::json!({"events": events})),
        Err(refused) => refusal(&refused),
    }
}

async fn events(request: &Parts, served: &Served) -> Result<Vec<ParkedRow>, RefusedRequest> {
    page::authorize(&request.headers, served)?;
    let status = served.status.borrow().clone();
    let read = Box::pin(async {
        let id = parameter(request.uri.query().unwrap_or_default(), "id");
        let id = id.ok_or_else(|| {
            Failure::configuration("`id` is missing").fix("request `/parked/event?id=ID`")
        })?;
        let _turn = served.tracing.lock().await;
        let refresh =
            async { drop(timeout(TIMEOUT / 4, status.desk.ask(ParkedRequest::Refresh)).await) };
        ParkedTable::open(&status.config, refresh).await?.show(&id, None).await
    });
    let read = timeout(TIMEOUT, read)
        .await
        .unwrap_or_else(|_| Err(Failure::transient("reading the event timed out")));
    let mut rows = read.map_err(|failure| (code_of(&failure), failure))?;
    for row in &mut rows {
        row.columns.retain(|_| status.config.http_payloads);
        row.columns.iter_mut().flat_map(|it| &mut it.value).for_each(|it| *it = cut(it, PREVIEW));
    }
    Ok(rows)
}
