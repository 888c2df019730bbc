//! Whether the server's certificate chain is trusted. This runs after the handshake, before any protocol message is sent.

use openssl::ssl::SslRef;
use openssl::x509::X509VerifyResult;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use tracing::warn;

use super::failures::untrusted;
use crate::net::tls::{file_roots, system_roots};
use crate::postgres::client::settings::{Encryption, Settings, SslMode};
use crate::primitives::failure::Failure;

pub(super) fn verify(settings: &Settings, session: &SslRef) -> Result<(), Failure> {
    let encryption = &settings.encryption;
    let is_required = matches!(encryption.mode, SslMode::VerifyCa | SslMode::VerifyFull);
    if !is_required && encryption.root_cert.is_none() {
        return Ok(());
    }
    // OpenSSL also reports success if the server sent no certificate.
    let result = match session.peer_certificate() {
        Some(_) => session.verify_result(),
        None => X509VerifyResult::APPLICATION_VERIFICATION,
    };
    if result == X509VerifyResult::OK {
        return Ok(());
    }
    let error = untrusted(settings, result);
    if !is_required {
        // libpq would continue without TLS, which protects less.
        warn!(%error, fix = error.known_fix(), "using TLS without verification, as `sslmode` allows");
    } else if !encryption.checks_revocation() && verify_with_webpki(encryption, session).is_some() {
        warn!(
            server = %settings,
            reason = result.error_string(),
            fix = "reissue the certificate so that `openssl verify` accepts it; its subject must differ from its CA's",
            "the server's certificate is signed by a trusted CA, but OpenSSL and psql reject it"
        );
    } else {
        return Err(error);
    }
    Ok(())
}

/// The verification of releases before 0.3.0, against the same CAs. Unlike OpenSSL, it does not take a certificate with
/// its CA's subject for a self-signed one. It knows no revocation lists.
fn verify_with_webpki(encryption: &Encryption, session: &SslRef) -> Option<()> {
    let roots = match &encryption.root_cert {
        Some(path) => file_roots("sslrootcert", path),
        None => system_roots("sslrootcert"),
    };
    let chain = session.peer_cert_chain()?.iter().map(|it| it.to_der().map(CertificateDer::from));
    let chain: Vec<_> = chain.collect::<Result<_, _>>().ok()?;
    let (leaf, intermediates) = chain.split_first()?;
    verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(leaf).ok()?,
        &roots.ok()?,
        intermediates,
        UnixTime::now(),
        ring::default_provider().signature_verification_algorithms.all,
    )
    .ok()
}
