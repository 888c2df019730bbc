//! Decides whether the server's certificate chain is trusted. OpenSSL only records its verdict
//! during the handshake, and this module acts on it before any protocol message is sent.

use openssl::ssl::SslRef;
use openssl::x509::X509VerifyResult;
use pgoutbox_primitives::failure::Failure;

use super::failures::untrusted_certificate_failure;
use crate::settings::{Settings, SslMode};

/// Fails if the server has no trusted chain, although `sslmode` or a CA file asks for one.
pub(super) fn verify(settings: &Settings, tls: &SslRef) -> Result<(), Failure> {
    let encryption = &settings.encryption;
    let is_required = matches!(encryption.mode, SslMode::VerifyCa | SslMode::VerifyFull);
    if !is_required && encryption.root_cert.is_none() {
        return Ok(());
    }

    // OpenSSL also reports success if the server sent no certificate, so that case gets a generic
    // verification error instead.
    let result = match tls.peer_certificate() {
        Some(_) => tls.verify_result(),
        None => X509VerifyResult::APPLICATION_VERIFICATION,
    };
    if result == X509VerifyResult::OK {
        return Ok(());
    }
    Err(untrusted_certificate_failure(settings, result))
}
