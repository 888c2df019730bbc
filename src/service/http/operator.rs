//! Handles the operator's requests: `POST /parked`, which `pgoutbox parked` and the web UI send, and `POST /check`.
//! The other JSON handlers share this module's token check and response helpers.
//!
//! A request can skip events, so it must be authorized:
//!
//! - If `http.token` is configured, the request must carry it as a bearer token.
//! - Otherwise, both the peer address and the `Host` header must identify the relay's own machine. The address is not
//!   enough, because another site can point its own name at this machine and use a local browser (DNS rebinding).
//! - The content type must be JSON. A browser sends JSON to another site only if that site allows it through CORS,
//!   which this endpoint never does.

use std::net::IpAddr;

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::AsHeaderName;
use hyper::header::{
    ALLOW, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderMap, HeaderValue, ORIGIN, WWW_AUTHENTICATE,
};
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response, StatusCode};

use super::{JSON, Served, response};
use crate::config::Secret;
use crate::primitives::failure::{Class, Failure};
use crate::relay::control::{ParkedAnswer, ParkedError, ParkedRequest};
use crate::relay::report::state::State;

const PARKED: &str = "/parked";
const CHECK: &str = "/check";

pub(super) fn is_asked(path: &str) -> bool {
    [PARKED, CHECK].contains(&path)
}

/// The size limit of a request body, which has room for more than a thousand event IDs.
const MAX_BODY: usize = 64 * 1024;

/// The IP addresses of both ends of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    pub(super) peer: IpAddr,
    pub(super) here: IpAddr,
}

impl Ends {
    /// Whether `ip` is a loopback address or the connection's local address. IPv4-mapped addresses count as IPv4.
    fn is_own(self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        ip.is_loopback() || ip == self.here.to_canonical()
    }

    /// Whether a `Host` header, with or without a port, identifies this machine without relying on DNS.
    fn is_named(self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let name = authority.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|ip| self.is_own(ip))
    }
}

/// The status code and the reason with which a request fails.
pub(super) type RefusedRequest = (StatusCode, Failure);

pub(super) async fn respond(
    request: Request<Incoming>,
    addresses: Ends,
    endpoint: &Served,
) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let status = endpoint.status.borrow().clone();
    if head.method != Method::POST {
        let failure = Failure::definite(format!("`{}` accepts only POST", head.uri.path()));
        let mut not_allowed = refusal(&(StatusCode::METHOD_NOT_ALLOWED, failure));
        not_allowed.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
        return not_allowed;
    }

    let handle_request = async {
        authorize(&head.headers, addresses, status.config.http_token.as_ref())?;
        if head.uri.path() == CHECK {
            endpoint.checks.begin(status.config).map_err(|failure| (code_of(&failure), failure))?;
            // The response has no results, because the web UI polls for the findings.
            return Ok(ParkedAnswer::default());
        }

        let request = named(read(body).await?, addresses.peer);
        if let State::Standby { holder } = status.relay().state {
            return Err((StatusCode::SERVICE_UNAVAILABLE, elsewhere(&holder)));
        }
        status.desk.ask(request).await.map_err(|failure| (code_of(&failure), failure))
    };
    match handle_request.await {
        Ok(answer) => json(StatusCode::OK, &answer),
        Err(error) => refusal(&error),
    }
}

/// Checks that a request may change something, by the rules at the top of this file. `token` is `http.token`.
fn authorize(
    headers: &HeaderMap,
    addresses: Ends,
    token: Option<&Secret>,
) -> Result<(), RefusedRequest> {
    if let Some(token) = token {
        show_token(headers, token)?;
    } else if !addresses.is_own(addresses.peer)
        || !host(headers).is_some_and(|host| addresses.is_named(host))
        || is_of_another_site(headers)
    {
        let failure =
            "without `http.token`, this request is accepted only from the relay's own host";
        let failure = Failure::definite(failure)
            .fix("run the command on that host, or set `http.token` in the relay's configuration");
        return Err((StatusCode::FORBIDDEN, failure));
    }

    // The media type is the content type without parameters such as `charset`.
    let media_type = text(headers, CONTENT_TYPE).and_then(|value| value.split(';').next());
    if !media_type.is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case(JSON)) {
        let failure = Failure::definite(format!("the request's content type must be `{JSON}`"));
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, failure));
    }
    Ok(())
}

fn text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name).and_then(|value| HeaderValue::to_str(value).ok())
}

pub(super) fn host(headers: &HeaderMap) -> Option<&str> {
    text(headers, HOST)
}

/// Fails with 401 unless the request carries `token` as its bearer token.
pub(super) fn show_token(headers: &HeaderMap, token: &Secret) -> Result<(), RefusedRequest> {
    let authorization = text(headers, AUTHORIZATION).and_then(|value| value.split_once(' '));
    let is_authorized = authorization.is_some_and(|(scheme, presented_token)| {
        scheme.eq_ignore_ascii_case("bearer") && token.is(presented_token.trim())
    });
    if is_authorized {
        return Ok(());
    }
    let failure = Failure::definite("missing or invalid bearer token (`http.token`)")
        .fix("use the token from the relay's configuration file");
    Err((StatusCode::UNAUTHORIZED, failure))
}

/// Whether the headers that a browser adds show that a page of another origin sent the request.
fn is_of_another_site(headers: &HeaderMap) -> bool {
    let site = text(headers, "sec-fetch-site").unwrap_or("none");
    if !["same-origin", "none"].contains(&site) {
        return true;
    }
    let Some(origin) = text(headers, ORIGIN) else { return false };
    let origin_host = origin.split_once("://").map(|(_scheme, host)| host);
    origin_host != host(headers)
}

