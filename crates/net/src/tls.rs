//! Configures rustls for connections to brokers and HTTP servers, and for the relay's own HTTP
//! endpoint. It also turns TLS errors into failures with a fix.
//!
//! Each new configuration reads its certificate files again. Only the system's CAs for HTTP clients
//! are cached, in the submodule `system`. A parameter named `setting` is the configuration key of a
//! file, for use in messages.
//!
//! The submodule `pinned` has a verifier that trusts one given server certificate.

mod pinned;
mod system;

use std::error::Error as StdError;
use std::io;
use std::path::Path;
use std::sync::Arc;

use pgoutbox_config::{HttpTls, TlsFiles};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ConfigBuilder, Error, RootCertStore,
    ServerConfig,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use self::system::{SYSTEM_VERIFIER, SystemVerifier};

/// Performs the TLS handshake over `socket`. The server's certificate must be valid for `host`, and
/// `peer` is the server's name in messages.
///
/// # Errors
///
/// The failure is fixable for an unreadable file or an untrusted certificate, and transient for a
/// network error.
#[boxed]
pub async fn connect(
    files: &TlsFiles,
    peer: &str,
    host: &str,
    socket: TcpStream,
) -> Result<TlsStream<TcpStream>, Failure> {
    let config = client_config(files)?;
    let name = ServerName::try_from(host.to_owned()).map_err(|error| {
        Failure::fixable(format!("`{host}` is not a valid TLS server name")).cause(error)
    })?;
    TlsConnector::from(Arc::new(config)).connect(name, socket).await.map_err(|error| {
        let message = format!("TLS handshake failed with {peer} at `{host}`");
        as_tls_failure(&error, message.clone())
            .unwrap_or_else(|| Failure::transient(message).code("TLS").cause(error))
    })
}

/// Returns a fixable failure with `message` if a TLS error caused `error`, and `None` otherwise.
pub fn as_tls_failure(error: &(dyn StdError + 'static), message: String) -> Option<Failure> {
    let error = rustls_error(error)?;
    let failure = Failure::fixable(message).code("TLS").cause(error.clone());
    Some(match suggested_fix(error) {
        Some(fix) => failure.fix(fix),
        None => failure,
    })
}

fn suggested_fix(error: &Error) -> Option<&'static str> {
    match error {
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => Some("specify the CA certificate: `tls: {ca_file: /path/to/ca.pem}`"),
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => Some("connect with a host name that matches the server certificate"),
        // The usual cause is a server that presents a CA certificate as its own, for which rustls
        // has no variant.
        Error::InvalidCertificate(CertificateError::Other(_)) => Some(
            "the server needs an X.509 v3 certificate that is not a CA; for a self-signed one, add `-addext basicConstraints=CA:FALSE` to `openssl req`",
        ),
        Error::InvalidMessage(_) => Some("check that the port accepts TLS"),
        Error::AlertReceived(
            AlertDescription::CertificateRequired
            | AlertDescription::HandshakeFailure
            | AlertDescription::BadCertificate
            | AlertDescription::UnknownCA
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown,
        ) => Some(
            "the server requires a trusted client certificate: `tls: {cert_file: …, key_file: …}`",
        ),
        _ => None,
    }
}

/// Finds the rustls error among `error` and its causes.
pub fn rustls_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref::<Error>() {
            return Some(found);
        }
        // `io::Error::source` skips the error that it wraps, so that error is taken from `get_ref`.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        next = inner.map(|inner| inner as _).or_else(|| error.source());
    }
    None
}

/// Reads `files`, and builds a client's configuration.
///
/// `files.pinned` names a server certificate that is trusted in addition to the CAs, whatever its
/// issuer and host names.
pub fn client_config(files: &TlsFiles) -> Result<ClientConfig, Failure> {
    let roots = match &files.ca_file {
        Some(path) => file_roots("tls.ca_file", path)?,
        // The pinned certificate can verify the server by itself, so the system need not have any
        // CA.
        None if files.pinned.is_some() => {
            system_roots("tls.ca_file").unwrap_or_else(|_| RootCertStore::empty())
        }
        None => system_roots("tls.ca_file")?,
    };

    // The pinned certificate is that of the relay's own HTTP endpoint. It is ignored if unreadable,
    // because a command may run on another host than the relay, where the file is missing.
    if let Some(path) = &files.pinned
        && let Ok(chain) = read_certificates("cert_file", path)
    {
        let mut config = config_without_roots()?;
        let verifier = pinned::PinnedVerifier::new(chain, roots, config.crypto_provider());
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        return Ok(config);
    }

    config_with_roots(roots, files)
}

/// Builds an HTTP client's configuration. Unlike [`client_config`], it uses the cache of the
/// system's CAs.
///
/// A client for plain HTTP also needs a TLS configuration, because a proxy or a redirect may lead
/// to TLS. It reads the system's CAs only when that happens. If one of its `files` is unusable, it
/// trusts no CA instead of failing.
pub fn http_client_config(files: &TlsFiles, is_https: bool) -> Result<ClientConfig, Failure> {
    let config = if files.ca_file.is_some() || files.pinned.is_some() {
        client_config(files)
    } else {
        if is_https {
            SYSTEM_VERIFIER.require_roots()?;
        }
        config_with_cached_system_roots(files)
    };
    if is_https { config } else { config.or_else(|_| config_without_roots()) }
}

