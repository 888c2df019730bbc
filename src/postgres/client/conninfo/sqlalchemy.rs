//! SQLAlchemy's URLs, `postgresql+DRIVER://`.

use super::url::{self, Url};
use super::{ConninfoError, Pairs};
use crate::postgres::client::settings::is_key;

/// They tune asyncpg or psycopg.
const IGNORED: [&str; 4] = [
    "async_fallback",
    "prepare_threshold",
    "prepared_statement_cache_size",
    "statement_cache_size",
];

/// `rest` follows `://`.
pub(super) fn pairs(rest: &str) -> Result<Pairs, ConninfoError> {
    let is_parameter = |key: &str| is_key(key) || key == "ssl" || IGNORED.contains(&key);
    let Url { mut pairs, query } = Url::split(rest, is_parameter)?;
    let mut hosts = Vec::new();
    for parameter in query {
        let Some((key, value)) = url::pair(&parameter.replace('+', " "))? else { continue };
        match &*key {
            "host" => hosts.push(value),
            // asyncpg's name.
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

/// Several servers are written as `host=a:5432&host=b:5433`.
fn with_hosts(mut pairs: Pairs, hosts: &[String]) -> Result<Pairs, ConninfoError> {
    match hosts {
        [] => {}
        [host] if host.matches(':').count() != 1 || host.starts_with('/') => {
            pairs.push(("host".to_owned(), host.clone()));
        }
        hosts => {
            pairs.extend(url::servers(&hosts.join(","))?);
        }
    }
    Ok(pairs)
}
