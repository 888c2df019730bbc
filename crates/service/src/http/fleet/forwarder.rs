//! Passes a request on to a relay's own endpoint, which decides what the client may do. If the
//! directory has a token, any other one is withheld from the relay.

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use pgoutbox_net::http_client::encode_url_component;
use pgoutbox_primitives::failure::Failure;

use super::FleetEndpoint;
use crate::fleet_status::MemberView;
use crate::http::operator::{RequestError, read_body};
use crate::http::{MAX_CONNECTIONS, TEXT, bearer_token, response};

/// A forwarded request can wait for a frozen relay, or for a body that never arrives. Such requests
/// must leave connections free for the health probes.
pub(super) const MAX_FORWARDED_REQUESTS: usize = MAX_CONNECTIONS / 2;

/// Sends the request to `path` at the endpoint of `member`, and returns that response.
pub(super) async fn forward(
    head: &Parts,
    body: Incoming,
    member: &MemberView,
    path: &str,
    endpoint: &FleetEndpoint,
) -> Result<Response<Full<Bytes>>, RequestError> {
    let Ok(_permit) = endpoint.forwarding_permits.try_acquire() else {
        let failure =
            Failure::transient("too many requests are waiting for relays").fix("try again");
        return Err((StatusCode::SERVICE_UNAVAILABLE, failure));
    };
    let target = match head.uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let body = read_body(body).await?;

    let mut headers = head.headers.clone();
    if let Some(token) = endpoint.token()
        && !bearer_token(&headers).is_some_and(|presented| token.constant_time_eq(presented))
    {
        headers.remove(AUTHORIZATION);
    }

    let children = &endpoint.children;
    let answer =
        children.send_for_client(member, head.method.clone(), &target, &headers, body).await?;
    Ok(answer.map(Full::new))
}

/// Adds the slash after a relay's name, which the console's relative URLs need. The location is
/// relative too, so that it also works below the prefix of a reverse proxy.
pub(super) fn redirect_to_console(name: &str) -> Response<Full<Bytes>> {
    let mut redirect = response(StatusCode::PERMANENT_REDIRECT, TEXT, "");
    if let Ok(location) = HeaderValue::try_from(format!("{}/", encode_url_component(name))) {
        redirect.headers_mut().insert(LOCATION, location);
    }
    redirect
}
