//! Parses libpq's URL form of a connection string, `postgres://user@host/db?key=value`. The parsers
//! for other drivers' formats reuse its parts.

use super::keys::is_libpq_key;
use super::{ConninfoError, Pairs, prisma};
use crate::percent_decode;

/// A URL without its scheme.
pub(super) struct Url<'a> {
    /// The decoded user, password, hosts, ports and database, under libpq's keys. Empty ones are
    /// left out.
    pub(super) pairs: Pairs,
    /// The `key=value` parameters of the query, still percent-encoded.
    pub(super) query: Vec<&'a str>,
}

impl<'a> Url<'a> {
    /// Splits `rest`, the part of a URL after `://`, into its components.
    ///
    /// An `@` after the host suggests a password with an unescaped `/` or `?`, and is an error. It
    /// is allowed only in the query, as in `?user=me@corp`, and only if every parameter there
    /// satisfies `is_known_key`.
    pub(super) fn split(
        rest: &'a str,
        is_known_key: impl Fn(&str) -> bool,
    ) -> Result<Self, ConninfoError> {
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, dbname) = rest.split_once('/').unwrap_or((rest, ""));
        let has_known_key =
            |parameter: &str| parameter.split_once('=').is_some_and(|(key, _)| is_known_key(key));
        let query_may_hold_password = query.contains('@') && !query.split('&').all(has_known_key);
        if dbname.contains('@') || query_may_hold_password {
            return Err(ConninfoError::AtSignAfterHost);
        }

        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let mut pairs = Pairs::new();
        pairs.extend(decode_nonempty("user", user)?);
        pairs.extend(decode_nonempty("password", password)?);
        for (key, value) in parse_host_list(hosts)? {
            pairs.extend(decode_nonempty(&key, &value)?);
        }
        pairs.extend(decode_nonempty("dbname", dbname)?);
        Ok(Self { pairs, query: query.split('&').filter(|it| !it.is_empty()).collect() })
    }
}

/// Parses `rest`, the part of the URL after `://`. The extra parameters of the Prisma ORM are
/// translated too.
pub(super) fn parse_pairs(rest: &str) -> Result<Pairs, ConninfoError> {
    let Url { mut pairs, query } = Url::split(rest, is_known_parameter)?;
    for parameter in query {
        pairs.extend(parse_parameter(parameter)?);
    }
    prisma::to_libpq_pairs(translate_ssl_true(pairs))
}

/// Returns whether `key` is a known query parameter of a `postgres://` URL.
pub fn is_known_parameter(key: &str) -> bool {
    is_libpq_key(key) || key == "ssl" || prisma::is_parameter(key)
}

/// Splits and percent-decodes one `key=value` of a query. Returns `None` if the value is empty.
pub(super) fn parse_parameter(parameter: &str) -> Result<Option<(String, String)>, ConninfoError> {
    let (key, value) = parameter.split_once('=').ok_or(ConninfoError::NoEquals)?;
    decode_nonempty(&percent_decode(key)?, value)
}

/// Pairs `key` with the percent-decoded `value`. Returns `None` if the value is empty.
fn decode_nonempty(key: &str, value: &str) -> Result<Option<(String, String)>, ConninfoError> {
    Ok(if value.is_empty() { None } else { Some((key.to_owned(), percent_decode(value)?)) })
}

/// Converts a list such as `a:1,b:2` to `host=a,b` and `port=1,2`. `port` is left out if no server
/// has one.
pub(super) fn parse_host_list(list: &str) -> Result<Pairs, ConninfoError> {
    let servers = list.split(',').map(host_and_port).collect::<Result<Vec<_>, _>>()?;
    let (hosts, ports): (Vec<_>, Vec<_>) = servers.into_iter().unzip();
    let mut pairs = vec![("host".to_owned(), hosts.join(","))];
    if ports.iter().any(|port| !port.is_empty()) {
        pairs.push(("port".to_owned(), ports.join(",")));
    }
    Ok(pairs)
}

/// Replaces JDBC's `ssl=true` with `sslmode=require`, as libpq does. Unlike libpq, it repeats a
/// preceding `sslmode=verify-ca` or `verify-full` instead, because the last pair wins, and
/// `require` would weaken the mode.
fn translate_ssl_true(pairs: Pairs) -> Pairs {
    let mut mode = "require".to_owned();
    let translate = |(key, value): (String, String)| match (&*key, &*value) {
        ("ssl", "true") => ("sslmode".to_owned(), mode.clone()),
        ("sslmode", "verify-ca" | "verify-full") => {
            mode.clone_from(&value);
            (key, value)
        }
        _ => (key, value),
    };
    pairs.into_iter().map(translate).collect()
}

/// Splits `host:port` or `[::1]:port` into the host and the port. A missing part is returned as an
/// empty string.
pub(super) fn host_and_port(text: &str) -> Result<(&str, &str), ConninfoError> {
    if let Some(rest) = text.strip_prefix('[') {
        let (host, rest) = rest.split_once(']').ok_or(ConninfoError::UnclosedBracket)?;
        return Ok((host, rest.strip_prefix(':').unwrap_or(rest)));
    }
    let (host, port) = text.split_once(':').unwrap_or((text, ""));
    if port.contains(':') { Err(ConninfoError::TooManyColons) } else { Ok((host, port)) }
}
