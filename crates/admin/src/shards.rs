//! Reads the stored state of a set of shards, and the server's replication slots, for `pgoutbox
//! status`. Both come from the database, so no relay needs to be running.

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres::monitor::{SlotStatistics, read_slots};
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_store::shards;
use pgoutbox_postgres_store::shards::members::SetStatus;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use super::connection;

/// Returns the set's status, and the number of parked events of each shard, in shard order.
#[boxed]
pub async fn overview(config: &Config<PostgresConfig>) -> Result<(SetStatus, Vec<u64>), Failure> {
    let session =
        connection::open_for_state(config, &Settings::from_config(config)?, "pgoutbox status")
            .await?;
    // This reads the set's stored shards, and fails if their number does not fit the configuration.
    let members = shards::verify_count(&session, &config.source).await?;
    let Some(status) = members.status() else {
        return Err(shards::missing_state_failure(&session, &config.source).await);
    };

    let mut parked = Vec::new();
    for shard in config.all_shards() {
        let slot = shard.source.slot.unwrap_or_default();
        let parked_count = relays::undelivered_events(&session, &slot).await?;
        parked.push(parked_count);
    }
    Ok((status, parked))
}

/// Returns the statistics of the server's replication slots, or `None` if reading them fails or
/// times out.
#[boxed]
pub async fn slot_statistics(config: &Config<PostgresConfig>) -> Option<Vec<SlotStatistics>> {
    let read = async { read_slots(&Settings::from_config(config).ok()?).await.ok() };
    tokio::time::timeout(std::time::Duration::from_secs(5), read).await.ok().flatten()
}
