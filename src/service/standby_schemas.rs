//! Keeps a standby's schemas current. After a takeover, events must not be encoded with a version that the active relay had left behind.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use crate::config::{Config, RouteConfig};
use crate::net::registry::{self, LoadedSchemas};
use crate::primitives::sabotage;
use crate::relay::report::state::{RelayStatus, State};

const INTERVAL: Duration = Duration::from_secs(10);

/// Returns when the registry has a version that this relay lacks. It polls in standby, and once more after a takeover.
pub(super) async fn outdated(
    config: &Config,
    status: &Receiver<RelayStatus>,
    loaded: &OnceLock<LoadedSchemas>,
) {
    if !config.routes.iter().any(RouteConfig::follows_registry) {
        return std::future::pending().await;
    }
    let is_standby = || matches!(status.borrow().state, State::Standby { .. });
    let mut was_standby = false;
    let mut load_time = Duration::ZERO;
    loop {
        was_standby |= is_standby();
        // Many subjects or a slow registry lengthen the interval.
        sleep(INTERVAL.min(sabotage::max_wait()) + load_time * 4).await;
        let began = Instant::now();
        let stands_by = is_standby();
        let Some(loaded) = loaded.get().filter(|_| was_standby || stands_by) else { continue };
        match Box::pin(registry::load(&mut config.routes.clone(), registry::LoadPurpose::Standby))
            .await
        {
            Ok(latest) => {
                if let Some(version) = latest.versions.difference(&loaded.versions).next() {
                    return info!(version, "the schema registry has changed");
                }
            }
            Err(failure) => debug!(%failure, "cannot poll the schema registry"),
        }
        was_standby = stands_by;
        load_time = began.elapsed();
    }
}