async fn read(body: Incoming) -> Result<ParkedRequest, RefusedRequest> {
    let body = Limited::new(body, MAX_BODY).collect().await.map_err(|error| {
        if error.is::<LengthLimitError>() {
            let failure = format!("the request body exceeds {MAX_BODY} bytes");
            let failure = Failure::definite(failure).fix("select fewer events per request");
            return (StatusCode::PAYLOAD_TOO_LARGE, failure);
        }
        (
            StatusCode::BAD_REQUEST,
            Failure::definite(format!("cannot read the request body: {error}")),
        )
    })?;
    serde_json::from_slice(&body.to_bytes()).map_err(|error| {
        let failure = Failure::definite("the request is invalid or not supported by this version");
        (StatusCode::BAD_REQUEST, failure.cause(error))
    })
}

/// A skipped event records who skipped it. If a skip request names nobody, this fills in the peer's address.
fn named(mut request: ParkedRequest, peer: IpAddr) -> ParkedRequest {
    if let ParkedRequest::Skip { by, .. } = &mut request
        && by.trim().is_empty()
    {
        *by = peer.to_canonical().to_string();
    }
    request
}

/// Returns the failure with which a standby refuses a request. `holder` describes the active instance.
fn elsewhere(holder: &str) -> Failure {
    Failure::transient(format!("this relay is in standby: the source is held by {holder}"))
        .fix("send the request to the active relay: `--url http://HOST:PORT`")
}

pub(super) fn code_of(failure: &Failure) -> StatusCode {
    match failure.class() {
        Class::Configuration => StatusCode::BAD_REQUEST,
        Class::Transient => StatusCode::SERVICE_UNAVAILABLE,
        Class::Fixable | Class::Definite | Class::Poison => StatusCode::CONFLICT,
    }
}

pub(super) fn refusal((code, failure): &RefusedRequest) -> Response<Full<Bytes>> {
    let mut response = json(*code, &ParkedError::of(failure));
    if *code == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

pub(super) fn json(code: StatusCode, answer: &impl serde::Serialize) -> Response<Full<Bytes>> {
    match serde_json::to_string(answer) {
        Ok(text) => response(code, JSON, text + "\n"),
        Err(error) => response(StatusCode::INTERNAL_SERVER_ERROR, JSON, error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the addresses of a connection from `peer` to a relay at 10.0.0.5.
    fn from(peer: &str) -> Ends {
        Ends { peer: peer.parse().unwrap(), here: "10.0.0.5".parse().unwrap() }
    }

    /// Asserts the status code that `authorize` gives a request, with 200 for success. `token` is the relay's `http.token`.
    #[track_caller]
    fn check(headers: &[(&'static str, &'static str)], peer: &str, token: Option<&str>, code: u16) {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value)));
        let token = token.map(Secret::new);
        let outcome = authorize(&headers.collect(), from(peer), token.as_ref());
        let found = outcome.map_or_else(|(code, _)| code.as_u16(), |()| 200);
        assert_eq!(found, code);
    }

    const JSON_TYPE: (&str, &str) = ("content-type", "application/json; charset=utf-8");
    const HOME: (&str, &str) = ("host", "localhost:7432");

    #[test]
    fn without_a_token_only_the_own_machine_is_let_in() {
        let addresses = from("10.0.0.5");
        for local_host in
            ["localhost", "LOCALHOST:1", "127.0.0.1:7432", "[::1]:7432", "127.1.2.3", "10.0.0.5:1"]
        {
            assert!(addresses.is_named(local_host), "{local_host}");
        }
        for other in ["", "example.com:7432", "localhost.example.com", "10.0.0.7", "0.0.0.0", "@"] {
            assert!(!addresses.is_named(other), "{other}");
        }

        check(&[HOME, JSON_TYPE], "127.0.0.1", None, 200);
        check(&[HOME, JSON_TYPE], "::ffff:127.0.0.1", None, 200);
        check(&[HOME, JSON_TYPE], "10.0.0.7", None, 403);
        check(&[("host", "10.0.0.5:7432"), JSON_TYPE], "10.0.0.5", None, 200);
        check(&[("host", "10.0.0.5:7432"), JSON_TYPE], "10.0.0.7", None, 403);
        check(&[("host", "evil.example:7432"), JSON_TYPE], "127.0.0.1", None, 403);
        check(&[JSON_TYPE], "127.0.0.1", None, 403);
    }

    #[test]
    fn with_a_token_everybody_who_has_it_is_let_in() {
        let local_peer = "127.0.0.1";
        let remote_peer = "10.0.0.7";
        let valid_token = ("authorization", "Bearer s3cret");
        check(&[valid_token, JSON_TYPE], remote_peer, Some("s3cret"), 200);
        check(&[HOME, JSON_TYPE], local_peer, Some("s3cret"), 401);
        for wrong in ["s3cret", "Bearer", "Bearer s3cre", "Bearer s3crets", "Basic s3cret"] {
            check(&[("authorization", wrong), JSON_TYPE], remote_peer, Some("s3cret"), 401);
        }
    }

    #[test]
    fn a_form_of_another_site_is_not_taken() {
        check(&[HOME], "127.0.0.1", None, 415);
        check(&[HOME, ("content-type", "text/plain")], "127.0.0.1", None, 415);
    }
}
