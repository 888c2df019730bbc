//! A connection string as libpq's keys and values.
//!
//! Reads both of libpq's forms (PostgreSQL manual, "Connection Strings") and translates those of other drivers.
//! Nothing that could be part of a password is ever quoted in an error: a
//! password with an unescaped `/`, `@` or blank ends up in other parts of the string.

mod keywords;
mod prisma;
pub(super) mod url;
mod jdbc;
mod npgsql;
mod sqlalchemy;

#[cfg(test)]
mod tests;

use super::settings::is_key;
use crate::config::PercentError;

/// A later pair of the same key overrides an earlier one.
pub(super) type Pairs = Vec<(String, String)>;

/// What is wrong with the string; the text never holds a part of it that may be secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ConninfoError {
    #[error(transparent)]
    Percent(#[from] PercentError),
    #[error(
        "the URL contains `@` after the host; in the user name and password, encode `@` as `%40`, \
         `/` as `%2F`, `?` as `%3F`, `#` as `%23`"
    )]
    Authority,
    #[error("missing `]` after an IPv6 address")]
    Bracket,
    #[error(
        "an IPv6 address must be enclosed in `[…]`, and `user:password` must be followed by \
         `@host`"
    )]
    Colons,
    #[error(
        "missing `=` after a parameter name; enclose values that contain spaces in single quotes"
    )]
    NoEquals,
    #[error("unterminated quoted value")]
    Quote,
    #[error(
        "unsupported URL scheme; use `postgres://`, `postgresql://`, `postgresql+DRIVER://` or \
         `jdbc:postgresql://`"
    )]
    Scheme,
    #[error("unknown keyword `{0}` in a .NET connection string")]
    Keyword(String),
    #[error(
        "a .NET connection string has a part that is not a known `Keyword=value`; enclose a \
         password that contains a semicolon in double quotes"
    )]
    Semicolon,
    /// Another driver's parameter has a value that cannot be honored.
    #[error("{0}")]
    Value(&'static str),
}

pub(super) fn pairs(text: &str) -> Result<Pairs, ConninfoError> {
    if let Some(rest) = text.strip_prefix("jdbc:postgresql:") {
        return jdbc::pairs(rest);
    }
    let is_scheme = |text: &str| !text.contains('=');
    match text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
        Some(("postgres" | "postgresql", rest)) => url::pairs(rest),
        Some((scheme, rest)) if scheme.starts_with("postgresql+") => sqlalchemy::pairs(rest),
        Some(_) => Err(ConninfoError::Scheme),
        None => match keywords::pairs(text) {
            Ok(pairs) if is_libpq(&pairs) => Ok(pairs),
            _ if npgsql::has_host(text) => npgsql::pairs(text),
            pairs => pairs,
        },
    }
}

/// The first key that libpq does not know, unless it may be part of a password with an unescaped separator.
pub(super) fn printable_unknown_key(pairs: &[(String, String)]) -> Option<&str> {
    let at = pairs.iter().position(|(key, _)| !is_key(key))?;
    let (before, [(key, _), ..]) = pairs.split_at(at) else { return None };
    let follows_secret = before.last().is_some_and(|(key, _)| is_secret(key));
    // In `postgres://relay:12?ab=c`, all that follows the colon may be a password.
    let is_complete = ["user", "dbname"].iter().any(|key| last(pairs, key).is_some());
    (is_complete && !follows_secret && is_name(key)).then_some(key)
}

/// Whether libpq could connect with these. `host=db; port=5432` has its syntax, but is meant for .NET.
fn is_libpq(pairs: &Pairs) -> bool {
    let is_valid = |(key, value): &(String, String)| {
        is_key(key) && !(matches!(&**key, "host" | "port") && value.contains(';'))
    };
    last(pairs, "host").is_some() && pairs.iter().all(is_valid)
}

fn is_secret(key: &str) -> bool {
    matches!(key, "password" | "sslpassword")
}

fn is_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | ' ');
    (1..=40).contains(&text.len()) && text.chars().all(is_allowed)
}

/// The value of `key` that is in effect.
fn last<'a>(pairs: &'a [(String, String)], key: &str) -> Option<&'a str> {
    pairs.iter().rfind(|(known, _)| known == key).map(|(_, value)| value.as_str())
}

/// The same, after which `pairs` no longer have the key.
fn remove(pairs: &mut Pairs, key: &str) -> Option<String> {
    let value = last(pairs, key).map(str::to_owned);
    pairs.retain(|(known, _)| known != key);
    value
}
