//! Reads the token that a relay has stored, with which commands use its HTTP endpoint.

use crate::config::SourceConfig;
use crate::postgres::client::{Settings, connect};
use crate::postgres::store::extra_row::token;
use crate::primitives::failure::Failure;
use crate::relay::instances::StoredToken;

/// Returns the token in the database of `source`, or `None` if no relay has stored one there.
pub async fn read_stored_token(source: &SourceConfig) -> Result<Option<StoredToken>, Failure> {
    match source {
        SourceConfig::Postgres(source) => {
            let session = connect(&Settings::from_source(source)?, "pgoutbox token").await?;
            token::read(&session, source).await
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => {
            use crate::cassandra::store::{registry::Registry, token};

            let client = crate::cassandra::client::Client::connect(source).await?;
            let registry = Registry::new(&client, source);
            if registry.group(&source.group).await?.is_none() {
                return Ok(None);
            }
            token::read(&registry, &registry.require_group(source).await?).await
        }
    }
}