fn config_with_cached_system_roots(files: &TlsFiles) -> Result<ClientConfig, Failure> {
    let mut config = config_with_roots(RootCertStore::empty(), files)?;
    let verifier = Arc::<SystemVerifier>::clone(&SYSTEM_VERIFIER);
    config.dangerous().set_certificate_verifier(verifier);
    Ok(config)
}

/// Builds a configuration that trusts `roots`, and presents the client certificate of `files` if
/// there is one.
fn config_with_roots(roots: RootCertStore, files: &TlsFiles) -> Result<ClientConfig, Failure> {
    let builder = builder_with_roots(roots)?;
    let Some((certificate, key)) = &files.identity else {
        return Ok(builder.with_no_client_auth());
    };
    let key_setting = "tls.key_file";
    let key =
        private_key(key_setting, key, "the file must contain an unencrypted PEM private key")?;
    with_client_certificate(builder, ["tls.cert_file", key_setting], certificate, key)
}

/// Reads the certificate and key of the relay's HTTP endpoint, and builds the server's
/// configuration.
pub fn server_config(files: &HttpTls) -> Result<Arc<ServerConfig>, Failure> {
    let chain = read_certificates("http.tls.cert_file", &files.cert_file)?;
    let key = private_key(
        "http.tls.key_file",
        &files.key_file,
        "the file must contain an unencrypted PEM private key",
    )?;
    let builder = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions();
    let config =
        builder.and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
    config.map(Arc::new).map_err(|error| {
        unusable_file_failure("http.tls.cert_file", &files.cert_file)
            .fix("check that `http.tls.key_file` has the key of the file's first certificate, which must be \
                 X.509 v3 with an RSA, P-256, P-384 or Ed25519 key")
            .cause(error)
    })
}

/// Returns a failure if the certificate of the relay's HTTP endpoint has expired. The relay still
/// serves with such a certificate, but its clients reject it.
pub fn expired_certificate_failure(files: &HttpTls) -> Option<Failure> {
    let chain = read_certificates("http.tls.cert_file", &files.cert_file).ok()?;
    let certificate = openssl::x509::X509::from_der(chain.first()?).ok()?;
    let end = certificate.not_after();
    let now = openssl::asn1::Asn1Time::days_from_now(0).ok()?;
    let has_expired = end < now;
    has_expired.then(|| {
        Failure::fixable(format!("the certificate in `http.tls.cert_file` expired on {end}"))
            .fix("replace the file with a renewed certificate")
    })
}

/// Returns a configuration that trusts no CA and has no client certificate. Every handshake with it
/// fails, unless the caller installs a certificate verifier of its own.
pub(crate) fn config_without_roots() -> Result<ClientConfig, Failure> {
    Ok(builder_with_roots(RootCertStore::empty())?.with_no_client_auth())
}

/// Returns the cryptography of all rustls connections. The alternative to ring, aws-lc-rs, would
/// add a large C library to every user's build.
#[expect(
    deprecated,
    reason = "rustls deprecates ring only for its lack of post-quantum algorithms"
)]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

fn builder_with_roots(
    roots: RootCertStore,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Failure> {
    let provider = Arc::new(crypto_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| Failure::definite("cannot initialize TLS").cause(error))?;
    Ok(builder.with_root_certificates(roots))
}

/// Completes `builder` with a client certificate. `settings` are the configuration keys of the
/// certificate file and of the key file.
pub(crate) fn with_client_certificate(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    settings: [&str; 2],
    certificate: &Path,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, Failure> {
    let [certificate_setting, key_setting] = settings;
    let chain = read_certificates(certificate_setting, certificate)?;
    builder.with_client_auth_cert(chain, key).map_err(|error| {
        unusable_file_failure(certificate_setting, certificate)
            .fix(format!("check that the key in `{key_setting}` matches the certificate"))
            .cause(error)
    })
}

/// Reads the private key from the PEM file at `path`. A failure shows `fix`.
pub(crate) fn private_key(
    setting: &str,
    path: &Path,
    fix: &str,
) -> Result<PrivateKeyDer<'static>, Failure> {
    PrivateKeyDer::from_pem_file(path)
        .map_err(|error| unusable_file_failure(setting, path).fix(fix).cause(error))
}

/// Loads the CA certificates that the system trusts.
///
/// # Errors
///
/// If the system has none, the failure tells the user to name a CA file in `setting`.
fn system_roots(setting: &str) -> Result<RootCertStore, Failure> {
    let mut roots = RootCertStore::empty();
    let found = rustls_native_certs::load_native_certs();
    roots.add_parsable_certificates(found.certs);
    if !roots.is_empty() {
        return Ok(roots);
    }
    let fix =
        format!("install the package `ca-certificates`, or specify a CA file with `{setting}`");
    let failure = Failure::fixable("the system has no root certificates").fix(fix);
    Err(match found.errors.into_iter().next() {
        Some(error) => failure.cause(error),
        None => failure,
    })
}

/// Reads the CA certificates from the PEM file at `path`.
fn file_roots(setting: &str, path: &Path) -> Result<RootCertStore, Failure> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(setting, path)? {
        roots
            .add(certificate)
            .map_err(|error| unusable_file_failure(setting, path).cause(error))?;
    }
    Ok(roots)
}

fn read_certificates(setting: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let certificates: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| unusable_file_failure(setting, path).cause(error))?;
    if certificates.is_empty() {
        return Err(
            unusable_file_failure(setting, path).fix("the file must contain a PEM certificate")
        );
    }
    Ok(certificates)
}

pub fn unusable_file_failure(setting: &str, path: &Path) -> Failure {
    Failure::fixable(format!("`{setting}` {} cannot be used", path.display())).code("TLS")
}
