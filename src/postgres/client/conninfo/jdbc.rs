//! JDBC URLs, with the meaning that pgjdbc gives their parameters.

use super::url::{self, Url};
use super::{ConninfoError, Pairs, last, remove};
use crate::postgres::client::settings::is_key;

/// pgjdbc's names, and libpq's.
const RENAMED: [(&str, &str); 7] = [
    ("ApplicationName", "application_name"),
    ("channelBinding", "channel_binding"),
    ("connectTimeout", "connect_timeout"),
    ("gssEncMode", "gssencmode"),
    ("requireAuth", "require_auth"),
    ("sslNegotiation", "sslnegotiation"),
    ("targetServerType", "target_session_attrs"),
];

/// They tune the driver, and affect neither the server that is reached nor the connection's security.
const IGNORED: &str = "\
    assumeMinServerVersion autosave binaryTransfer cancelSignalTimeout characterEncoding currentSchema \
    defaultRowFetchSize hostRecheckSeconds loadBalanceHosts loggerFile loggerLevel loginTimeout \
    logServerErrorDetail logUnclosedConnections preferQueryMode preparedStatementCacheQueries \
    preparedStatementCacheSizeMiB prepareThreshold readOnly readOnlyMode reWriteBatchedInserts \
    serverTimezone socketTimeout stringtype tcpKeepAlive tcpNoDelay useUnicode";

/// `rest` follows `jdbc:postgresql:`.
pub(super) fn pairs(rest: &str) -> Result<Pairs, ConninfoError> {
    let rest = rest.strip_prefix("//").map_or_else(|| format!("localhost/{rest}"), str::to_owned);
    let Url { mut pairs, query } = Url::split(&rest, is_parameter)?;
    for parameter in query {
        // A bare `ssl` is `ssl=true`.
        let parameter = if matches!(parameter, "ssl" | "ssl=") { "ssl=true" } else { parameter };
        pairs.extend(url::pair(&parameter.replace('+', " "))?.and_then(translated));
    }
    let mode = ssl_mode(&mut pairs)?;
    pairs.extend(mode.map(|mode| ("sslmode".to_owned(), mode)));
    Ok(pairs)
}

fn is_parameter(key: &str) -> bool {
    let is_renamed = RENAMED.iter().any(|(name, _)| *name == key);
    is_key(key) || is_renamed || is_ignored(key) || matches!(key, "ssl" | "sslfactory")
}

fn is_ignored(key: &str) -> bool {
    IGNORED.split_whitespace().any(|it| it == key)
}

fn translated((key, value): (String, String)) -> Option<(String, String)> {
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

/// Takes `ssl` and `sslfactory` out of `pairs`. Unlike libpq, pgjdbc reads `ssl=true` as `verify-full`.
fn ssl_mode(pairs: &mut Pairs) -> Result<Option<String>, ConninfoError> {
    let is_on = match remove(pairs, "ssl").map(|it| it.to_ascii_lowercase()).as_deref() {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => return Err(ConninfoError::Value("`ssl` must be true or false")),
    };
    let mode = last(pairs, "sslmode").map(str::to_ascii_lowercase);
    let factory = remove(pairs, "sslfactory");
    let factory = factory.as_deref().map(|it| it.trim_start_matches("org.postgresql.ssl."));
    let mode = match (factory, mode.as_deref()) {
        (None | Some("LibPQFactory"), None) => is_on.then_some("verify-full"),
        (Some("NonValidatingFactory"), None) => is_on.then_some("require"),
        // It verifies the certificate in every mode.
        (Some("DefaultJavaSSLFactory"), None | Some("allow" | "prefer" | "require")) => {
            Some("verify-full")
        }
        (None | Some("LibPQFactory" | "NonValidatingFactory" | "DefaultJavaSSLFactory"), mode) => {
            mode
        }
        (Some(_), _) => {
            return Err(ConninfoError::Value(
                "`sslfactory` names a Java class that the relay cannot use; set `sslmode` and \
                 `sslrootcert` instead",
            ));
        }
    };
    Ok(mode.map(str::to_owned))
}
