//! Decides which redirects the HTTP client follows.
//!
//! A redirect must not drop the request body, send credentials to another origin, or downgrade
//! HTTPS to HTTP.

use reqwest::redirect::Policy;
use reqwest::{StatusCode, Url};

const MAX_REDIRECTS: usize = 5;

#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the redirect ({status}) to `{origin}` was not followed: {reason}; configure the final URL"
)]
pub struct RefusedRedirect {
    status: u16,
    origin: String,
    reason: &'static str,
}

/// The properties of a request that decide which redirects are safe for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RedirectedRequest {
    pub is_get: bool,
    /// Whether the request has a password, a token or a TLS client certificate. If so, a redirect
    /// to another origin is refused. Removing the `Authorization` header would not be enough,
    /// because the client would still present its certificate.
    pub has_credentials: bool,
}

pub(super) fn policy(request: RedirectedRequest) -> Policy {
    let RedirectedRequest { is_get, has_credentials } = request;
    Policy::custom(move |attempt| {
        let status = attempt.status();
        let next = attempt.url();
        match refusal_reason(is_get, has_credentials, status, attempt.previous(), next) {
            None => attempt.follow(),
            Some(reason) => {
                let status = status.as_u16();
                let origin = next.origin().ascii_serialization();
                attempt.error(RefusedRedirect { status, origin, reason })
            }
        }
    })
}

/// Returns why the redirect to `next` must not be followed, or `None` if it may be. `previous`
/// holds the URLs that have been requested so far.
pub(super) fn refusal_reason(
    is_get: bool,
    has_credentials: bool,
    status: StatusCode,
    previous: &[Url],
    next: &Url,
) -> Option<&'static str> {
    let keeps_method =
        matches!(status, StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT);
    if previous.len() > MAX_REDIRECTS {
        Some("there are too many redirects")
    } else if !is_get && !keeps_method {
        // The POST would become a GET, which may well succeed although nothing was delivered.
        Some("it would drop the request body")
    } else if has_credentials && previous.iter().any(|url| url.origin() != next.origin()) {
        Some("credentials are never sent to another origin")
    } else if next.scheme() != "https" && previous.iter().any(|url| url.scheme() == "https") {
        Some("it would leave TLS")
    } else {
        None
    }
}
