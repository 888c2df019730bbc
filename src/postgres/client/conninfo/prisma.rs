//! The parameters that Prisma adds to a PostgreSQL URL.

use super::{ConninfoError, Pairs, last, remove};

/// They configure Prisma's pool and queries. The relay's table names always include their schema.
const IGNORED: &str = "\
    connection_limit max_connection_lifetime max_idle_connection_lifetime pgbouncer pool_timeout schema \
    socket_timeout statement_cache_size";

pub(super) fn is_parameter(key: &str) -> bool {
    is_ignored(key) || matches!(key, "sslaccept" | "sslidentity")
}

fn is_ignored(key: &str) -> bool {
    IGNORED.split_whitespace().any(|it| it == key)
}

/// The same connection in libpq's terms. Pairs without a parameter of Prisma are unchanged.
pub(super) fn translated(mut pairs: Pairs) -> Result<Pairs, ConninfoError> {
    if !pairs.iter().any(|(key, _)| is_parameter(key)) {
        return Ok(pairs);
    }
    if last(&pairs, "sslidentity").is_some() {
        return Err(ConninfoError::Value(
            "`sslidentity` is not supported; convert the PKCS#12 file to PEM, and set `sslcert`, \
             `sslkey` and `sslrootcert`",
        ));
    }
    pairs.retain(|(key, _)| !is_ignored(key));
    // For Prisma, `sslcert` is the server's CA.
    let is_libpq = ["sslkey", "sslrootcert"].iter().any(|key| last(&pairs, key).is_some());
    let root = if is_libpq { None } else { remove(&mut pairs, "sslcert") };
    let verifies = match remove(&mut pairs, "sslaccept").as_deref() {
        Some("strict") => true,
        Some("accept_invalid_certs") => false,
        None => root.is_some(),
        Some(_) => {
            return Err(ConninfoError::Value("`sslaccept` must be strict or accept_invalid_certs"));
        }
    };
    pairs.extend(root.map(|root| ("sslrootcert".to_owned(), root)));
    let mode = last(&pairs, "sslmode");
    if verifies && matches!(mode, None | Some("allow" | "prefer" | "require" | "verify-ca")) {
        pairs.push(("sslmode".to_owned(), "verify-full".to_owned()));
    }
    Ok(pairs)
}
