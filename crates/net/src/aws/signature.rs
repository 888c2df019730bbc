//! Presigns the URLs that serve as MSK and RDS tokens, with AWS Signature Version 4 in the query
//! string.

use std::iter;
use std::time::{Duration, SystemTime};

use aws_credential_types::Credentials;
use aws_sigv4::http_request::{
    SignableBody, SignableRequest, SignatureLocation, SigningSettings, sign,
};
use aws_sigv4::sign::v4::SigningParams;
use pgoutbox_primitives::failure::Failure;

use crate::http_client::encode_url_component;

/// How long MSK and RDS accept a token.
pub(super) const TOKEN_LIFETIME: Duration = Duration::from_secs(900);

/// Returns `url` with the query parameters that sign a GET request for it, valid for `lifetime`
/// from `now`.
pub(super) fn presign(
    url: &str,
    credentials: &Credentials,
    region: &str,
    service: &str,
    lifetime: Duration,
    now: SystemTime,
) -> Result<String, Failure> {
    let failed = || Failure::fixable(format!("cannot sign an IAM token for `{url}`"));
    let mut settings = SigningSettings::default();
    settings.signature_location = SignatureLocation::QueryParams;
    settings.expires_in = Some(lifetime);
    let identity = credentials.clone().into();
    let parameters = SigningParams::builder()
        .identity(&identity)
        .region(region)
        .name(service)
        .time(now)
        .settings(settings)
        .build()
        .map_err(|error| failed().cause(error))?;

    let no_headers = iter::empty();
    let signed = SignableRequest::new("GET", url, no_headers, SignableBody::Bytes(&[]))
        .and_then(|request| sign(request, &parameters.into()))
        .map_err(|error| failed().cause(error))?;

    let pairs = signed.output().params().iter();
    let pairs: Vec<_> =
        pairs.map(|(name, value)| format!("{name}={}", encode_url_component(value))).collect();
    let separator = if url.contains('?') { '&' } else { '?' };
    Ok(format!("{url}{separator}{}", pairs.join("&")))
}
