//! Handles the requests that the supervisor itself carries out: `POST /reload[?relay=NAME]` and
//! `POST /relays/NAME/stop`.
//!
//! Both accept the token of `_fleet.yaml`, or else one that the named relay accepts. The supervisor
//! stores nothing, so without `http.token` the relays' generated tokens are the only ones.

use std::sync::Arc;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response, StatusCode};
use serde_json::json;
use tokio::sync::oneshot;

use super::{FleetEndpoint, unknown_relay};
use crate::config::FLEET_FILE;
use crate::primitives::failure::Failure;
use crate::service::fleet_status::{FleetRequest, MemberView};
use crate::service::http::operator::{RequestError, json_response};
use crate::service::http::{bearer_token, demand_token, method_not_allowed};
use crate::service::status::ReloadAccepted;

pub(super) async fn reload(
    head: &Parts,
    endpoint: &FleetEndpoint,
) -> Result<Response<Full<Bytes>>, RequestError> {
    if head.method != Method::POST {
        return Ok(method_not_allowed("POST"));
    }
    let query = head.uri.query().unwrap_or_default();
    let name = query.split('&').find_map(|pair| pair.strip_prefix("relay="));
    let member = name.and_then(|name| endpoint.member(name));
    if !is_operator(&head.headers, member.as_ref(), endpoint).await? {
        return Ok(demand_token(format!(
            "send the `http.token` of `{FLEET_FILE}`, or a running relay's token with `?relay=NAME`"
        )));
    }

    let (reply, answer) = oneshot::channel();
    let attempt = ask_supervisor(FleetRequest::Reload { reply }, answer, endpoint).await?;
    Ok(json_response(StatusCode::ACCEPTED, &ReloadAccepted { attempt }))
}

pub(super) async fn stop(
    head: &Parts,
    member: &MemberView,
    endpoint: &FleetEndpoint,
) -> Result<Response<Full<Bytes>>, RequestError> {
    if head.method != Method::POST {
        return Ok(method_not_allowed("POST"));
    }
    if !is_operator(&head.headers, Some(member), endpoint).await? {
        return Ok(demand_token(format!(
            "send the `http.token` of `{FLEET_FILE}`, or the relay's own token while it runs"
        )));
    }

    let (reply, answer) = oneshot::channel();
    let request = FleetRequest::Stop { name: member.name.clone(), reply };
    let is_known = ask_supervisor(request, answer, endpoint).await?;
    if !is_known {
        return Err(unknown_relay(&member.name));
    }
    Ok(json_response(StatusCode::ACCEPTED, &json!({})))
}

/// Whether `headers` have the directory's token, or one that `member` accepts. Fails if that relay
/// does not answer, because the token may then be valid.
async fn is_operator(
    headers: &HeaderMap,
    member: Option<&MemberView>,
    endpoint: &FleetEndpoint,
) -> Result<bool, RequestError> {
    let Some(presented) = bearer_token(headers) else { return Ok(false) };
    let config = Arc::clone(&endpoint.fleet.view.borrow().config);
    if config.http_token.as_ref().is_some_and(|token| token.constant_time_eq(presented)) {
        return Ok(true);
    }

    let Some(member) = member.filter(|member| member.address.is_some()) else { return Ok(false) };
    // This request changes nothing, and a relay refuses it without a valid token.
    let children = &endpoint.children;
    let answer =
        children.send_for_client(member, Method::GET, "/reload", headers, Bytes::new()).await?;
    Ok(answer.status() == StatusCode::OK)
}

async fn ask_supervisor<T>(
    request: FleetRequest,
    answer: oneshot::Receiver<T>,
    endpoint: &FleetEndpoint,
) -> Result<T, RequestError> {
    // A request that cannot be sent is dropped, which also ends the wait for its answer.
    drop(endpoint.fleet.requests.send(request).await);
    answer.await.map_err(|_| {
        (StatusCode::SERVICE_UNAVAILABLE, Failure::transient("all relays are stopping"))
    })
}
