//! Guards the commands whose `--url` replaces the configured connection: `init`, `drop`, `recover` and `reshard`.

use super::prompt;
use crate::admin::other_server_warning;
use crate::config::{Config, PostgresConfig, Secret};

/// Warns and counts down if `url` leads to another server than the configuration does.
pub(super) async fn warn_of_other_server(
    config: &Config<PostgresConfig>,
    url: Option<&Secret>,
    skips_countdown: bool,
) {
    let Some(url) = url else { return };
    if let Some(warning) = Box::pin(other_server_warning(config, url)).await {
        prompt::warn_and_count_down(&warning, skips_countdown);
    }
}
