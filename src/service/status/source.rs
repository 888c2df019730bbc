//! The part of `/status` by which a command recognizes the relay of its configuration file.

use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::postgres::client::Settings;

/// What a PostgreSQL relay is configured to read. A relay's `name` is not enough, because many keep the default.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SourceIdentity {
    /// `host:port/dbname`, without credentials.
    pub database: Option<String>,
    /// The value of `source.postgres.slot`, which also names a polling relay and a set of shards.
    pub slot: Option<String>,
}

impl SourceIdentity {
    /// `None` for another kind of source.
    pub fn of(config: &Config) -> Option<Self> {
        let source = config.source.postgres()?;
        let settings = Settings::parse(source.url.expose(), None).ok();
        Some(Self {
            database: settings.map(|settings| settings.to_string()),
            slot: source.sharding.set.clone(),
        })
    }
}
