//! Signs the requests of the SQS and SNS sinks, with AWS Signature Version 4 in their headers.

use std::sync::Arc;
use std::time::SystemTime;

use aws_sigv4::http_request::{SignableBody, SignableRequest, SigningSettings, sign};
use aws_sigv4::sign::v4::SigningParams;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use pgoutbox_primitives::failure::Failure;

use super::identity::Identity;

/// One set of credentials and their region. Get one from the
/// [`CredentialCache`](super::CredentialCache) for each request.
#[derive(Clone)]
pub struct Signer {
    identity: Arc<Identity>,
}

impl Signer {
    pub(super) fn new(identity: Identity) -> Self {
        Self { identity: Arc::new(identity) }
    }

    pub fn region(&self) -> &str {
        &self.identity.region
    }

    /// Signs a `POST` of `body` to `url`, for a `service` such as `sqs`. Returns all headers to
    /// send: `headers`, and those of the signature. The HTTP client adds `Host`.
    pub fn sign_post(
        &self,
        service: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: &[u8],
        now: SystemTime,
    ) -> Result<HeaderMap, Failure> {
        let failed = || {
            Failure::fixable("cannot sign a request with the AWS credentials").fix(
                "remove any line break or control character from the credentials and the region",
            )
        };
        let credentials = self.identity.credentials.clone().into();
        let parameters = SigningParams::builder()
            .identity(&credentials)
            .region(self.region())
            .name(service)
            .time(now)
            .settings(SigningSettings::default())
            .build()
            .map_err(|error| failed().cause(error))?;
        let signed =
            SignableRequest::new("POST", url, headers.iter().copied(), SignableBody::Bytes(body))
                .and_then(|request| sign(request, &parameters.into()))
                .map_err(|error| failed().cause(error))?;

        let mut all_headers = HeaderMap::new();
        for (name, value) in headers.iter().copied().chain(signed.output().headers()) {
            let name = HeaderName::try_from(name).map_err(|error| failed().cause(error))?;
            let mut value = HeaderValue::try_from(value).map_err(|error| failed().cause(error))?;
            // This keeps the signature and the session token out of debug output.
            value.set_sensitive(true);
            all_headers.append(name, value);
        }
        Ok(all_headers)
    }

    pub(super) fn has_same_keys(&self, other: &Self) -> bool {
        let ours = &self.identity.credentials;
        let theirs = &other.identity.credentials;
        ours.access_key_id() == theirs.access_key_id()
            && ours.secret_access_key() == theirs.secret_access_key()
            && ours.session_token() == theirs.session_token()
    }
}

/// The requests, credentials and signatures are from Amazon's test suite for Signature Version 4,
/// which the crate `aws-sigv4` distributes in `aws-signing-test-suite/v4` under the Apache License
/// 2.0. Each test names its case.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use aws_credential_types::Credentials;

    use super::*;

    /// This is 2015-08-30T12:36:00Z.
    const SIGNED_AT_SECONDS: u64 = 1_440_938_160;

    fn sign_example(
        session_token: Option<&str>,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<HeaderMap, Failure> {
        let secret = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
        let session_token = session_token.map(str::to_owned);
        let credentials = Credentials::new("AKIDEXAMPLE", secret, session_token, None, "test");
        let signer = Signer::new(Identity { credentials, region: "us-east-1".to_owned() });
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(SIGNED_AT_SECONDS);
        signer.sign_post("service", "https://example.amazonaws.com/", headers, body.as_bytes(), now)
    }

    fn assert_signature(headers: &HeaderMap, signed_names: &str, signature: &str) {
        let scope = "AKIDEXAMPLE/20150830/us-east-1/service/aws4_request";
        assert_eq!(
            headers["authorization"].to_str().unwrap(),
            format!(
                "AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders={signed_names}, Signature={signature}"
            )
        );
        assert_eq!(headers["x-amz-date"], "20150830T123600Z");
    }

    #[test]
    fn an_empty_request_matches_post_vanilla() {
        let headers = sign_example(None, &[], "").unwrap();
        let signature = "5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b";
        assert_signature(&headers, "host;x-amz-date", signature);
    }

    #[test]
    fn a_request_with_a_body_matches_post_x_www_form_urlencoded() {
        let body_hash = "9095672bbd1f56dfc5b65f3e153adc8731a4a654192329106275f4c7b24d0b6e";
        let headers = [
            ("Content-Type", "application/x-www-form-urlencoded"),
            ("Content-Length", "13"),
            ("x-amz-content-sha256", body_hash),
        ];
        let headers = sign_example(None, &headers, "Param1=value1").unwrap();
        let names = "content-length;content-type;host;x-amz-content-sha256;x-amz-date";
        let signature = "d3875051da38690788ef43de4db0d8f280229d82040bfac253562e56c3f20e0b";
        assert_signature(&headers, names, signature);
        assert_eq!(headers["content-type"], "application/x-www-form-urlencoded");
    }

    #[test]
    fn a_request_with_a_session_token_matches_post_sts_header_before() {
        let token = "AQoDYXdzEPT//////////wEXAMPLEtc764bNrC9SAPBSM22wDOk4x4HIZ8j4FZTwdQWLWsKWHGBuFq\
            wAeMicRXmxfpSPfIeoIYRqTflfKD8YUuwthAx7mSEI/qkPpKPi/kMcGdQrmGdeehM4IC1NtBmUpp2w\
            UE8phUZampKsburEDy0KPkyQDYwT7WZ0wq5VSXDvp75YU9HFvlRd8Tx6q6fE8YQcHNVXAkiY9q6d+x\
            o0rKwT38xVqr7ZD0u0iPPkUL64lIZbqBAz+scqKmlzm8FDrypNC9Yjc8fPOLn9FX9KSYvKTr4rvx3i\
            SIlTJabIQwj2ICCR/oLxBA==";
        let headers = sign_example(Some(token), &[], "").unwrap();
        let signature = "85d96828115b5dc0cfc3bd16ad9e210dd772bbebba041836c64533a82be05ead";
        assert_signature(&headers, "host;x-amz-date;x-amz-security-token", signature);
        assert_eq!(headers["x-amz-security-token"], token);
        assert!(!format!("{headers:?}").contains(token));
    }

    #[test]
    fn an_invalid_session_token_fails_without_being_quoted() {
        let failure = sign_example(Some("hunter2\n"), &[], "").unwrap_err();
        assert!(!format!("{failure} {failure:?}").contains("hunter2"));
    }
}
