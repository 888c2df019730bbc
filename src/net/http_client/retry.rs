//! Repeats a request that the server could not take just now. Callers that run for long add their own backoff.

use std::time::Duration;

use hyper::Response;
use reqwest::StatusCode;
use reqwest::header::RETRY_AFTER;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio::time::sleep;

use super::Answer;
use crate::primitives::backoff::Pauses;

/// After the first attempt.
const RETRIES: u32 = 2;

/// A server that asks for more than `longest` is not asked again.
const PAUSES: Pauses =
    Pauses { first: Duration::from_millis(250), longest: Duration::from_secs(5) };

/// Whether the same request may succeed later.
pub fn is_temporary(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error()
}

/// The first response that is not to be retried, or else the last one.
pub(super) async fn repeat<F: Future<Output = Answer>>(
    attempt: impl Fn() -> F,
    is_retried: fn(StatusCode) -> bool,
) -> Answer {
    let mut retries = 0;
    loop {
        let response = attempt().await?;
        let pause = retry_after(&response).unwrap_or_default().max(PAUSES.after(retries));
        if !is_retried(response.status()) || retries == RETRIES || pause > PAUSES.longest {
            return Ok(response);
        }
        sleep(pause).await;
        retries += 1;
    }
}

/// RFC 9110, section 10.2.3: seconds, or a date in any of the three formats of section 5.6.7. RFC 2822 adds numeric time zones.
pub fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    text.parse().map(Duration::from_secs).ok().or_else(|| {
        let date = httpdate::parse_http_date(text).map(OffsetDateTime::from);
        let then = date.or_else(|_| OffsetDateTime::parse(text, &Rfc2822)).ok()?;
        (then - OffsetDateTime::now_utc()).try_into().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_accepts_every_date_format() {
        let then = OffsetDateTime::from_unix_timestamp(3_124_224_000).unwrap();
        for date in [
            "Tue, 01 Jan 2069 00:00:00 GMT",
            "Tuesday, 01-Jan-69 00:00:00 GMT",
            "Tue Jan  1 00:00:00 2069",
            "Tue, 1 Jan 2069 02:00:00 +0200",
        ] {
            let response = Response::builder().header(RETRY_AFTER, date).body(()).unwrap();
            let before = OffsetDateTime::now_utc();
            let parsed_at = then - retry_after(&response).expect(date);
            assert!((before..=OffsetDateTime::now_utc()).contains(&parsed_at), "{date}");
        }
    }
}
