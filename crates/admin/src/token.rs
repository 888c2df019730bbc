//! Reads the token that a relay has stored, with which commands use its HTTP endpoint.

use pgoutbox_config::SourceConfig;
use pgoutbox_postgres_client::{Settings, connect};
use pgoutbox_postgres_store::extra_row::token;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::instances::StoredToken;

/// Returns the token in the database of `source`, or `None` if no relay has stored one there.
#[boxed]
pub async fn read_stored_token(source: &SourceConfig) -> Result<Option<StoredToken>, Failure> {
    match source {
        SourceConfig::Postgres(source) => {
            let session = connect(&Settings::from_source(source)?, "pgoutbox token").await?;
            token::read(&session, source).await
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => {
            use pgoutbox_cassandra::store::registry::Registry;
            use pgoutbox_cassandra::store::token;

            let client = pgoutbox_cassandra::client::Client::connect(source).await?;
            let registry = Registry::new(&client, source);
            if registry.group(&source.group).await?.is_none() {
                return Ok(None);
            }
            token::read(&registry, &registry.require_group(source).await?).await
        }
    }
}
