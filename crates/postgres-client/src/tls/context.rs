//! Builds the OpenSSL context of a connection: its TLS versions, trusted CAs, revocation lists and
//! client certificate. Each connection gets a new context, so replaced files take effect without a
//! restart.

use std::fs;
use std::path::Path;

use openssl::error::ErrorStack;
use openssl::pkey::{PKey, Private};
use openssl::ssl::{
    self, SslContext, SslContextBuilder, SslFiletype, SslMethod, SslOptions, SslVersion,
};
use openssl::x509::store::{X509Lookup, X509StoreBuilderRef};
use openssl::x509::verify::X509VerifyFlags;
use pgoutbox_net::system_roots::add_system_roots;
use pgoutbox_primitives::failure::Failure;

use super::failures::{initialization_failure, summarize_errors};
use super::{ALPN_PROTOCOL, TLS_FAILURE_CODE};
use crate::settings::{ClientIdentity, Encryption, SslMode, TlsVersion};

/// Builds the context for one connection. It avoids `SslConnector`, which would parse the system's
/// CA bundle each time, and always trust it.
pub(super) fn build(encryption: &Encryption) -> Result<SslContext, Failure> {
    let mut builder = builder_with_protocol_options(encryption).map_err(initialization_failure)?;
    load_trust_store(&mut builder, encryption)?;
    if let Some(identity) = &encryption.identity {
        load_client_identity(&mut builder, identity)?;
    }
    Ok(builder.build())
}

fn builder_with_protocol_options(encryption: &Encryption) -> Result<SslContextBuilder, ErrorStack> {
    let version = |version| match version {
        TlsVersion::V1_2 => SslVersion::TLS1_2,
        TlsVersion::V1_3 => SslVersion::TLS1_3,
    };
    let mut builder = SslContextBuilder::new(SslMethod::tls_client())?;
    builder.set_min_proto_version(Some(version(encryption.min_version)))?;
    builder.set_max_proto_version(Some(version(encryption.max_version)))?;
    builder.set_options(SslOptions::NO_COMPRESSION | SslOptions::NO_RENEGOTIATION);
    // `Write` and `AsyncWrite` allow partial writes, and may retry a write from a buffer at another
    // address.
    builder.set_mode(ssl::SslMode::ACCEPT_MOVING_WRITE_BUFFER | ssl::SslMode::ENABLE_PARTIAL_WRITE);
    // Direct TLS (`sslnegotiation=direct`) skips the SSLRequest, and requires ALPN instead.
    if encryption.is_direct {
        // In ALPN's wire format, a name is prefixed with its length, which is 10 for `postgresql`.
        builder.set_alpn_protos(&[b"\x0a", ALPN_PROTOCOL].concat())?;
    }
    Ok(builder)
}

/// Loads the trusted CAs and the revocation lists. The handshake only records the result of the
/// verification, and [`super::chain`] decides afterwards whether to reject the server.
fn load_trust_store(
    builder: &mut SslContextBuilder,
    encryption: &Encryption,
) -> Result<(), Failure> {
    let checks_revocation = encryption.checks_revocation();
    match (&encryption.root_cert, encryption.mode) {
        (Some(path), _) => {
            let fix = "the file must contain a PEM certificate";
            load("sslrootcert", path, fix, || builder.set_ca_file(path))?;
        }
        (None, SslMode::VerifyCa | SslMode::VerifyFull) => {
            add_system_roots(builder.cert_store_mut(), "sslrootcert")?;
        }
        (None, _) if checks_revocation => return Err(crl_without_ca_failure()),
        (None, _) => return Ok(()),
    }

    let store = builder.cert_store_mut();
    add_revocation_lists(store, encryption)?;
    let flags = match checks_revocation {
        true => X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL,
        // This flag lets a chain end at an intermediate CA in `sslrootcert`. libpq is stricter, and
        // needs the root CA in that file too.
        false => X509VerifyFlags::PARTIAL_CHAIN,
    };
    store.set_flags(flags).map_err(initialization_failure)
}

fn add_revocation_lists(
    store: &mut X509StoreBuilderRef,
    encryption: &Encryption,
) -> Result<(), Failure> {
    if let Some(path) = &encryption.crl {
        load("sslcrl", path, "the file must contain a PEM certificate revocation list", || {
            store.add_lookup(X509Lookup::file())?.load_crl_file(path, SslFiletype::PEM).map(drop)
        })?;
    }
    if let Some(path) = &encryption.crl_directory {
        load("sslcrldir", path, "prepare the directory with `openssl rehash`", || {
            let lookup = store.add_lookup(X509Lookup::hash_dir())?;
            lookup.add_dir(&path.to_string_lossy(), SslFiletype::PEM)
        })?;
    }
    Ok(())
}

fn load_client_identity(
    builder: &mut SslContextBuilder,
    identity: &ClientIdentity,
) -> Result<(), Failure> {
    let path = &identity.certificate;
    let key = read_private_key(identity)?;
    let fix = "the file must contain a PEM certificate";
    load("sslcert", path, fix, || builder.set_certificate_chain_file(path))?;
    load("sslcert", path, "check that the key in `sslkey` matches the certificate", || {
        builder.set_private_key(&key)?;
        builder.check_private_key()
    })
}

/// Reads the client's private key, which may be in PEM or DER format.
fn read_private_key(identity: &ClientIdentity) -> Result<PKey<Private>, Failure> {
    let failed = || unusable_file_failure("sslkey", &identity.key);
    let bytes = fs::read(&identity.key).map_err(|error| failed().cause(error))?;
    let password = identity.key_password.as_ref().map_or("", |password| password.expose());
    // Without a callback, OpenSSL would ask on the terminal.
    let give_password = |buffer: &mut [u8]| {
        for (target, byte) in buffer.iter_mut().zip(password.bytes()) {
            *target = byte;
        }
        Ok(password.len().min(buffer.len()))
    };

    let fix = match identity.key_password {
        Some(_) => "check that the file contains a private key and that `sslpassword` is correct",
        None => "the file must contain a private key; if the key is encrypted, set `sslpassword`",
    };
    PKey::private_key_from_pem_callback(&bytes, give_password)
        .or_else(|_| PKey::private_key_from_der(&bytes))
        // OpenSSL's error is dropped, because it would not help the user.
        .map_err(|_| failed().fix(fix))
}

/// Runs `read`, in which OpenSSL loads `path`. If that fails, the failure names the connection key
/// `setting` and carries `fix`.
///
/// The path is opened first, to get the operating system's own error and to reject a NUL, on which
/// the `openssl` crate panics.
fn load(
    setting: &str,
    path: &Path,
    fix: &str,
    read: impl FnOnce() -> Result<(), ErrorStack>,
) -> Result<(), Failure> {
    fs::File::open(path).map_err(|error| unusable_file_failure(setting, path).cause(error))?;
    read().map_err(|errors| {
        unusable_file_failure(setting, path).cause(summarize_errors(&errors)).fix(fix)
    })
}

fn unusable_file_failure(setting: &str, path: &Path) -> Failure {
    Failure::fixable(format!("`{setting}` {} cannot be used", path.display()))
        .code(TLS_FAILURE_CODE)
}

fn crl_without_ca_failure() -> Failure {
    Failure::fixable("a certificate revocation list requires a CA file").code(TLS_FAILURE_CODE).fix(
        "set `sslrootcert=/path/to/ca.pem`, or use `sslmode=verify-full` with the system's CAs; if \
         `PGSSLCRL` or `PGSSLCRLDIR` is meant for other clients, unset it for pgoutbox",
    )
}
