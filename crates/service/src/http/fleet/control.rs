//! Handles the requests that the supervisor itself carries out: `POST /reload[?relay=NAME]`,
//! `POST /relays/NAME/stop` and `POST /relays/NAME/start`.
//!
//! They accept only the token of `_fleet.yaml`. Without one, they accept that of the named relay,
//! because the supervisor stores nothing, and so the relays' generated tokens are the only ones.

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response, StatusCode};
use pgoutbox_config::{FLEET_FILE, Secret};
use pgoutbox_primitives::failure::Failure;
use serde_json::json;
use tokio::sync::oneshot;

use super::{FleetEndpoint, unknown_relay};
use crate::fleet_status::{FleetRequest, MemberState, MemberView};
use crate::http::operator::{RequestError, json_response};
use crate::http::{bearer_token, demand_token, method_not_allowed};
use crate::status::ReloadAccepted;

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
            "send the `http.token` of `{FLEET_FILE}`, or if it has none, a running relay's token \
             with `?relay=NAME`"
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
    if let Some(refusal) = refuse_unless_allowed(head, member, endpoint).await? {
        return Ok(refusal);
    }
    if endpoint.token().is_none()
        && let Some(token) = bearer_token(&head.headers)
    {
        endpoint.stop_tokens.lock().await.insert(member.name.clone(), Secret::new(token));
    }

    let (reply, answer) = oneshot::channel();
    let request = FleetRequest::Stop { name: member.name.clone(), reply };
    accept_if_known(ask_supervisor(request, answer, endpoint).await?, member)
}

pub(super) async fn start(
    head: &Parts,
    member: &MemberView,
    endpoint: &FleetEndpoint,
) -> Result<Response<Full<Bytes>>, RequestError> {
    if let Some(refusal) = refuse_unless_allowed(head, member, endpoint).await? {
        return Ok(refusal);
    }
    let (reply, answer) = oneshot::channel();
    let request = FleetRequest::Start { name: member.name.clone(), reply };
    accept_if_known(ask_supervisor(request, answer, endpoint).await?, member)
}

/// Returns the response for a request that is not an operator's POST.
async fn refuse_unless_allowed(
    head: &Parts,
    member: &MemberView,
    endpoint: &FleetEndpoint,
) -> Result<Option<Response<Full<Bytes>>>, RequestError> {
    if head.method != Method::POST {
        return Ok(Some(method_not_allowed("POST")));
    }
    if is_operator(&head.headers, Some(member), endpoint).await? {
        return Ok(None);
    }
    Ok(Some(demand_token(format!(
        "send the `http.token` of `{FLEET_FILE}`, or if it has none, the relay's own token"
    ))))
}

fn accept_if_known(
    is_known: bool,
    member: &MemberView,
) -> Result<Response<Full<Bytes>>, RequestError> {
    if !is_known {
        return Err(unknown_relay(&member.name));
    }
    Ok(json_response(StatusCode::ACCEPTED, &json!({})))
}

/// Whether `headers` have the directory's token or, if there is none, that of `member`. Fails if
/// that relay does not answer, because the token may then be valid.
async fn is_operator(
    headers: &HeaderMap,
    member: Option<&MemberView>,
    endpoint: &FleetEndpoint,
) -> Result<bool, RequestError> {
    let Some(presented) = bearer_token(headers) else { return Ok(false) };
    if let Some(token) = endpoint.token() {
        return Ok(token.constant_time_eq(presented));
    }
    if let Some(member) = member.filter(|member| member.state == MemberState::Stopped) {
        let tokens = endpoint.stop_tokens.lock().await;
        return Ok(tokens.get(&member.name).is_some_and(|it| it.constant_time_eq(presented)));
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
