//! Translates the parameters that the Prisma ORM adds to a PostgreSQL URL, so that the relay can
//! use an application's URL.

use super::{ConninfoError, Pairs, effective_value, take_value};

/// These parameters only configure Prisma's pool and queries. `schema` does not matter, because the
/// relay always qualifies its table names.
const IGNORED: &str = "\
    connection_limit max_connection_lifetime max_idle_connection_lifetime pgbouncer pool_timeout schema \
    socket_timeout statement_cache_size";

/// Returns whether `key` is specific to Prisma.
pub(super) fn is_parameter(key: &str) -> bool {
    is_ignored(key) || matches!(key, "sslaccept" | "sslidentity")
}

fn is_ignored(key: &str) -> bool {
    IGNORED.split_whitespace().any(|it| it == key)
}

/// Replaces Prisma's parameters with libpq's equivalents. If `pairs` has none of them, it is
/// returned unchanged.
pub(super) fn to_libpq_pairs(mut pairs: Pairs) -> Result<Pairs, ConninfoError> {
    if !pairs.iter().any(|(key, _)| is_parameter(key)) {
        return Ok(pairs);
    }
    if effective_value(&pairs, "sslidentity").is_some() {
        return Err(ConninfoError::UnsupportedValue(
            "`sslidentity` is not supported; convert the PKCS#12 file to PEM, and set `sslcert`, \
             `sslkey` and `sslrootcert`",
        ));
    }
    pairs.retain(|(key, _)| !is_ignored(key));

    // `sslcert` means the server's CA to Prisma, but the client's certificate to libpq. If the URL
    // also has libpq's `sslkey` or `sslrootcert`, libpq's meaning applies. Otherwise the value
    // moves to `sslrootcert`.
    let has_libpq_certificate_keys =
        ["sslkey", "sslrootcert"].iter().any(|key| effective_value(&pairs, key).is_some());
    let ca_file = if has_libpq_certificate_keys { None } else { take_value(&mut pairs, "sslcert") };
    let must_verify = match take_value(&mut pairs, "sslaccept").as_deref() {
        Some("strict") => true,
        Some("accept_invalid_certs") => false,
        None => ca_file.is_some(),
        Some(_) => {
            return Err(ConninfoError::UnsupportedValue(
                "`sslaccept` must be strict or accept_invalid_certs",
            ));
        }
    };
    if let Some(ca_file) = ca_file {
        pairs.push(("sslrootcert".to_owned(), ca_file));
    }

    let mode = effective_value(&pairs, "sslmode");
    if must_verify && matches!(mode, None | Some("allow" | "prefer" | "require" | "verify-ca")) {
        // The last value of a key applies, so this overrides the weaker mode.
        pairs.push(("sslmode".to_owned(), "verify-full".to_owned()));
    }
    Ok(pairs)
}
