//! Locates the HTTP endpoint of a running relay and fetches its status, for commands such as
//! `status`, `wait` and `parked`.

use hyper::StatusCode;
use pgoutbox_config::{Config, HttpTls, SourceConfig};
use pgoutbox_net::http_client::{HttpError, RelayPeer, encode_url_component};
use pgoutbox_primitives::advice::RUN;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::control::ParkedError;
use pgoutbox_service::fleet_status::FleetStatus;
use pgoutbox_service::status::{SourceIdentity, StatusSnapshot};
use serde::Deserialize;
use serde_json::Value;

use super::config_args::add_name_fix;
use super::{local_connect_address, prompt};

/// What separates the address of a directory's supervisor from the name of one of its relays.
const MEMBER_PATH_PREFIX: &str = "/relays/";

const WRONG_ADDRESS_FIX: &str = "check that the URL is a relay's `http.listen` address";

/// Returns a client for the relay at `url`. It uses the TLS settings of `config`, or the defaults
/// if there is none. For a relay in a directory, `url` may be the supervisor's address.
pub(super) fn relay_at_url(url: &str, config: Option<&Config>) -> Result<RelayPeer, Failure> {
    let tls = config.and_then(|it| it.http_tls.as_ref()).map_or_default(HttpTls::client_settings);
    let path = config.map_or_default(Config::http_path);
    Ok(RelayPeer { url: with_member_path(&validate_url(url)?, &path), credentials: None, tls })
}

/// Returns the path at which a supervisor serves the relay `name`.
pub(super) fn member_path(name: &str) -> String {
    format!("{MEMBER_PATH_PREFIX}{}", encode_url_component(name))
}

/// Appends `path`, which is a [`member_path`] or empty, unless `url` already selects a relay.
pub(super) fn with_member_path(url: &str, path: &str) -> String {
    if supervisor_url(url).is_some() { url.to_owned() } else { format!("{url}{path}") }
}

/// Returns `url` without its [`member_path`], or `None` if it does not end in one.
pub(super) fn supervisor_url(url: &str) -> Option<&str> {
    let (supervisor, name) = url.rsplit_once(MEMBER_PATH_PREFIX)?;
    // In `http://relays/outbox`, the word is the host.
    (!name.contains('/') && !supervisor.ends_with('/')).then_some(supervisor)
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
    let document = fetch_status_document(peer).await?;
    if let Some(fleet) = parse_fleet_status(&document) {
        let names = Vec::from_iter(fleet.relays.into_iter().map(|relay| relay.name));
        let message = format!("`{url}` serves a directory of relays");
        let fix = format!("specify that directory with `-c`, and {}", add_name_fix(&names));
        return Err(Failure::configuration(message).fix(fix));
    }
    let status =
        StatusSnapshot::deserialize(&document).map_err(|error| unreadable_status(url, error))?;
    Ok((document, status))
}

/// Fetches `/status` from a relay or from the supervisor of a directory.
pub(super) async fn fetch_status_document(peer: &RelayPeer) -> Result<Value, Failure> {
    let url = &peer.url;
    let response = peer.get("/status").await.map_err(|error| request_failure(url, error))?;
    let code = response.status();
    if code.is_success() {
        return serde_json::from_slice(response.body())
            .map_err(|error| unreadable_status(url, error));
    }

    // A supervisor says why it cannot forward the request.
    if supervisor_url(url).is_some()
        && matches!(code, StatusCode::NOT_FOUND | StatusCode::SERVICE_UNAVAILABLE)
        && let Ok(error) = serde_json::from_slice::<ParkedError>(response.body())
    {
        return Err(error.into_failure());
    }
    Err(Failure::definite(format!("`{url}/status` returned {code}")).fix(WRONG_ADDRESS_FIX))
}

/// Parses a response of `/status`, if it is that of a supervisor.
pub(super) fn parse_fleet_status(document: &Value) -> Option<FleetStatus> {
    FleetStatus::deserialize(document).ok().filter(|status| status.fleet)
}

fn unreadable_status(url: &str, error: serde_json::Error) -> Failure {
    let message =
        format!("`{url}/status` did not return a relay status that this version can read");
    Failure::definite(message).cause(error).fix(WRONG_ADDRESS_FIX)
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
    fn a_relay_is_added_to_the_address_of_its_supervisor_once() {
        let path = member_path("acme");
        for (url, expected) in [
            ("http://one:7432", "http://one:7432/relays/acme"),
            ("http://one:7432/relays/acme", "http://one:7432/relays/acme"),
            ("http://relays/outbox", "http://relays/outbox/relays/acme"),
        ] {
            assert_eq!(with_member_path(url, &path), expected);
        }
    }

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
