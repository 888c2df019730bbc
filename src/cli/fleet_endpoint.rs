//! Reaches the supervisor of a directory of relays over HTTP, for `status`, `reload` and `drop`.

use std::path::Path;
use std::time::Duration;

use pgoutbox_config::{FLEET_FILE, FleetConfig, HttpTls};
use pgoutbox_net::http_client::RelayPeer;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::show_duration;
use pgoutbox_service::fleet_status::FleetStatus;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::endpoint::{fetch_status_document, parse_fleet_status, relay_at_url};
use super::local_connect_address;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a client for the supervisor at `url`, the value of `--relay`, or else at the
/// `http.listen` of `config`.
pub(super) fn supervisor_peer(
    config: &FleetConfig,
    url: Option<&str>,
) -> Result<RelayPeer, Failure> {
    let url = match (url, config.http_listen) {
        (Some(url), _) => url.to_owned(),
        (None, Some(listen)) => {
            format!("{}://{}", config.http_scheme(), local_connect_address(listen))
        }
        (None, None) => {
            return Err(Failure::configuration("cannot query the relays: `http.listen` is `off`")
                .fix(format!("set `http.listen` in `{FLEET_FILE}`, and restart them")));
        }
    };
    let tls = config.http_tls.as_ref().map_or_default(HttpTls::client_settings);
    Ok(RelayPeer { tls, ..relay_at_url(&url, /* config */ None)? })
}

/// Fetches a supervisor's `/status`, and returns it both as raw JSON and in parsed form.
pub(super) async fn fetch_fleet_status(peer: &RelayPeer) -> Result<(Value, FleetStatus), Failure> {
    let document = fetch_status_document(peer).await?;
    let Some(status) = parse_fleet_status(&document) else {
        let message = format!("`{}` answers, but not for a directory of relays", peer.url);
        return Err(Failure::fixable(message).fix(other_listener_fix()));
    };
    Ok((document, status))
}

/// Returns the fix for when something else listens at a directory's address.
pub(super) fn other_listener_fix() -> String {
    format!(
        "give the directory its own `http.listen` in `{FLEET_FILE}`, or specify the address: \
         `--relay http://HOST:PORT`"
    )
}

/// Returns whether `status` names `directory`, by any path.
pub(super) fn is_of_directory(status: &FleetStatus, directory: &Path) -> bool {
    match (Path::new(&status.directory).canonicalize(), directory.canonicalize()) {
        (Ok(reported), Ok(expected)) => reported == expected,
        _ => false,
    }
}

/// Polls for up to `limit`, and returns the first status that meets `condition`. `awaited`
/// completes the words "waiting for" in the failure.
pub(super) async fn wait_for_fleet_status(
    peer: &RelayPeer,
    limit: Duration,
    awaited: &str,
    condition: impl Fn(&FleetStatus) -> bool,
) -> Result<FleetStatus, Failure> {
    let mut last_failure = None;
    let poll_until_met = Box::pin(async {
        loop {
            match fetch_fleet_status(peer).await {
                Ok((_document, status)) if condition(&status) => return status,
                answer => last_failure = answer.err(),
            }
            sleep(POLL_INTERVAL).await;
        }
    });
    if let Ok(status) = timeout(limit, poll_until_met).await {
        return Ok(status);
    }
    let reason = last_failure.map_or_default(|failure| format!(": {failure}"));
    let message = format!("timed out after {} waiting for {awaited}{reason}", show_duration(limit));
    Err(Failure::transient(message).fix("read the outcome in the log of the relays"))
}
