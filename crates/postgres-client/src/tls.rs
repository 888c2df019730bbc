//! Sets up and verifies TLS connections to PostgreSQL. It follows libpq and also uses OpenSSL, so
//! that both accept the same servers.
//!
//! This module does no socket I/O, so that the asynchronous SQL connections and the blocking
//! replication connections can share it.
//!
//! `context` builds the OpenSSL context. `chain` verifies the server's certificate chain, and
//! `name` its host name. `failures` turns TLS errors into failures with a fix, and `fallback`
//! decides whether to try again with the other choice of encryption.

mod chain;
mod context;
mod failures;
mod fallback;
mod name;

use std::net::IpAddr;

pub use failures::{handshake_failed, handshake_interrupted, rejection_fix};
pub use fallback::Fallback;
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::ssl::{Ssl, SslRef};
use pgoutbox_primitives::failure::Failure;

use super::settings::{Settings, SslMode};

/// The code that a TLS failure has in place of a SQLSTATE.
const TLS_FAILURE_CODE: &str = "TLS";
/// The name of PostgreSQL's protocol in ALPN, which direct TLS requires.
const ALPN_PROTOCOL: &[u8] = b"postgresql";

/// Returns whether this connection attempt requests TLS. `sslmode=allow` starts without TLS.
pub fn should_request(settings: &Settings) -> bool {
    !matches!(settings.encryption.mode, SslMode::Disable | SslMode::Allow)
}

/// Interprets the server's `answer` to an SSLRequest (PostgreSQL manual, "SSL Session Encryption").
/// Returns `true` if the handshake follows, and `false` if the connection continues in plaintext.
pub fn is_request_accepted(settings: &Settings, answer: u8) -> Result<bool, Failure> {
    let host = &settings.host;
    match answer {
        b'S' => Ok(true),
        b'N' if settings.encryption.mode == SslMode::Prefer => Ok(false),
        b'N' => Err(Failure::fixable(format!("the server at `{host}` does not support TLS"))
            .fix("set `ssl = on` on the server, or use `sslmode=disable` on a trusted network")),
        _ => Err(Failure::transient(format!(
            "`{host}` sent an invalid response to the PostgreSQL TLS request"
        ))),
    }
}

/// Creates the OpenSSL session for one handshake. This reads the certificates, the key and the
/// revocation lists from disk.
pub fn new_session(settings: &Settings) -> Result<Ssl, Failure> {
    let context = context::build(&settings.encryption)?;
    let mut session = Ssl::new(&context).map_err(failures::initialization_failure)?;
    let host = settings.host.to_string();
    // The server name (SNI) must not be an IP address or end in a dot (RFC 6066), and a NUL would
    // make `openssl` panic.
    if settings.encryption.sends_sni && !is_ip_address(&host) && !host.contains('\0') {
        session
            .set_hostname(host.trim_end_matches('.'))
            .map_err(failures::initialization_failure)?;
    }
    // Clear OpenSSL's per-thread error queue. Even successful calls can leave entries, which would
    // be blamed on another connection's next read.
    drop(ErrorStack::get());
    Ok(session)
}

/// Verifies the ALPN protocol, the certificate chain and the host name, as far as the settings
/// require. Call this after the handshake, before anything is sent.
pub fn verify_server(settings: &Settings, session: &SslRef) -> Result<(), Failure> {
    let host = settings.host.to_string();
    if settings.encryption.is_direct && session.selected_alpn_protocol() != Some(ALPN_PROTOCOL) {
        let message =
            format!("`{host}` accepted direct TLS without the ALPN protocol `postgresql`");
        return Err(Failure::fixable(message)
            .code(TLS_FAILURE_CODE)
            .fix("use `sslnegotiation=postgres`"));
    }

    chain::verify(settings, session)?;
    if settings.encryption.mode != SslMode::VerifyFull {
        return Ok(());
    }

    let certificate = session.peer_certificate();
    let names =
        certificate.map_or_default(|certificate| name::CertificateNames::of(&certificate, &host));
    if names.match_host(&host) {
        return Ok(());
    }
    let message = format!("the server certificate for {names} does not match the host `{host}`");
    Err(Failure::fixable(message).code(TLS_FAILURE_CODE).fix(
        "connect with a host name that matches the certificate, or use `sslmode=verify-ca` with a \
         private CA",
    ))
}

/// Returns the `tls-server-end-point` channel binding (RFC 5929), which ties a SCRAM login to the
/// server's certificate.
///
/// It is the certificate's hash under the algorithm of its signature, with SHA-256 in place of MD5
/// and SHA-1. The result is `None` if the signature names no hash algorithm, as with Ed25519.
pub fn channel_binding_hash(session: &SslRef) -> Option<Vec<u8>> {
    let certificate = session.peer_certificate()?;
    let signature = certificate.signature_algorithm().object().nid();
    let digest = match signature.signature_algorithms()?.digest {
        Nid::MD5 | Nid::SHA1 => MessageDigest::sha256(),
        digest => MessageDigest::from_nid(digest)?,
    };
    certificate.digest(digest).ok().map(|digest| digest.to_vec())
}

fn is_ip_address(host: &str) -> bool {
    host.contains(':') || host.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use openssl::ssl::NameType;

    use super::*;

    fn session_of(text: &str) -> Result<Ssl, Failure> {
        let password = None;
        new_session(&Settings::parse_with_environment(text, password, &|_variable| None).unwrap())
    }

    #[test]
    fn sni_is_sent_for_a_host_name_but_not_for_an_ip_address() {
        for (rest, name) in [
            ("host=db.example.com", Some("db.example.com")),
            ("host=db.example.com.", Some("db.example.com")),
            ("host=db.example.com sslsni=0", None),
            ("host=127.0.0.1", None),
            ("host=::1", None),
        ] {
            let session = session_of(&format!("user=u {rest}")).unwrap();
            assert_eq!(session.servername(NameType::HOST_NAME), name, "{rest}");
        }
    }

    #[test]
    fn a_path_with_a_nul_is_an_error() {
        let failure =
            session_of("postgres://u@db/shop?sslmode=require&sslrootcert=a%00b").unwrap_err();
        assert!(failure.to_string().contains("`sslrootcert`"), "{failure}");
    }
}
