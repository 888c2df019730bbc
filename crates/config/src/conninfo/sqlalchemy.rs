//! Translates a SQLAlchemy URL, which starts with `postgresql+DRIVER://`, into libpq's keys and
//! values.

use super::keys::is_libpq_key;
use super::url::{self, Url};
use super::{ConninfoError, Pairs};

/// These parameters only tune the Python drivers asyncpg and psycopg.
const IGNORED: [&str; 4] = [
    "async_fallback",
    "prepare_threshold",
    "prepared_statement_cache_size",
    "statement_cache_size",
];

/// Parses `rest`, the part of the URL after `://`.
pub(super) fn parse_pairs(rest: &str) -> Result<Pairs, ConninfoError> {
    // An `@` after the `?` is accepted only if all keys in the query are known; see `Url::split`.
    let is_parameter = |key: &str| is_libpq_key(key) || key == "ssl" || IGNORED.contains(&key);
    let Url { mut pairs, query } = Url::split(rest, is_parameter)?;
    let mut hosts = Vec::new();
    for parameter in query {
        // SQLAlchemy encodes a space as `+`. A parameter with an empty value is skipped.
        let Some((key, value)) = url::parse_parameter(&parameter.replace('+', " "))? else {
            continue;
        };
        match &*key {
            "host" => hosts.push(value),
            // `ssl` is asyncpg's name for `sslmode`, and also accepts `true`.
            "ssl" if !value.eq_ignore_ascii_case("true") => {
                pairs.push(("sslmode".to_owned(), value));
            }
            "ssl" => pairs.push(("sslmode".to_owned(), "verify-full".to_owned())),
            key if IGNORED.contains(&key) => {}
            _ => pairs.push((key, value)),
        }
    }
    with_hosts(pairs, &hosts)
}

/// Adds the query's `host` values to `pairs`, as libpq's `host` and `port` lists. SQLAlchemy writes
/// several servers as `host=a:5432&host=b:5433`.
fn with_hosts(mut pairs: Pairs, hosts: &[String]) -> Result<Pairs, ConninfoError> {
    match hosts {
        [] => {}
        // Only `name:port` has a port to split off. A plain name has no colon, an IPv6 address has
        // several, and a socket path starts with `/`.
        [host] if host.matches(':').count() != 1 || host.starts_with('/') => {
            pairs.push(("host".to_owned(), host.clone()));
        }
        hosts => {
            pairs.extend(url::parse_host_list(&hosts.join(","))?);
        }
    }
    Ok(pairs)
}
