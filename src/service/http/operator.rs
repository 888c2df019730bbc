//! What an operator asks of the relay: `POST /parked`, as `pgoutbox parked` and the page send it, and `POST /check`.
//!
//! It can give events up, so not everybody who reaches the endpoint may do it. With a token in the configuration,
//! the request must have it. Without one, it must come from the relay's own machine: by its address, and by its
//! `Host`, since a name that somebody else's page has pointed at this machine is sent there by a browser too. A
//! browser sends no JSON to another site unless that site agrees, and this one never does.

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

/// Whether requests to `path` are for here.
pub(super) fn is_asked(path: &str) -> bool {
    [PARKED, CHECK].contains(&path)
}

/// Longest request, in bytes: more than a thousand ids.
const MAX_BODY: usize = 64 * 1024;

/// The addresses of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    pub(super) peer: IpAddr,
    pub(super) here: IpAddr,
}

impl Ends {
    /// Whether `ip` is this machine's own. Also for IPv4 addresses as an IPv6 socket gives them.
    fn is_own(self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        ip.is_loopback() || ip == self.here.to_canonical()
    }

    /// Whether `host`, with or without a port, stands for this machine wherever it is looked up.
    fn is_named(self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let name = authority.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|ip| self.is_own(ip))
    }
}

/// A request that is not done, and why.
pub(super) type RefusedRequest = (StatusCode, Failure);

pub(super) async fn respond(
    request: Request<Incoming>,
    ends: Ends,
    served: &Served,
) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let status = served.status.borrow().clone();
    if head.method != Method::POST {
        let failure = Failure::definite(format!("`{}` accepts only POST", head.uri.path()));
        let mut refusal = refusal(&(StatusCode::METHOD_NOT_ALLOWED, failure));
        refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
        return refusal;
    }
    let answered = async {
        authorize(&head.headers, ends, status.config.http_token.as_ref())?;
        if head.uri.path() == CHECK {
            let begun = served.checks.begin(status.config);
            return begun.map(|()| ParkedAnswer::default()).map_err(|it| (code_of(&it), it));
        }
        let request = named(read(body).await?, ends.peer);
        if let State::Standby { holder } = status.relay().state {
            return Err((StatusCode::SERVICE_UNAVAILABLE, elsewhere(&holder)));
        }
        status.desk.ask(request).await.map_err(|failure| (code_of(&failure), failure))
    };
    match answered.await {
        Ok(answer) => json(StatusCode::OK, &answer),
        Err(refused) => refusal(&refused),
    }
}

/// Whether a request with these `headers`, sent over a connection with these `ends`, may change something.
fn authorize(
    headers: &HeaderMap,
    ends: Ends,
    token: Option<&Secret>,
) -> Result<(), RefusedRequest> {
    if let Some(token) = token {
        show_token(headers, token)?;
    } else if !ends.is_own(ends.peer)
        || !host(headers).is_some_and(|host| ends.is_named(host))
        || is_of_another_site(headers)
    {
        let failure =
            "without `http.token`, this request is accepted only from the relay's own host";
        let failure = Failure::definite(failure)
            .fix("run the command on that host, or set `http.token` in the relay's configuration");
        return Err((StatusCode::FORBIDDEN, failure));
    }
    let kind = text(headers, CONTENT_TYPE).and_then(|kind| kind.split(';').next());
    if !kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case(JSON)) {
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

/// Refuses a request without the right `token`.
pub(super) fn show_token(headers: &HeaderMap, token: &Secret) -> Result<(), RefusedRequest> {
    let shown = text(headers, AUTHORIZATION).and_then(|text| text.split_once(' '));
    let is_let_in = shown.is_some_and(|(scheme, shown)| {
        scheme.eq_ignore_ascii_case("bearer") && token.is(shown.trim())
    });
    if is_let_in {
        return Ok(());
    }
    let failure = Failure::definite("missing or invalid bearer token (`http.token`)")
        .fix("use the token from the relay's configuration file");
    Err((StatusCode::UNAUTHORIZED, failure))
}

/// Whether a browser says that another site's page sends this.
fn is_of_another_site(headers: &HeaderMap) -> bool {
    let site = text(headers, "sec-fetch-site").unwrap_or("none");
    let origin = text(headers, ORIGIN).map(|it| it.split_once("://").map(|(_, host)| host));
    !["same-origin", "none"].contains(&site) || origin.is_some_and(|it| it != host(headers))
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

/// What is given up has a name beside it, if only an address.
fn named(mut request: ParkedRequest, peer: IpAddr) -> ParkedRequest {
    if let ParkedRequest::Skip { by, .. } = &mut request
        && by.trim().is_empty()
    {
        *by = peer.to_canonical().to_string();
    }
    request
}

/// Why a relay in standby does nothing.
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
    let mut refusal = json(*code, &ParkedError::of(failure));
    if *code == StatusCode::UNAUTHORIZED {
        refusal.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    refusal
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

    /// A connection to 10.0.0.5.
    fn from(peer: &str) -> Ends {
        Ends { peer: peer.parse().unwrap(), here: "10.0.0.5".parse().unwrap() }
    }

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
        let ends = from("10.0.0.5");
        for home in
            ["localhost", "LOCALHOST:1", "127.0.0.1:7432", "[::1]:7432", "127.1.2.3", "10.0.0.5:1"]
        {
            assert!(ends.is_named(home), "{home}");
        }
        for other in ["", "example.com:7432", "localhost.example.com", "10.0.0.7", "0.0.0.0", "@"] {
            assert!(!ends.is_named(other), "{other}");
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
        let here = "127.0.0.1";
        let there = "10.0.0.7";
        let right = ("authorization", "Bearer s3cret");
        check(&[right, JSON_TYPE], there, Some("s3cret"), 200);
        check(&[HOME, JSON_TYPE], here, Some("s3cret"), 401);
        for wrong in ["s3cret", "Bearer", "Bearer s3cre", "Bearer s3crets", "Basic s3cret"] {
            check(&[("authorization", wrong), JSON_TYPE], there, Some("s3cret"), 401);
        }
    }

    #[test]
    fn a_form_of_another_site_is_not_taken() {
        check(&[HOME], "127.0.0.1", None, 415);
        check(&[HOME, ("content-type", "text/plain")], "127.0.0.1", None, 415);
    }
}
