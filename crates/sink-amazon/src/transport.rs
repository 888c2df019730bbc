//! Signs and posts the requests of an SQS or SNS sink. All of them go to the sink's endpoint,
//! whatever host a queue's URL names.
//!
//! A request is repeated once after a broken connection, and once with new credentials. The relay
//! makes all other retries.

use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{Response, StatusCode};
use pgoutbox_config::{AmazonService, TlsFiles};
use pgoutbox_net::aws::{CredentialCache, Signer};
use pgoutbox_net::http_client::{RenewedPool, root_cause_message};
use pgoutbox_net::tls;
use pgoutbox_primitives::failure::{Failure, FailureScope};
use pgoutbox_sink_http::{CONNECT_FIX, cannot_connect, open_pool};
use reqwest::{Body, Url};
use tokio::time::{Instant, timeout};

use super::error::{ErrorCause, Operation};
use super::response;

/// How much larger than its request a response may be. An error can quote the request, and the
/// attributes of a queue or topic include its access policy.
const MAX_EXTRA_RESPONSE_BYTES: usize = 256 << 10;

pub(super) struct SignedTransport {
    /// The endpoint as errors show it.
    address: String,
    url: Url,
    pool: RenewedPool,
    credentials: Arc<CredentialCache>,
}

/// The state that all requests for one batch share. They include the requests for the destination's
/// URL and size limit, and those into which the batch is split.
pub(super) struct Attempt {
    started_at: Instant,
    timeout: Duration,
    /// Whether a request with messages was repeated after a broken connection, so that the first
    /// one may have been stored.
    has_lost_response: AtomicBool,
}

impl Attempt {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { started_at: Instant::now(), timeout, has_lost_response: AtomicBool::new(false) }
    }

    pub(super) fn has_lost_response(&self) -> bool {
        self.has_lost_response.load(Ordering::Relaxed)
    }

    fn remaining_time(&self) -> Duration {
        self.timeout.saturating_sub(self.started_at.elapsed())
    }
}

impl SignedTransport {
    /// Creates the transport if `endpoint` accepts connections. It sends no request.
    pub(super) async fn connect(
        endpoint: &str,
        credentials: Arc<CredentialCache>,
    ) -> Result<Self, Failure> {
        let url = Url::parse(endpoint)
            .map_err(|error| with_amazon_fix(cannot_connect(endpoint, &error.to_string())))?;
        let address = url.origin().ascii_serialization();
        let ca_file = env::var_os("AWS_CA_BUNDLE").filter(|it| !it.is_empty()).map(PathBuf::from);
        let tls = TlsFiles { ca_file, ..TlsFiles::default() };
        let pool = open_pool(&address, &tls).await.map_err(with_amazon_fix)?;
        Ok(Self { address, url, pool, credentials })
    }

    /// Performs the operation within the attempt's timeout, and returns the body of a successful
    /// response.
    pub(super) async fn call(
        &self,
        operation: Operation<'_>,
        body: Bytes,
        attempt: &Attempt,
    ) -> Result<Bytes, Failure> {
        let timed_out = || operation.unanswered(&format!("timed out after {:?}", attempt.timeout));
        let remaining_time = attempt.remaining_time();
        if remaining_time.is_zero() {
            return Err(timed_out());
        }

        let call = Box::pin(self.call_with_credentials(operation, &body, attempt));
        let result = timeout(remaining_time, call).await.unwrap_or_else(|_| Err(timed_out()));
        // `on_failure` makes the pool replace its connections early, because new ones may reach a
        // healthy server. That would not help a request that AWS has throttled.
        if let Err(failure) = &result
            && failure.is_unavailability()
            && ErrorCause::of(failure) != ErrorCause::Throttled
        {
            self.pool.on_failure();
        }
        result
    }

    /// Posts the request with the cached credentials. If AWS rejects them and newer ones are
    /// available, posts it once more.
    async fn call_with_credentials(
        &self,
        operation: Operation<'_>,
        body: &Bytes,
        attempt: &Attempt,
    ) -> Result<Bytes, Failure> {
        let signer = self.credentials.signer().await.map_err(for_whole_sink)?;
        let rejection = match self.post(operation, body, &signer, attempt).await {
            Err(failure) if ErrorCause::of(&failure) == ErrorCause::Credentials => failure,
            result => return result,
        };
        match self.credentials.replace(&signer).await {
            Ok(Some(replacement)) => self.post(operation, body, &replacement, attempt).await,
            Ok(None) => Err(rejection),
            // No new credentials could be fetched. The result stays a rejection of the credentials,
            // and is not reported as a connection problem: a new connection would sign with the
            // same cached ones.
            Err(lookup_failure) => Err(with_failed_lookup(rejection, lookup_failure)),
        }
    }

