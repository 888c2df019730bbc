//! libpq's `postgres://user@host/db?key=value`, and the syntax that other drivers' URLs share with it.

use super::{ConninfoError, Pairs, prisma};
use crate::config::percent_decode;
use crate::postgres::client::settings::is_key;

/// A URL without its scheme.
pub(super) struct Url<'a> {
    /// What precedes the query.
    pub(super) pairs: Pairs,
    /// Each `key=value`, still encoded.
    pub(super) query: Vec<&'a str>,
}

impl<'a> Url<'a> {
    /// An `@` among known parameters is taken for part of a value, and not for the end of a password that contains
    /// `?`.
    pub(super) fn split(
        rest: &'a str,
        is_known: impl Fn(&str) -> bool,
    ) -> Result<Self, ConninfoError> {
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, dbname) = rest.split_once('/').unwrap_or((rest, ""));
        let is_known = |it: &str| it.split_once('=').is_some_and(|(key, _)| is_known(key));
        if dbname.contains('@') || query.contains('@') && !query.split('&').all(is_known) {
            return Err(ConninfoError::Authority);
        }
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let mut pairs = Pairs::new();
        pairs.extend(decoded("user", user)?);
        pairs.extend(decoded("password", password)?);
        for (key, value) in servers(hosts)? {
            pairs.extend(decoded(&key, &value)?);
        }
        pairs.extend(decoded("dbname", dbname)?);
        Ok(Self { pairs, query: query.split('&').filter(|it| !it.is_empty()).collect() })
    }
}

/// `rest` follows `://`.
pub(super) fn pairs(rest: &str) -> Result<Pairs, ConninfoError> {
    let Url { mut pairs, query } = Url::split(rest, is_parameter)?;
    for parameter in query {
        pairs.extend(pair(parameter)?);
    }
    prisma::translated(with_jdbc_ssl(pairs))
}

/// Whether a `postgres://` URL can have `key`.
pub(in crate::postgres::client) fn is_parameter(key: &str) -> bool {
    is_key(key) || key == "ssl" || prisma::is_parameter(key)
}

/// One `key=value` of the query, unless the value is empty.
pub(super) fn pair(parameter: &str) -> Result<Option<(String, String)>, ConninfoError> {
    let (key, value) = parameter.split_once('=').ok_or(ConninfoError::NoEquals)?;
    decoded(&percent_decode(key)?, value)
}

fn decoded(key: &str, value: &str) -> Result<Option<(String, String)>, ConninfoError> {
    Ok(if value.is_empty() { None } else { Some((key.to_owned(), percent_decode(value)?)) })
}

/// `host` and, if any server has one, `port` for `a:1,b:2`.
pub(super) fn servers(list: &str) -> Result<Pairs, ConninfoError> {
    let servers = list.split(',').map(host_and_port).collect::<Result<Vec<_>, _>>()?;
    let (hosts, ports): (Vec<_>, Vec<_>) = servers.into_iter().unzip();
    let mut pairs = vec![("host".to_owned(), hosts.join(","))];
    if ports.iter().any(|port| !port.is_empty()) {
        pairs.push(("port".to_owned(), ports.join(",")));
    }
    Ok(pairs)
}

/// libpq reads JDBC's `ssl=true` as `sslmode=require`. Here it does not weaken a stricter mode before it.
fn with_jdbc_ssl(pairs: Pairs) -> Pairs {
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

/// `host:port`, `[::1]:port`, or either part alone.
pub(super) fn host_and_port(text: &str) -> Result<(&str, &str), ConninfoError> {
    if let Some(rest) = text.strip_prefix('[') {
        let (host, rest) = rest.split_once(']').ok_or(ConninfoError::Bracket)?;
        return Ok((host, rest.strip_prefix(':').unwrap_or(rest)));
    }
    let (host, port) = text.split_once(':').unwrap_or((text, ""));
    if port.contains(':') { Err(ConninfoError::Colons) } else { Ok((host, port)) }
}
