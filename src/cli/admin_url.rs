//! Warns an operator whose administrator URL leads to another server than the configured one.
//!
//! `init`, `drop`, `recover` and `reshard` call this first, because their `--url` replaces the
//! configured connection.

use pgoutbox_admin::other_server_warning;
use pgoutbox_config::{Config, PostgresConfig, Secret};

use super::prompt;

/// Prints a warning if `url`, the value of `--url`, is given and leads to another server than the
/// configuration does.
pub(super) async fn warn_of_other_server(
    config: &Config<PostgresConfig>,
    url: Option<&Secret>,
    skips_countdown: bool,
) {
    let Some(url) = url else { return };
    if let Some(warning) = other_server_warning(config, url).await {
        prompt::warn_and_count_down(&warning, skips_countdown);
    }
}
