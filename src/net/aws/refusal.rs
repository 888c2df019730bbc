//! The SDK's errors as failures. Two of them quote secrets, so none is kept as a cause.

use std::error::Error;
use std::io;
use std::iter::successors;

use aws_credential_types::provider::error::CredentialsError;
use aws_smithy_types::error::ErrorMetadata;
use hyper::header::InvalidHeaderValue;

use crate::net::http_client::HttpError;
use crate::primitives::failure::Failure;

/// What follows these in an error about `credential_process` is the program's own output.
const BEFORE_OUTPUT: [&str; 2] = [". Stderr:", ", could not parse response"];

/// The code of a container's authorization token that cannot be sent in a header.
pub(super) const INVALID_TOKEN: &str = "InvalidAuthToken";

/// `doing` begins the message. `fix` is shown unless the failure `is_temporary`.
pub(super) fn failure(
    error: &CredentialsError,
    is_temporary: bool,
    doing: &str,
    fix: &str,
) -> Failure {
    if matches!(error, CredentialsError::CredentialsNotLoaded(_)) {
        return Failure::fixable("no AWS credentials found").fix(
            "attach an IAM role to the instance or pod, or set `AWS_PROFILE`, or `AWS_ACCESS_KEY_ID` \
             and `AWS_SECRET_ACCESS_KEY`",
        );
    }
    if find::<InvalidHeaderValue>(error).is_some() {
        let reason =
            "the container's authorization token contains a line break or control character";
        return Failure::fixable(format!("{doing}: {reason}")).code(INVALID_TOKEN).fix(fix);
    }
    let message = format!("{doing}: {}", reason(error));
    match find::<HttpError>(error) {
        _ if is_temporary => Failure::transient(message),
        Some(HttpError::Tls(_)) => Failure::fixable(message)
            .fix("set `AWS_CA_BUNDLE` to a PEM file with the CA certificate"),
        _ => Failure::fixable(message).fix(fix),
    }
}

fn reason(error: &CredentialsError) -> String {
    if let Some(refusal) = find::<ErrorMetadata>(error)
        && let Some(code) = refusal.code()
    {
        return format!("{code}: {}", refusal.message().unwrap_or("no reason given"));
    }
    if let Some(ours) = find::<HttpError>(error) {
        return ours.to_string();
    }
    let causes: Vec<_> = causes(error).filter(|it| !it.is::<CredentialsError>()).collect();
    if let [cause] = causes.as_slice()
        && cause.is::<io::Error>()
    {
        return format!("cannot read the web identity or container token file: {cause}");
    }
    let mut texts: Vec<String> = causes.iter().map(ToString::to_string).collect();
    texts.dedup();
    let text = if texts.is_empty() { error.to_string() } else { texts.join(": ") };
    let end = BEFORE_OUTPUT.iter().filter_map(|marker| text.find(marker)).min();
    let text = end.and_then(|end| text.get(..end)).unwrap_or(&text);
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn causes(error: &CredentialsError) -> impl Iterator<Item = &(dyn Error + 'static)> {
    successors(error.source(), |error| (*error).source())
}

fn find<T: Error + 'static>(error: &CredentialsError) -> Option<&T> {
    causes(error).find_map(|cause| cause.downcast_ref())
}
