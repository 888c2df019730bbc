//! Why a request has no response.

use std::error::Error;
use std::iter::successors;
use std::time::Duration;

use super::redirect::RefusedRedirect;
use crate::primitives::failure::Failure;

/// For the head of a response, and again for its body.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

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
    Lost(String),
    #[error("no response within {} s", PATIENCE.as_secs())]
    Silent,
    #[error("the response did not complete within {} s", PATIENCE.as_secs())]
    Endless,
    /// It breaks off, or is too long.
    #[error("cannot read the response: {0}")]
    Unreadable(String),
}

/// `error` and its causes, the outermost first.
pub(super) fn chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    successors(Some(error), |error| (*error).source())
}

/// The innermost cause. Only `reqwest`'s own error shows the URL, so that one is never used.
pub fn reason(error: &(dyn Error + 'static)) -> String {
    let causes = chain(error).filter(|error| !error.is::<reqwest::Error>());
    causes.last().map_or_else(|| "the request failed".to_owned(), ToString::to_string)
}
