//! The system's CAs, for clients that use OpenSSL.

use openssl::x509::X509;
use openssl::x509::store::X509StoreBuilderRef;

use crate::primitives::failure::Failure;

/// Not from OpenSSL's default paths: those of the portable build's own OpenSSL exist on no system.
/// `setting` names a CA file instead.
pub fn add_system_roots(store: &mut X509StoreBuilderRef, setting: &str) -> Result<(), Failure> {
    let found = rustls_native_certs::load_native_certs();
    let roots = found.certs.iter().filter_map(|root| X509::from_der(root).ok());
    if roots.filter_map(|root| store.add_cert(root).ok()).count() > 0 {
        return Ok(());
    }
    let failure = Failure::fixable("the system has no root certificates").fix(format!(
        "install the package `ca-certificates`, or specify a CA file with `{setting}`"
    ));
    Err(match found.errors.into_iter().next() {
        Some(error) => failure.cause(error),
        None => failure,
    })
}
