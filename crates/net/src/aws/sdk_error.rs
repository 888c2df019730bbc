//! Converts the credential errors of AWS's SDK to [`Failure`]s.
//!
//! The SDK's errors can quote secrets, such as a container's authorization token or the output of
//! `credential_process`. A failure therefore gets a sanitized message, and never keeps the error as
//! its cause.

use std::error::Error;
use std::io;
use std::iter::successors;

use aws_credential_types::provider::error::CredentialsError;
use aws_smithy_types::error::ErrorMetadata;
use hyper::header::InvalidHeaderValue;
use pgoutbox_primitives::failure::Failure;

use crate::http_client::HttpError;

/// In an error about `credential_process`, the program's output follows one of these markers.
const PROCESS_OUTPUT_MARKERS: [&str; 2] = [". Stderr:", ", could not parse response"];

/// Converts `error` to a failure whose message usually begins with `context`.
///
/// `is_temporary` says whether the SDK's last HTTP request failed transiently. If so, the failure
/// is transient too, unless there are no credentials at all or the container's token is invalid.
/// Any other failure is fixable, and shows `fix` unless its cause has a more specific fix.
pub(super) fn credentials_failure(
    error: &CredentialsError,
    is_temporary: bool,
    context: &str,
    fix: &str,
) -> Failure {
    if matches!(error, CredentialsError::CredentialsNotLoaded(_)) {
        return Failure::fixable("no AWS credentials found").fix(
            "attach an IAM role to the instance or pod, or set `AWS_PROFILE`, or `AWS_ACCESS_KEY_ID` \
             and `AWS_SECRET_ACCESS_KEY`",
        );
    }
    if find_cause::<InvalidHeaderValue>(error).is_some() {
        let reason =
            "the container's authorization token contains a line break or control character";
        return Failure::fixable(format!("{context}: {reason}")).fix(
            "remove it from `AWS_CONTAINER_AUTHORIZATION_TOKEN`, or from the file that \
             `AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE` names; write that file with `printf %s`, because \
             `echo` adds a line break",
        );
    }
    let cause = describe_cause(error);
    // The SDK's own message names a Cargo feature, which a user cannot turn on.
    if cause.contains("credentials-login") {
        let reason = "the relay cannot use a profile from `aws login`";
        return Failure::fixable(format!("{context}: {reason}"))
            .fix("run `eval \"$(aws configure export-credentials --format env)\"` first");
    }
    let message = format!("{context}: {cause}");
    match find_cause::<HttpError>(error) {
        _ if is_temporary => Failure::transient(message),
        Some(HttpError::Tls(_)) => Failure::fixable(message)
            .fix("set `AWS_CA_BUNDLE` to a PEM file with the CA certificate"),
        _ => Failure::fixable(message).fix(fix),
    }
}

/// Describes the cause of `error` without any secret.
fn describe_cause(error: &CredentialsError) -> String {
    if let Some(service_error) = find_cause::<ErrorMetadata>(error)
        && let Some(code) = service_error.code()
    {
        return format!("{code}: {}", service_error.message().unwrap_or("no reason given"));
    }
    if let Some(http_error) = find_cause::<HttpError>(error) {
        return http_error.to_string();
    }

    // A nested `CredentialsError` only has a generic message, so it is left out.
    let causes: Vec<_> = causes(error).filter(|it| !it.is::<CredentialsError>()).collect();
    // The SDK reports an unreadable token file as a bare I/O error, which does not say what was
    // being read.
    if let [cause] = causes.as_slice()
        && cause.is::<io::Error>()
    {
        return format!("cannot read the web identity or container token file: {cause}");
    }

    // Join the messages of all causes on one line, and cut off any output of `credential_process`.
    let mut texts: Vec<String> = causes.iter().map(ToString::to_string).collect();
    texts.dedup();
    let text = if texts.is_empty() { error.to_string() } else { texts.join(": ") };
    let output_start = PROCESS_OUTPUT_MARKERS.iter().filter_map(|marker| text.find(marker)).min();
    let text = output_start.and_then(|output_start| text.get(..output_start)).unwrap_or(&text);
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn causes(error: &CredentialsError) -> impl Iterator<Item = &(dyn Error + 'static)> {
    successors(error.source(), |error| (*error).source())
}

fn find_cause<T: Error + 'static>(error: &CredentialsError) -> Option<&T> {
    causes(error).find_map(|cause| cause.downcast_ref())
}
