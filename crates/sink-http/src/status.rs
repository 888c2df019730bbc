//! Classifies a webhook's HTTP response by its status. Error messages never include the response's
//! body, because it may echo the request's URL or headers, which can contain secrets.

use std::time::Duration;

use hyper::Response;
use pgoutbox_net::http_client::retry_after;
use pgoutbox_primitives::failure::{Failure, FailureClass, FailureKind, FailureScope};
use pgoutbox_sink::request::Reply;

/// The longest delay that a `Retry-After` header can impose.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);

/// Converts a response into the result of the delivery. `address` names the receiver in error
/// messages.
pub(super) fn classify_response<B>(address: &str, response: &Response<B>) -> Reply {
    let status = response.status();
    let (class, fix) = match status.as_u16() {
        200..=299 => return Reply::Accepted,
        // The request is malformed or unprocessable, or its body, URI or headers are too large.
        400 | 413 | 414 | 422 | 431 => {
            (FailureClass::Poison, "change the receiver so that it accepts the event")
        }
        // These are Request Timeout, Conflict, Locked, Too Early, Too Many Requests and all server
        // errors.
        408 | 409 | 423 | 425 | 429 | 500.. => {
            (FailureClass::Transient, "check the receiver's log; the relay keeps retrying")
        }
        // The receiver or a proxy has denied access.
        401 | 403 | 407 => {
            (FailureClass::Fixable, "check the sink's credentials and `signing_secrets`")
        }
        300..=399 => (
            FailureClass::Fixable,
            "set `url` and `path` to the final address: redirects are not followed",
        ),
        _ => (
            FailureClass::Fixable,
            "check that the sink's `url` and the route's `path` accept this POST request",
        ),
    };

    // Even a 404 or 500 may affect only some ordering keys, so no status proves that the whole
    // destination fails. `Unknown` leaves open whether the event or the destination is the cause.
    let scope =
        if class == FailureClass::Poison { FailureScope::Event } else { FailureScope::Unknown };
    let mut failure = Failure::new(class, format!("`{address}` responded with {status}"))
        .code(format!("HTTP_{}", status.as_u16()))
        .fix(fix)
        .with_scope(scope);
    if status.is_server_error() {
        // The receiver may have processed the event before it failed.
        failure = failure.in_doubt();
    }

    let requested_backoff = retry_after(response);
    // Too Many Requests, Bad Gateway, Service Unavailable and Gateway Timeout suggest an overloaded
    // receiver.
    let is_overloaded = matches!(status.as_u16(), 429 | 502..=504);
    Reply::Failed(match requested_backoff {
        Some(backoff) if class == FailureClass::Transient => failure
            .fix("wait: the relay honors the `Retry-After` header")
            .with_retry_after(backoff.min(MAX_RETRY_AFTER)),
        _ if is_overloaded => failure.with_kind(FailureKind::Throttled),
        _ => failure,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(status: u16) -> Failure {
        let response = Response::builder().status(status).body(()).unwrap();
        let Reply::Failed(failure) = classify_response("receiver", &response) else {
            panic!("{status}")
        };
        failure
    }

    #[test]
    fn a_server_error_leaves_the_event_in_doubt() {
        assert_eq!([500, 504, 429].map(|it| failure(it).is_in_doubt()), [true, true, false]);
    }

    #[test]
    fn only_an_invalid_request_is_attributed_to_the_event() {
        assert_eq!(
            [400, 422, 404, 500].map(|it| failure(it).is_caused_by_event()),
            [true, true, false, false]
        );
    }
}
