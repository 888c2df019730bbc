//! Locates the HTTP endpoint of a running relay and fetches its status, for commands such as
//! `status`, `wait` and `parked`.

use serde::Deserialize;
use serde_json::Value;

use super::{local_connect_address, prompt};
use crate::config::{Config, HttpTls, SourceConfig};
use crate::net::http_client::{HttpError, RelayPeer};
use crate::primitives::advice::RUN;
use crate::primitives::failure::Failure;
use crate::service::status::{SourceIdentity, StatusSnapshot};

/// Returns a client for the relay at `url`. It uses the TLS settings of `config`, or the defaults
/// if there is none.
pub(super) fn relay_at_url(url: &str, config: Option<&Config>) -> Result<RelayPeer, Failure> {
    let tls = config.and_then(|it| it.http_tls.as_ref()).map_or_default(HttpTls::client_settings);
    Ok(RelayPeer { url: validate_url(url)?, credentials: None, tls })
}

/// Returns a client for the relay at this configuration's `http.listen` address. Fails if that is
/// `off`.
pub(super) fn configured_relay(config: &Config) -> Result<RelayPeer, Failure> {
    match config.http_listen {
        Some(listen) => relay_at_url(
            &format!("{}://{}", config.http_scheme(), local_connect_address(listen)),
            Some(config),
        ),
        None => Err(Failure::configuration("cannot query the relay: `http.listen` is `off`")
            .fix("set `http.listen` and restart the relay")),
    }
}

/// Checks that the value of `--relay` is an HTTP or HTTPS URL, and returns it without trailing
/// slashes.
fn validate_url(url: &str) -> Result<String, Failure> {
    if ["http://", "https://"].iter().any(|scheme| url.starts_with(scheme)) {
        return Ok(url.trim_end_matches('/').to_owned());
    }
    // Do not print a value that looks like a database's connection string, because it may contain a
    // password.
    let shown = if url.contains(['@', '=']) { String::new() } else { format!(" `{url}`") };
    let message = format!("the relay's address{shown} does not begin with `http://` or `https://`");
    Err(Failure::configuration(message)
        .fix("use a full URL, such as `--relay http://127.0.0.1:7432`"))
}

/// Whether one of `urls`, the values of `--relay`, is not an HTTP address.
pub(super) fn has_invalid_url(urls: &[String]) -> bool {
    urls.iter().any(|url| validate_url(url).is_err())
}

/// Warns if one of `urls`, the values of `--relay`, is not an HTTP address. Its alias `--url` names
/// a database in other commands, so the warning says which database this command uses.
pub(super) fn warn_of_database_url(urls: &[String], config: &Config, skips_countdown: bool) {
    if !has_invalid_url(urls) {
        return;
    }
    let database = match &config.source {
        SourceConfig::Postgres(_) => SourceIdentity::of(config)
            .and_then(|source| source.database)
            .map_or_else(|| "the database".to_owned(), |name| format!("the database `{name}`")),
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => format!("the keyspace `{}`", source.keyspace),
    };
    // The URL is not repeated, because a database URL can contain a password.
    let warning = format!(
        "`--relay` (or `--url`) is ignored, because it is not the relay's HTTP address. This \
         command uses {database} of the configuration, which `-c FILE` selects"
    );
    prompt::warn_and_count_down(&warning, skips_countdown);
}

/// Fetches `/status`. Returns both the complete JSON document, and the parsed fields that this
/// version knows.
pub(super) async fn fetch_status(peer: &RelayPeer) -> Result<(Value, StatusSnapshot), Failure> {
    let url = &peer.url;
    let response = peer.get("/status").await.map_err(|error| request_failure(url, error))?;
    let wrong_address_fix = "check that the URL is a relay's `http.listen` address";
    if !response.status().is_success() {
        let message = format!("`{url}/status` returned {}", response.status());
        return Err(Failure::definite(message).fix(wrong_address_fix));
    }

    let parsed = serde_json::from_slice::<Value>(response.body())
        .and_then(|document| Ok((StatusSnapshot::deserialize(&document)?, document)));
    let (status, document) = parsed.map_err(|error| {
        Failure::definite(format!(
            "`{url}/status` did not return a relay status that this version can read"
        ))
        .cause(error)
        .fix(wrong_address_fix)
    })?;
    Ok((document, status))
}

/// Converts the error of a request to the relay at `url` into a failure with a fix.
pub(super) fn request_failure(url: &str, error: HttpError) -> Failure {
    let message = match error {
        HttpError::Tls(failure) => {
            return failure.fix(
                "use the relay's own `http.tls.cert_file`, or set `http.tls.ca_file` and a `--relay` that its \
                 certificate names; after a rotation, check in the relay's log that it accepted the new files",
            );
        }
        HttpError::Connect(_) => format!("the relay at `{url}` is not running or is unreachable"),
        _ => format!("the relay at `{url}` is not responding"),
    };
    Failure::transient(message)
        .cause(error)
        .fix(format!(
            "start its service, or `{RUN}` if it has none; or specify its address: `--relay http://HOST:PORT`"
        ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_without_an_http_scheme_is_rejected_without_printing_a_password() {
        assert_eq!(validate_url("http://one:7432/").unwrap(), "http://one:7432");
        let failure = validate_url("one:7432").unwrap_err();
        assert!(failure.to_string().contains("address `one:7432`"), "{failure}");
        assert!(
            !validate_url("postgres://me:hunter2@db").unwrap_err().to_string().contains("hunter2")
        );
    }
}
