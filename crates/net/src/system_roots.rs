//! Loads the system's CA certificates for the PostgreSQL and Cassandra clients, which use OpenSSL.

use openssl::x509::X509;
use openssl::x509::store::X509StoreBuilderRef;
use pgoutbox_primitives::failure::Failure;

/// Adds the system's CA certificates to `store`. If there are none, the failure tells the user to
/// name a CA file in `setting`.
///
/// OpenSSL's default paths are not used, because the portable build bundles an OpenSSL whose paths
/// exist on no system.
pub fn add_system_roots(store: &mut X509StoreBuilderRef, setting: &str) -> Result<(), Failure> {
    let found = rustls_native_certs::load_native_certs();
    let roots = found.certs.iter().filter_map(|root| X509::from_der(root).ok());
    let mut has_added_root = false;
    for root in roots {
        if store.add_cert(root).is_ok() {
            has_added_root = true;
        }
    }
    if has_added_root {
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
