//! Verifies HTTP servers against the system's CAs, which are cached because reading them takes many
//! milliseconds of CPU.
//!
//! The CAs are not read until they are needed, so plain HTTP costs nothing unless a proxy or a
//! redirect leads to TLS.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_primitives::failure::Failure;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::time::Instant;

use super::{crypto_provider, system_roots};

/// How long the CAs are cached, and thus how long a handshake still trusts a CA that was removed
/// from the system.
const MAX_AGE_TO_ACCEPT: Duration = Duration::from_secs(300);
/// If a server fails verification and the cache is older than this, the CAs are read again for a
/// second attempt. The server's CA may have been installed since.
const MAX_AGE_TO_REJECT: Duration = Duration::from_secs(1);

/// The verifier that all HTTP clients of the process share.
pub(super) static SYSTEM_VERIFIER: LazyLock<Arc<SystemVerifier>> =
    LazyLock::new(|| Arc::new(SystemVerifier::new(Box::new(|| system_roots("tls.ca_file")))));

type RootReader = Box<dyn Fn() -> Result<RootCertStore, Failure> + Send + Sync>;

pub(super) struct SystemVerifier {
    read_roots: RootReader,
    provider: Arc<CryptoProvider>,
    /// The standard verifier for the CAs that were last read, and when that was.
    cached: Mutex<Option<(Arc<WebPkiServerVerifier>, Instant)>>,
}

impl SystemVerifier {
    fn new(read_roots: RootReader) -> Self {
        let provider = Arc::new(crypto_provider());
        Self { read_roots, provider, cached: Mutex::new(None) }
    }

    /// Fails if the system has no CAs. A handshake could report that only as an unknown issuer.
    pub(super) fn require_roots(&self) -> Result<(), Failure> {
        self.reload_if_older_than(MAX_AGE_TO_ACCEPT).map(drop)
    }

    fn reload_if_older_than(
        &self,
        max_age: Duration,
    ) -> Result<Arc<WebPkiServerVerifier>, Failure> {
        let mut cached = self.cached.lock();
        if let Some((verifier, read_at)) = &*cached
            && read_at.elapsed() < max_age
        {
            return Ok(Arc::clone(verifier));
        }

        let roots = Arc::new((self.read_roots)()?);
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&self.provider))
                .build()
                .map_err(|error| Failure::definite("cannot initialize TLS").cause(error))?;
        *cached = Some((Arc::clone(&verifier), Instant::now()));
        Ok(verifier)
    }
}

impl ServerCertVerifier for SystemVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |max_age: Duration| match self.reload_if_older_than(max_age) {
            Ok(verifier) => verifier.verify_server_cert(leaf, intermediates, name, ocsp, now),
            Err(_) => Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)),
        };
        verify(MAX_AGE_TO_ACCEPT).or_else(|_| verify(MAX_AGE_TO_REJECT))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        crypto::verify_tls12_signature(message, leaf, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        crypto::verify_tls13_signature(message, leaf, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl fmt::Debug for SystemVerifier {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("SystemVerifier")
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::tls::file_roots;

    #[tokio::test(start_paused = true)]
    async fn the_cached_roots_follow_an_added_and_a_removed_ca() {
        let self_signed = || rcgen::generate_simple_self_signed(["host".to_owned()]).unwrap().cert;
        let first = self_signed();
        let second = self_signed();
        let bundle = tempfile::NamedTempFile::new().unwrap();
        let path = bundle.path().to_owned();
        let verifier = SystemVerifier::new(Box::new(move || file_roots("bundle", &path)));
        let name = ServerName::try_from("host").unwrap();
        let accepts = |server: &rcgen::Certificate| {
            verifier.verify_server_cert(server.der(), &[], &name, &[], UnixTime::now()).is_ok()
        };

        // The bundle starts empty.
        assert!(!accepts(&first));
        fs::write(&bundle, first.pem()).unwrap();
        assert!(accepts(&first) && !accepts(&second));

        // The cache keeps `first` until the rejection of `second` makes it read the bundle again.
        fs::write(&bundle, second.pem()).unwrap();
        tokio::time::advance(MAX_AGE_TO_REJECT).await;
        assert!(accepts(&first), "a trusted server causes no reload");
        assert!(accepts(&second));

        // A removed CA is no longer trusted once the cache has expired.
        fs::write(&bundle, first.pem()).unwrap();
        tokio::time::advance(MAX_AGE_TO_ACCEPT).await;
        assert!(!accepts(&second));
    }
}
