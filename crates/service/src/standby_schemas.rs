//! Polls the schema registry while the relay is a standby, so that the service can reload when
//! there is a new version. After a takeover, events must not be encoded with an older version than
//! the active relay was using.

use std::sync::OnceLock;
use std::time::Duration;

use pgoutbox_config::{Config, RouteConfig};
use pgoutbox_net::registry::{self, LoadedSchemas};
use pgoutbox_primitives::log::{debug, info, warn};
use pgoutbox_primitives::sabotage;
use pgoutbox_relay::status::state::RelayStatus;
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Each wait is extended by this multiple of the last poll's duration, so that many subjects or a
/// slow registry make polls less frequent.
const LOAD_TIME_MULTIPLIER: u32 = 4;

/// Waits until the registry has a version that is missing from `loaded`, the schemas that the relay
/// loads at its start. If no route depends on new versions, it never returns.
///
/// It polls while the relay is a standby, and after a takeover until one poll finds nothing new, to
/// catch a version that was registered just before. `is_poll_due` says that such a poll is still
/// missing. The caller keeps it between calls, because a reload may fail.
pub(super) async fn wait_until_outdated(
    config: &Config,
    status: &Receiver<RelayStatus>,
    loaded: &OnceLock<LoadedSchemas>,
    is_poll_due: &mut bool,
) {
    if !config.routes.iter().any(RouteConfig::follows_registry) {
        return std::future::pending().await;
    }

    let is_standby = |status: &RelayStatus| status.ownership.is_standby();
    let mut status = status.clone();
    let mut has_warned = false;
    let mut load_time = Duration::ZERO;
    loop {
        // Waiting for the ownership also catches a relay that is a standby for less than one
        // interval.
        if !*is_poll_due {
            let has_relay_ended = status.wait_for(is_standby).await.is_err();
            if has_relay_ended {
                return std::future::pending().await;
            }
            *is_poll_due = true;
        }
        // Tests can shorten the interval through `sabotage::max_wait`.
        sleep(POLL_INTERVAL.min(sabotage::max_wait()) + load_time * LOAD_TIME_MULTIPLIER).await;

        let began = Instant::now();
        let is_standby_now = is_standby(&status.borrow());
        // There is nothing to compare with until the relay has loaded its schemas.
        let Some(loaded) = loaded.get() else { continue };

        // `load` stores the schemas in the routes, so give it a copy of them. With `Standby`, it
        // fetches only the latest versions.
        let mut routes = config.routes.clone();
        match Box::pin(registry::load(&mut routes, registry::LoadPurpose::Standby)).await {
            Ok(latest) => {
                if let Some(version) = latest.versions.difference(&loaded.versions).next() {
                    info!(version, "the schema registry has changed");
                    return;
                }
                *is_poll_due = is_standby_now;
            }
            Err(failure) if !is_standby_now && !has_warned => {
                warn!(%failure, "cannot check for new schema versions after the takeover; retrying");
                has_warned = true;
            }
            Err(failure) => debug!(%failure, "cannot poll the schema registry"),
        }
        load_time = began.elapsed();
    }
}
