//! TLS to PostgreSQL with libpq's meaning of `sslmode`.

use std::error::Error as StdError;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::PKey;
use openssl::x509::X509;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DEFAULT_VERSIONS, DigitallySignedStruct, Error, SignatureScheme,
};

use super::settings::{ClientIdentity, Settings, SslMode};
use crate::failure::Failure;
use crate::tls::{file_roots, private_key, rustls_error, system_roots, unusable, with_identity};

/// What a TLS client of `settings` trusts. The root file is read each time; if it cannot be, that is
/// fixable.
pub fn client_config(settings: &Settings) -> Result<ClientConfig, Failure> {
    let encryption = &settings.encryption;
    let provider = Arc::new(ring::default_provider());
    let chain = || chain_verifier(encryption.root_cert.as_deref(), &provider);
    let lenient = |chain| Arc::new(Lenient { chain, provider: Arc::clone(&provider) });
    let verifier: Arc<dyn ServerCertVerifier> = match encryption.mode {
        SslMode::Disable | SslMode::Prefer | SslMode::Require => lenient(None),
        SslMode::VerifyCa => lenient(Some(chain()?)),
        SslMode::VerifyFull => chain()?,
    };
    let versions = if encryption.only_tls13 { &[&TLS13][..] } else { DEFAULT_VERSIONS };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .map_err(|error| Failure::definite("cannot initialize TLS").cause(error))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match &encryption.identity {
        Some(identity) => {
            let names = ["sslcert", "sslkey"];
            with_identity(builder, names, &identity.certificate, client_key(identity)?)?
        }
        None => builder.with_no_client_auth(),
    };
    if encryption.is_direct {
        // The server takes no other protocol without a question.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
    }
    Ok(config)
}

fn client_key(identity: &ClientIdentity) -> Result<PrivateKeyDer<'static>, Failure> {
    let ClientIdentity { key, key_password, .. } = identity;
    let Some(password) = key_password else {
        let fix =
            "the file must contain a PEM private key; if the key is encrypted, set `sslpassword`";
        return private_key("sslkey", key, fix);
    };
    let failed = || unusable("sslkey", key);
    let pem = fs::read(key).map_err(|error| failed().cause(error))?;
    let key = PKey::private_key_from_pem_passphrase(&pem, password.expose().as_bytes())
        .and_then(|key| key.private_key_to_pkcs8())
        // OpenSSL's error has nothing of the key or the password, and nothing that helps either.
        .map_err(|_| {
            failed().fix(
                "check that the file contains a PEM private key and that `sslpassword` is correct",
            )
        })?;
    Ok(PrivatePkcs8KeyDer::from(key).into())
}

/// What binds a login to the server's certificate (RFC 5929, `tls-server-end-point`): its hash by the algorithm of its own
/// signature. Some signatures, such as Ed25519, name none; then nothing is bound.
pub fn end_point(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let certificate = X509::from_der(certificate).ok()?;
    let signature = certificate.signature_algorithm().object().nid();
    let digest = match signature.signature_algorithms()?.digest {
        Nid::MD5 | Nid::SHA1 => MessageDigest::sha256(),
        digest => MessageDigest::from_nid(digest)?,
    };
    certificate.digest(digest).ok().map(|digest| digest.to_vec())
}

/// How to fix a failed handshake, if the bare error does not say it. rustls' error may be anywhere in
/// `error`'s chain.
pub fn fix(error: &(dyn StdError + 'static)) -> Option<&'static str> {
    match rustls_error(error)? {
        // An authority that was renewed under its old name gives a bad signature.
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => Some("specify the CA certificate: `sslrootcert=/path/to/ca.pem`"),
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => Some(
            "connect with a host name that matches the certificate, or use `sslmode=verify-ca`",
        ),
        Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => Some("renew the server's certificate, and reload the server"),
        // rustls has no variant for this error of webpki; only the advice depends on the text.
        Error::InvalidCertificate(CertificateError::Other(other))
            if other.to_string() == "CaUsedAsEndEntity" =>
        {
            Some(
                "the server presents a CA certificate (`CA:TRUE`); install a server certificate \
                 issued by that CA, or use `sslmode=require`, which skips verification",
            )
        }
        _ => None,
    }
}

/// Trusts the authorities in the PEM file `roots`, or else the operating system's.
fn chain_verifier(
    roots: Option<&Path>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, Failure> {
    let roots = match roots {
        None => system_roots("sslrootcert")?,
        Some(path) => file_roots("sslrootcert", path)?,
    };
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
        .build()
        .map_err(|error| {
            Failure::fixable("the trusted root certificates cannot be used").cause(error)
        })
}

/// What libpq accepts below `sslmode=verify-full`: with `verify-ca` the chain counts and the name does
/// not; with `require` and `prefer`, which have no chain here, any server is believed.
#[derive(Debug)]
struct Lenient {
    chain: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Lenient {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(chain) = &self.chain else { return Ok(ServerCertVerified::assertion()) };
        match chain.verify_server_cert(end_entity, intermediates, name, ocsp_response, now) {
            // webpki looks at the name last, so a wrong name means that everything else was right.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
