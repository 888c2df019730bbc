//! TLS to a broker or an HTTP server. Files with certificates are read at each connection.

mod pinned;

use std::error::Error as StdError;
use std::io;
use std::path::Path;
use std::sync::Arc;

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

use crate::config::{HttpTls, TlsFiles};
use crate::primitives::failure::Failure;

/// Does the handshake over `socket` with `peer`, a name for messages; `host` must be in its certificate.
///
/// # Errors
///
/// Fixable: a file that cannot be read, a certificate that is not trusted.
pub(crate) async fn connect(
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
        refusal(&error, message.clone())
            .unwrap_or_else(|| Failure::transient(message).code("TLS").cause(error))
    })
}

/// A failure that says `message`, if TLS is what `error` is about.
pub(crate) fn refusal(error: &(dyn StdError + 'static), message: String) -> Option<Failure> {
    let error = rustls_error(error)?;
    let failure = Failure::fixable(message).code("TLS").cause(error.clone());
    Some(match fix(error) {
        Some(fix) => failure.fix(fix),
        None => failure,
    })
}

fn fix(error: &Error) -> Option<&'static str> {
    match error {
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => Some("specify the CA certificate: `tls: {ca_file: /path/to/ca.pem}`"),
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => Some("connect with a host name that matches the server certificate"),
        // rustls has no variant for a CA certificate in the server's place, which is the usual cause.
        Error::InvalidCertificate(CertificateError::Other(_)) => Some(
            "the server needs an X.509 v3 certificate that is not a CA; for a self-signed one, add `-addext basicConstraints=CA:FALSE` to `openssl req`",
        ),
        Error::InvalidMessage(_) => {
            Some("check that the port accepts TLS (AMQP over TLS uses 5671)")
        }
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

/// rustls' own error in the chain of `error`; an [`io::Error`] may carry it inside.
pub(crate) fn rustls_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref::<Error>() {
            return Some(found);
        }
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        next = inner.map(|inner| inner as _).or_else(|| error.source());
    }
    None
}

pub(crate) fn client_config(files: &TlsFiles) -> Result<ClientConfig, Failure> {
    let roots = match &files.ca_file {
        Some(path) => file_roots("tls.ca_file", path)?,
        None if files.pinned.is_some() => {
            system_roots("tls.ca_file").unwrap_or_else(|_| RootCertStore::empty())
        }
        None => system_roots("tls.ca_file")?,
    };
    // Only the relay's own host may have that file.
    if let Some(chain) = files.pinned.as_ref().and_then(|path| certificates("cert_file", path).ok())
    {
        let mut config = trusting_nobody()?;
        let verifier = pinned::PinnedVerifier::new(chain, roots, config.crypto_provider());
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        return Ok(config);
    }
    let builder = trusting(roots)?;
    let Some((certificate, key)) = &files.identity else {
        return Ok(builder.with_no_client_auth());
    };
    let names = ["tls.cert_file", "tls.key_file"];
    let key = private_key(names[1], key, "the file must contain an unencrypted PEM private key")?;
    with_identity(builder, names, certificate, key)
}

/// Reads the files of the relay's own endpoint.
pub(crate) fn server_config(files: &HttpTls) -> Result<Arc<ServerConfig>, Failure> {
    let chain = certificates("http.tls.cert_file", &files.cert_file)?;
    let key = private_key(
        "http.tls.key_file",
        &files.key_file,
        "the file must contain an unencrypted PEM private key",
    )?;
    let builder =
        ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions();
    let config = builder.and_then(|it| it.with_no_client_auth().with_single_cert(chain, key));
    config.map(Arc::new).map_err(|error| {
        unusable("http.tls.cert_file", &files.cert_file)
            .fix("check that `http.tls.key_file` has the key of the file's first certificate, which must be \
                 X.509 v3 with an RSA, P-256, P-384 or Ed25519 key")
            .cause(error)
    })
}

/// The relay still serves with an expired certificate, but its clients refuse that.
pub(crate) fn expiry(files: &HttpTls) -> Option<Failure> {
    let chain = certificates("http.tls.cert_file", &files.cert_file).ok()?;
    let certificate = openssl::x509::X509::from_der(chain.first()?).ok()?;
    let end = certificate.not_after();
    (end < openssl::asn1::Asn1Time::days_from_now(0).ok()?).then(|| {
        Failure::fixable(format!("the certificate in `http.tls.cert_file` expired on {end}"))
            .fix("replace the file with a renewed certificate")
    })
}

/// For a client that must have a configuration, but is not expected to use TLS.
pub(crate) fn trusting_nobody() -> Result<ClientConfig, Failure> {
    Ok(trusting(RootCertStore::empty())?.with_no_client_auth())
}

fn trusting(roots: RootCertStore) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Failure> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| Failure::definite("cannot initialize TLS").cause(error))?;
    Ok(builder.with_root_certificates(roots))
}

/// Lets a client show a certificate; `names` are the settings that name the files of it and of its key.
pub(crate) fn with_identity(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    names: [&str; 2],
    certificate: &Path,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, Failure> {
    let [certificate_name, key_name] = names;
    let chain = certificates(certificate_name, certificate)?;
    builder.with_client_auth_cert(chain, key).map_err(|error| {
        unusable(certificate_name, certificate)
            .fix(format!("check that the key in `{key_name}` matches the certificate"))
            .cause(error)
    })
}

/// The key in the PEM file `path`, which `setting` names; `fix` says what the file must be.
pub(crate) fn private_key(
    setting: &str,
    path: &Path,
    fix: &str,
) -> Result<PrivateKeyDer<'static>, Failure> {
    PrivateKeyDer::from_pem_file(path)
        .map_err(|error| unusable(setting, path).fix(fix).cause(error))
}

/// The authorities that the system trusts; `setting` is the key that names others instead.
///
/// # Errors
///
/// Fixable: it trusts none.
pub(crate) fn system_roots(setting: &str) -> Result<RootCertStore, Failure> {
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

/// The authorities in the PEM file `path`, which the key `setting` names.
pub(crate) fn file_roots(setting: &str, path: &Path) -> Result<RootCertStore, Failure> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(setting, path)? {
        roots.add(certificate).map_err(|error| unusable(setting, path).cause(error))?;
    }
    Ok(roots)
}

fn certificates(name: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let certificates: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| unusable(name, path).cause(error))?;
    if certificates.is_empty() {
        return Err(unusable(name, path).fix("the file must contain a PEM certificate"));
    }
    Ok(certificates)
}

pub(crate) fn unusable(name: &str, path: &Path) -> Failure {
    Failure::fixable(format!("`{name}` {} cannot be used", path.display())).code("TLS")
}
