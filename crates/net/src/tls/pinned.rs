//! Verifies a server's certificate by pinning, which commands use to reach the relay's own HTTP
//! endpoint.
//!
//! The pinned certificate is accepted whatever its issuer, host names and expiry. Any other
//! certificate is verified against the trusted CAs. In both cases, the server must prove that it
//! has the private key.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

#[derive(Debug)]
pub(super) struct PinnedVerifier {
    /// The content of the pinned certificate file. Only its first certificate is pinned.
    chain: Vec<CertificateDer<'static>>,
    /// The standard verifier for all other certificates. If no CA is trusted, it is `None`, and
    /// all other certificates are rejected.
    fallback: Option<Arc<WebPkiServerVerifier>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PinnedVerifier {
    pub(super) fn new(
        chain: Vec<CertificateDer<'static>>,
        roots: RootCertStore,
        provider: &Arc<CryptoProvider>,
    ) -> Self {
        let fallback =
            WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(provider));
        Self {
            chain,
            fallback: fallback.build().ok(),
            algorithms: provider.signature_verification_algorithms,
        }
    }
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.chain.first() == Some(leaf) {
            return Ok(ServerCertVerified::assertion());
        }
        let fallback = self.fallback.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        fallback.verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
