//! Retries an HTTP request after a temporary error status, and honors `Retry-After`.
//!
//! The retries take a few seconds at most. Callers that must outlast an outage add their own
//! backoff.

use std::time::{Duration, SystemTime};

use hyper::Response;
use pgoutbox_primitives::backoff::BackoffPolicy;
use reqwest::StatusCode;
use reqwest::header::RETRY_AFTER;
use tokio::time::sleep;

use super::HttpResult;

/// How many attempts may follow the first one.
const MAX_RETRIES: u32 = 2;

/// The delays between attempts. If `Retry-After` exceeds the maximum delay, the request is not
/// retried.
const BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(250), longest: Duration::from_secs(5) };

/// Whether the same request may succeed later.
pub fn is_temporary(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error()
}

/// Calls `attempt` until `should_retry` is false for the status or no retry is left, and returns
/// the last response. An attempt that gets no response is not retried.
pub(super) async fn with_retries<F: Future<Output = HttpResult>>(
    attempt: impl Fn() -> F,
    should_retry: fn(StatusCode) -> bool,
) -> HttpResult {
    let mut retries = 0;
    loop {
        let response = attempt().await?;
        let requested_delay = retry_after(&response).unwrap_or_default();
        let delay = requested_delay.max(BACKOFF.jittered_delay(retries));
        if !should_retry(response.status()) || retries == MAX_RETRIES || delay > BACKOFF.longest {
            return Ok(response);
        }
        sleep(delay).await;
        retries += 1;
    }
}

/// Returns the delay that the `Retry-After` header requests, or `None` if it is missing, invalid or
/// in the past.
///
/// RFC 9110, section 10.2.3, allows a number of seconds, or a date in any of the three formats of
/// section 5.6.7.
pub fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_accepts_every_date_format() {
        // This is 2069-01-01T00:00:00Z, which each of the dates denotes.
        let retry_at = SystemTime::UNIX_EPOCH + Duration::from_secs(3_124_224_000);
        for date in [
            "Tue, 01 Jan 2069 00:00:00 GMT",
            "Tuesday, 01-Jan-69 00:00:00 GMT",
            "Tue Jan  1 00:00:00 2069",
        ] {
            let response = Response::builder().header(RETRY_AFTER, date).body(()).unwrap();
            let before = SystemTime::now();
            // The delay is the date minus the time of the call. Subtracting it from the expected
            // date must thus give the time of the call.
            let parsed_at = retry_at - retry_after(&response).expect(date);
            assert!((before..=SystemTime::now()).contains(&parsed_at), "{date}");
        }
    }
}
