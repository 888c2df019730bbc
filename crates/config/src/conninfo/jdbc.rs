//! Translates a JDBC URL into libpq's keys and values. Each parameter keeps the meaning that it has
//! in the pgjdbc driver.

use super::keys::is_libpq_key;
use super::url::{self, Url};
use super::{ConninfoError, Pairs, effective_value, take_value};

/// Each entry has pgjdbc's name of a parameter, and then libpq's.
const RENAMED: [(&str, &str); 7] = [
    ("ApplicationName", "application_name"),
    ("channelBinding", "channel_binding"),
    ("connectTimeout", "connect_timeout"),
    ("gssEncMode", "gssencmode"),
    ("requireAuth", "require_auth"),
    ("sslNegotiation", "sslnegotiation"),
    ("targetServerType", "target_session_attrs"),
];

/// These parameters only tune pgjdbc. They affect neither the server that is reached nor the
/// connection's security.
const IGNORED: &str = "\
    assumeMinServerVersion autosave binaryTransfer cancelSignalTimeout characterEncoding currentSchema \
    defaultRowFetchSize hostRecheckSeconds loadBalanceHosts loggerFile loggerLevel loginTimeout \
    logServerErrorDetail logUnclosedConnections preferQueryMode preparedStatementCacheQueries \
    preparedStatementCacheSizeMiB prepareThreshold readOnly readOnlyMode reWriteBatchedInserts \
    serverTimezone socketTimeout stringtype tcpKeepAlive tcpNoDelay useUnicode";

/// Parses `rest`, the part of the URL after `jdbc:postgresql:`.
pub(super) fn parse_pairs(rest: &str) -> Result<Pairs, ConninfoError> {
    // Without `//`, the URL names only a database on the local host.
    let rest = rest.strip_prefix("//").map_or_else(|| format!("localhost/{rest}"), str::to_owned);
    // An `@` after the `?` is accepted only if all parameters are known; see `Url::split`.
    let Url { mut pairs, query } = Url::split(&rest, is_known_parameter)?;
    for parameter in query {
        // A bare `ssl` is `ssl=true`.
        let parameter = if matches!(parameter, "ssl" | "ssl=") { "ssl=true" } else { parameter };
        // JDBC encodes a space as `+`.
        if let Some(pair) = url::parse_parameter(&parameter.replace('+', " "))?
            && let Some(libpq_pair) = to_libpq_pair(pair)
        {
            pairs.push(libpq_pair);
        }
    }

    if let Some(mode) = take_ssl_mode(&mut pairs)? {
        pairs.push(("sslmode".to_owned(), mode));
    }
    Ok(pairs)
}

fn is_known_parameter(key: &str) -> bool {
    let is_renamed = RENAMED.iter().any(|(name, _)| *name == key);
    is_libpq_key(key) || is_renamed || is_ignored(key) || matches!(key, "ssl" | "sslfactory")
}

fn is_ignored(key: &str) -> bool {
    IGNORED.split_whitespace().any(|it| it == key)
}

/// Translates a pgjdbc parameter into libpq's key and value. Returns `None` if the parameter is
/// ignored.
fn to_libpq_pair((key, value): (String, String)) -> Option<(String, String)> {
    let Some((_, key)) = RENAMED.iter().find(|(name, _)| *name == key) else {
        return (!is_ignored(&key)).then_some((key, value));
    };
    let value = match (*key, &*value) {
        ("target_session_attrs", "master") => "primary",
        ("target_session_attrs", "secondary" | "slave") => "standby",
        ("target_session_attrs", "preferSecondary" | "preferSlave") => "prefer-standby",
        ("gssencmode", "allow") => "prefer",
        (_, value) => value,
    };
    Some(((*key).to_owned(), value.to_owned()))
}

/// Removes `ssl` and `sslfactory` from `pairs`, and returns the equivalent `sslmode`, or `None` for
/// the default. Unlike libpq, pgjdbc reads `ssl=true` as `verify-full`.
fn take_ssl_mode(pairs: &mut Pairs) -> Result<Option<String>, ConninfoError> {
    let is_ssl_on = match take_value(pairs, "ssl").map(|it| it.to_ascii_lowercase()).as_deref() {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => return Err(ConninfoError::UnsupportedValue("`ssl` must be true or false")),
    };
    // `sslfactory` names the Java class that verifies the server's certificate, and defaults to
    // `LibPQFactory`.
    let mode = effective_value(pairs, "sslmode").map(str::to_ascii_lowercase);
    let factory = take_value(pairs, "sslfactory");
    let factory = factory.as_deref().map(|it| it.trim_start_matches("org.postgresql.ssl."));

    let mode = match (factory, mode.as_deref()) {
        (None | Some("LibPQFactory"), None) => is_ssl_on.then_some("verify-full"),
        (Some("NonValidatingFactory"), None) => is_ssl_on.then_some("require"),
        // This factory verifies the certificate in every mode.
        (Some("DefaultJavaSSLFactory"), None | Some("allow" | "prefer" | "require")) => {
            Some("verify-full")
        }
        (None | Some("LibPQFactory" | "NonValidatingFactory" | "DefaultJavaSSLFactory"), mode) => {
            mode
        }
        (Some(_), _) => {
            return Err(ConninfoError::UnsupportedValue(
                "`sslfactory` names a Java class that the relay cannot use; set `sslmode` and \
                 `sslrootcert` instead",
            ));
        }
    };
    Ok(mode.map(str::to_owned))
}
