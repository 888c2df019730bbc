//! Identifies a relay's source in `/status`. A command compares this with its own configuration
//! file, to check that it has reached the right relay.

use pgoutbox_config::{Config, SourceConfig};
use pgoutbox_postgres_client::Settings;
use serde::{Deserialize, Serialize};

/// What a PostgreSQL relay is configured to read. A relay's `name` is not enough, because many keep
/// the default.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SourceIdentity {
    /// The database as `host:port/dbname`, without credentials. It is `None` if the URL cannot be
    /// parsed.
    pub database: Option<String>,
    /// The value of `source.postgres.slot`. A polling relay has no slot, but stores its state
    /// under this name.
    pub slot: Option<String>,
}

impl SourceIdentity {
    /// Returns the identity of the configured source, or `None` if that is not PostgreSQL.
    pub fn of(config: &Config) -> Option<Self> {
        Self::of_source(&config.source)
    }

    pub fn of_source(source: &SourceConfig) -> Option<Self> {
        let source = source.postgres()?;
        let password = None;
        let settings = Settings::parse(source.url.expose(), password).ok();
        Some(Self {
            database: settings.map(|settings| settings.to_string()),
            // `set_name` is the slot's name as configured, without the suffix that each shard
            // appends. Unsharded relays have it too.
            slot: source.sharding.set_name.clone(),
        })
    }
}