    async fn post(
        &self,
        operation: Operation<'_>,
        body: &Bytes,
        signer: &Signer,
        attempt: &Attempt,
    ) -> Result<Bytes, Failure> {
        let target = format!("AmazonSQS.{}", operation.action);
        let sqs_headers =
            [("content-type", "application/x-amz-json-1.0"), ("x-amz-target", target.as_str())];
        let sns_headers = [("content-type", "application/x-www-form-urlencoded; charset=utf-8")];
        let headers = match operation.service {
            AmazonService::Sqs => sqs_headers.as_slice(),
            AmazonService::Sns => sns_headers.as_slice(),
        };
        let headers = signer
            .sign_post(operation.service.key(), self.url.as_str(), headers, body, SystemTime::now())
            .map_err(for_whole_sink)?;
        let send = || {
            self.pool
                .client()
                .post(self.url.clone())
                .headers(headers.clone())
                .body(body.clone())
                .send()
        };

        let response = match send().await {
            Ok(response) => response,
            Err(error) if error.is_connect() => return Err(self.unreachable(&error)),
            // This TLS error came after the connection was made, so the request may have been sent.
            Err(error) if tls::rustls_error(&error).is_some() => {
                return Err(self.unreachable(&error).in_doubt());
            }
            // A server may close an idle connection just as it is reused.
            Err(_) => {
                if operation.sends_messages() {
                    attempt.has_lost_response.store(true, Ordering::Relaxed);
                }
                send().await.map_err(|error| operation.unanswered(&root_cause_message(&error)))?
            }
        };
        read_response(operation, response.into(), body.len() + MAX_EXTRA_RESPONSE_BYTES).await
    }

    fn unreachable(&self, error: &(dyn Error + 'static)) -> Failure {
        for_whole_sink(with_amazon_fix(cannot_connect(&self.address, &root_cause_message(error))))
    }
}

/// Returns the body of a successful response, or the failure that any other response stands for.
async fn read_response(
    operation: Operation<'_>,
    response: Response<Body>,
    max_bytes: usize,
) -> Result<Bytes, Failure> {
    let (head, body) = response.into_parts();
    let body = match Limited::new(body, max_bytes).collect().await {
        Ok(body) => body.to_bytes(),
        Err(_) if head.status.is_success() => {
            return Err(operation.unanswered("the body is truncated or too large"));
        }
        // The status and the headers still describe the error.
        Err(_) => Bytes::new(),
    };
    if head.status.is_success() {
        return Ok(body);
    }

    let code_in_header =
        |name: &str| response::bare_error_code(head.headers.get(name)?.to_str().ok()?);
    let code = response::error_code(&body)
        .or_else(|| code_in_header("x-amzn-query-error"))
        .or_else(|| code_in_header("x-amzn-errortype"))
        .unwrap_or_else(|| format!("HTTP_{}", head.status.as_u16()));
    let has_timed_out =
        head.status == StatusCode::REQUEST_TIMEOUT || code.starts_with("RequestTimeout");
    // The second argument says whether the server is at fault, and is also true for a timeout.
    Err(operation.failure(&code, head.status.is_server_error() || has_timed_out))
}

/// Adds to AWS's `rejection` of the credentials why no new ones could be fetched. The lookup's fix
/// is more specific, so it replaces the rejection's.
fn with_failed_lookup(mut rejection: Failure, lookup_failure: Failure) -> Failure {
    if let Some(fix) = lookup_failure.known_fix() {
        rejection = rejection.fix(fix);
    }
    rejection.cause(lookup_failure)
}

fn for_whole_sink(failure: Failure) -> Failure {
    failure.with_scope(FailureScope::Sink)
}

/// Replaces the fix of a connection failure with one for SQS and SNS. The code that connects is
/// shared with the webhook sink, and its fixes name that sink's settings.
fn with_amazon_fix(failure: Failure) -> Failure {
    if failure.known_fix() == Some(CONNECT_FIX) {
        failure
            .fix("check the network, the sink's region, and the setting that selects its endpoint")
    } else if failure.error_code() == Some("connect") {
        // The proxy has refused the connection, and the fix for that suits every sink.
        failure
    } else {
        failure.fix("check the sink's `endpoint`, or set `AWS_CA_BUNDLE` to a PEM file with its CA")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_lookup_keeps_its_fix_but_not_its_code() {
        let rejection = Failure::fixable("rejected").code("ExpiredToken").fix("renew");
        let lookup_failure = Failure::fixable("no token").code("AccessDenied").fix("log in");
        let failure = with_failed_lookup(rejection, lookup_failure);
        assert_eq!(failure.known_fix(), Some("log in"));
        assert_eq!(ErrorCause::of(&failure), ErrorCause::Credentials);
    }
}
