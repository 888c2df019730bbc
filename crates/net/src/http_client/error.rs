//! Defines the errors of outgoing HTTP requests. No error shows a URL's path or query, which may
//! contain a secret.

use std::error::Error;
use std::iter::successors;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;

use super::redirect::RefusedRedirect;

/// How long to wait for the headers of a response, and then again for its body.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a request got no complete response. An HTTP error status is not an error of this
/// type.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("the URL is not valid")]
    Url,
    #[error(
        "the username, password or token contains characters that are invalid in an HTTP header"
    )]
    Credentials,
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("cannot connect through the proxy `{proxy}` (`NO_PROXY` exempts a host): {reason}")]
    Proxy { proxy: String, reason: String },
    #[error("{0}")]
    Tls(Failure),
    #[error("{0}")]
    Redirect(RefusedRedirect),
    #[error("the connection was lost: {0}")]
    ConnectionLost(String),
    #[error("no response within {} s", RESPONSE_TIMEOUT.as_secs())]
    ResponseTimeout,
    #[error("the response did not complete within {} s", RESPONSE_TIMEOUT.as_secs())]
    BodyTimeout,
    /// The response body is truncated or exceeds the size limit.
    #[error("cannot read the response: {0}")]
    Unreadable(String),
}

/// Iterates over `error` and its causes, the outermost first.
pub(super) fn error_chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    successors(Some(error), |error| (*error).source())
}

/// Returns the message of the innermost cause. It skips `reqwest`'s own error, the only one that
/// shows the URL.
pub fn root_cause_message(error: &(dyn Error + 'static)) -> String {
    let causes = error_chain(error).filter(|error| !error.is::<reqwest::Error>());
    causes.last().map_or_else(|| "the request failed".to_owned(), ToString::to_string)
}
