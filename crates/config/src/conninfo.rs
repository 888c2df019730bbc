//! Parses a connection string into libpq's keys and values, from which `Settings` is built.
//!
//! It reads libpq's URL and `key=value` forms (PostgreSQL manual, "Connection Strings"), and
//! translates those of JDBC, Npgsql, SQLAlchemy and Prisma. An error never quotes anything that
//! could be part of a password, because a password with an unescaped `/`, `@` or space ends up in
//! other parts of the string.
//!
//! The submodules `url` and `keywords` parse libpq's URL and `key=value` forms. `keys` lists
//! its keys. The others are named after their drivers.

pub mod keys;
mod keywords;
mod prisma;
pub mod url;
mod jdbc;
mod npgsql;
mod sqlalchemy;

use self::keys::is_libpq_key;
use super::PercentError;

/// Connection parameters as libpq keys with their values. A later pair overrides an earlier one
/// with the same key, and so has the *effective* value.
pub type Pairs = Vec<(String, String)>;

/// Why a connection string is invalid. The message never contains a part of the string that may be
/// secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConninfoError {
    #[error(transparent)]
    Percent(#[from] PercentError),
    #[error(
        "the URL contains `@` after the host; in the user name and password, encode `@` as `%40`, \
         `/` as `%2F`, `?` as `%3F`, `#` as `%23`"
    )]
    AtSignAfterHost,
    #[error("missing `]` after an IPv6 address")]
    UnclosedBracket,
    #[error(
        "an IPv6 address must be enclosed in `[…]`, and `user:password` must be followed by \
         `@host`"
    )]
    TooManyColons,
    #[error(
        "missing `=` after a parameter name; enclose values that contain spaces in single quotes"
    )]
    NoEquals,
    #[error("unterminated quoted value")]
    UnterminatedQuote,
    #[error(
        "unsupported URL scheme; use `postgres://`, `postgresql://`, `postgresql+DRIVER://` or \
         `jdbc:postgresql://`"
    )]
    UnsupportedScheme,
    #[error("unknown keyword `{0}` in a .NET connection string")]
    UnknownKeyword(String),
    #[error(
        "a .NET connection string has a part that is not a known `Keyword=value`; enclose a \
         password that contains a semicolon in double quotes"
    )]
    MalformedDotnetEntry,
    /// Another driver's parameter has a value that cannot be honored.
    #[error("{0}")]
    UnsupportedValue(&'static str),
}

/// Detects the format of the connection string `text`, and parses it.
pub fn parse_pairs(text: &str) -> Result<Pairs, ConninfoError> {
    if let Some(rest) = text.strip_prefix("jdbc:postgresql:") {
        return jdbc::parse_pairs(rest);
    }
    // In the `key=value` forms, `://` can occur inside a value.
    let is_scheme = |text: &str| !text.contains('=');
    match text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
        Some(("postgres" | "postgresql", rest)) => url::parse_pairs(rest),
        Some((scheme, rest)) if scheme.starts_with("postgresql+") => sqlalchemy::parse_pairs(rest),
        Some(_) => Err(ConninfoError::UnsupportedScheme),
        None => match keywords::parse_pairs(text) {
            Ok(pairs) if is_libpq(&pairs) => Ok(pairs),
            _ if npgsql::has_host_entry(text) => npgsql::parse_pairs(text),
            pairs => pairs,
        },
    }
}

/// Returns the first key that libpq does not know, for use in an error message. Returns `None` if
/// all keys are known, or if the unknown one may really be the rest of a password that contains an
/// unescaped separator.
pub fn printable_unknown_key(pairs: &[(String, String)]) -> Option<&str> {
    let index = pairs.iter().position(|(key, _)| !is_libpq_key(key))?;
    let (before, [(key, _), ..]) = pairs.split_at(index) else { return None };
    let follows_secret = before.last().is_some_and(|(key, _)| is_secret(key));
    // A URL without a user or a database may lack its `@host`. `postgres://relay:12?ab=c` parses as
    // the host `relay`, the port 12 and the unknown key `ab`, but may mean the user `relay`
    // with the password `12?ab=c`.
    let has_user_or_database =
        ["user", "dbname"].iter().any(|key| effective_value(pairs, key).is_some());
    (has_user_or_database && !follows_secret && looks_like_parameter_name(key)).then_some(key)
}

/// Returns whether `pairs` are meant for libpq: they name a host, use only libpq's keys, and have
/// no semicolon in the host or the port. The last rule excludes a .NET string such as `host=db;
/// port=5432`, which libpq's syntax would read as the host `db;`.
fn is_libpq(pairs: &Pairs) -> bool {
    let is_valid = |(key, value): &(String, String)| {
        is_libpq_key(key) && !(matches!(&**key, "host" | "port") && value.contains(';'))
    };
    effective_value(pairs, "host").is_some() && pairs.iter().all(is_valid)
}

fn is_secret(key: &str) -> bool {
    matches!(key, "password" | "sslpassword")
}

/// Text that is longer than this is not taken for a parameter name.
const MAX_NAME_BYTES: usize = 40;

fn looks_like_parameter_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | ' ');
    (1..=MAX_NAME_BYTES).contains(&text.len()) && text.chars().all(is_allowed)
}

/// Returns the last value of `key`, which overrides any earlier ones.
pub(super) fn effective_value<'a>(pairs: &'a [(String, String)], key: &str) -> Option<&'a str> {
    pairs.iter().rfind(|(known, _)| known == key).map(|(_, value)| value.as_str())
}

/// Removes every pair with `key`, and returns the value that was in effect.
fn take_value(pairs: &mut Pairs, key: &str) -> Option<String> {
    let value = effective_value(pairs, key).map(str::to_owned);
    pairs.retain(|(known, _)| known != key);
    value
}
