//! Converts OpenSSL's errors to failures with a fix, for both SQL and replication connections.
//!
//! Errors are classified by their codes in `sslerr.h` and `x509_vfy.h`. A broken connection is
//! transient, whereas a rejected certificate or TLS version needs an operator.

use std::error::Error as StdError;
use std::{io, iter};

use openssl::error::{Error, ErrorStack};
use openssl::ssl::{self, SslRef};
use openssl::x509::X509VerifyResult;
use pgoutbox_primitives::failure::Failure;

use super::TLS_FAILURE_CODE;
use crate::settings::Settings;

// These are OpenSSL's reason codes.
const UNSUPPORTED_PROTOCOL: i32 = 258;
const UNEXPECTED_EOF: i32 = 294;
/// OpenSSL reports an alert from the server as this offset plus the alert's number (RFC 8446,
/// section 6).
const ALERT_REASON_OFFSET: i32 = 1000;
const PROTOCOL_VERSION_ALERT: i32 = ALERT_REASON_OFFSET + 70;
const INTERNAL_ERROR_ALERT: i32 = ALERT_REASON_OFFSET + 80;

/// Builds the failure for a handshake that has ended with `error`.
pub fn handshake_failed(settings: &Settings, session: &SslRef, error: ssl::Error) -> Failure {
    // Report an untrusted certificate instead of `error`, because the peer that caused `error` may
    // not be the intended server.
    if session.peer_certificate().is_some()
        && let Err(untrusted) = super::chain::verify(settings, session)
    {
        return untrusted;
    }

    let is_transient =
        has_reason(&error, UNEXPECTED_EOF) || has_reason(&error, INTERNAL_ERROR_ALERT);
    let cause = match error.ssl_error() {
        Some(errors) if is_transient => {
            return handshake_interrupted(settings, summarize_errors(errors));
        }
        Some(errors) => summarize_errors(errors),
        None => {
            let cause = error.into_io_error().unwrap_or(io::ErrorKind::UnexpectedEof.into());
            return handshake_interrupted(settings, cause);
        }
    };
    handshake_rejected(settings, cause, rejection_fix(&error))
}

/// Builds the failure for a certificate chain that OpenSSL has rejected with `result`.
pub(super) fn untrusted_certificate_failure(
    settings: &Settings,
    result: X509VerifyResult,
) -> Failure {
    let cause = io::Error::other(format!("certificate verify failed: {}", result.error_string()));
    handshake_rejected(settings, cause, certificate_fix(result.as_raw()))
}

/// Builds the failure for a handshake that either side has rejected, which needs an operator.
fn handshake_rejected(settings: &Settings, cause: io::Error, fix: Option<&str>) -> Failure {
    let failure =
        Failure::fixable(handshake_failure_message(settings)).code(TLS_FAILURE_CODE).cause(cause);
    match fix {
        Some(fix) => failure.fix(fix),
        None => failure,
    }
}

/// Builds the transient failure for a connection that broke during the handshake.
pub fn handshake_interrupted(settings: &Settings, cause: io::Error) -> Failure {
    let failure =
        Failure::transient(handshake_failure_message(settings)).code(TLS_FAILURE_CODE).cause(cause);
    // Older servers do not understand a direct handshake, and just close the connection.
    match settings.encryption.is_direct {
        true => failure.fix("before PostgreSQL 17, use `sslnegotiation=postgres`"),
        false => failure,
    }
}

/// Returns the fix if `error` or one of its causes is a rejected TLS version or client certificate.
/// In TLS 1.3, the server rejects a client certificate only after the handshake, so any read may
/// return such an error.
pub fn rejection_fix(error: &(dyn StdError + 'static)) -> Option<&'static str> {
    // Walk through the causes. `io::Error::source` skips the error that it wraps, so that one is
    // taken from `get_ref`.
    let mut causes = iter::successors(Some(error), |&error| {
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        inner.map(|inner| inner as _).or_else(|| error.source())
    });
    let errors = causes.find_map(|error| error.downcast_ref::<ssl::Error>()?.ssl_error())?;

    errors.errors().iter().find_map(|error| match error.reason_code() {
        UNSUPPORTED_PROTOCOL | PROTOCOL_VERSION_ALERT => Some(
            "allow a TLS version that the server supports: see `ssl_min_protocol_version` and \
             `ssl_max_protocol_version` on both sides",
        ),
        // These alerts say that the client's certificate is bad, unsupported, revoked, expired or
        // unknown (42 to 46), untrusted (48), wrongly signed (51) or missing (116).
        reason if matches!(reason - ALERT_REASON_OFFSET, 42..=46 | 48 | 51 | 116) => Some(
            "set `sslcert` and `sslkey` to a valid certificate from the server's `ssl_ca_file`",
        ),
        _ => None,
    })
}

/// Returns the fix for `result`, an `X509_V_ERR_*` code from the verification of the server's
/// chain, if one is known.
fn certificate_fix(result: i32) -> Option<&'static str> {
    Some(match result {
        // The issuer is unknown (2, 20, 21), or the chain's root is not trusted (19).
        // A CA that was renewed under its old name causes a bad signature (7).
        2 | 7 | 19..=21 => "specify the CA certificate: `sslrootcert=/path/to/ca.pem`",
        // The certificate is self-signed, or OpenSSL takes it for that because of its subject.
        18 => {
            "specify the CA certificate: `sslrootcert=/path/to/ca.pem`; if the server's \
             certificate has the same subject as its CA, reissue it with another one"
        }
        9 => "check the clocks: the server's certificate is not valid yet",
        10 => "renew the server's certificate, and reload the server",
        23 => "replace the server's revoked certificate, and reload the server",
        // A revocation list is missing (3), wrongly signed (8), not yet valid (11) or expired (12).
        3 | 8 | 11 | 12 => {
            "provide a current revocation list for every CA of the chain in `sslcrl`, `sslcrldir` \
             or `~/.postgresql/root.crl`"
        }
        // The server's key (66) or a CA's key (67) is too small, or a signature's digest is too
        // weak (68).
        66..=68 => "reissue the certificate with a stronger key and signature",
        _ => return None,
    })
}

pub(super) fn initialization_failure(errors: ErrorStack) -> Failure {
    Failure::fixable("cannot initialize TLS").cause(errors)
}

/// Joins the reasons of `errors` into one error, without OpenSSL's source files and function names.
pub(super) fn summarize_errors(errors: &ErrorStack) -> io::Error {
    let reasons: Vec<_> = errors.errors().iter().filter_map(Error::reason).collect();
    io::Error::other(if reasons.is_empty() { errors.to_string() } else { reasons.join(": ") })
}

fn has_reason(error: &ssl::Error, reason: i32) -> bool {
    let errors = error.ssl_error().map_or_default(ErrorStack::errors);
    errors.iter().any(|error| error.reason_code() == reason)
}

fn handshake_failure_message(settings: &Settings) -> String {
    format!("TLS handshake failed with `{}`", settings.host)
}
