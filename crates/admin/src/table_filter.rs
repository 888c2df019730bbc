//! Refuses a `--table` that names an unknown table, so that a typo is not mistaken for a table
//! without events.

use pgoutbox_config::Config;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::parked::{ParkedFilter, ParkedState};

use super::parked::ParkedTable;

/// Fails unless the table `name` is configured or has stored events, which outlive their table.
/// [`ParkedTable::open`] explains `refresh`, which a configured table does not need.
pub async fn require_known_table(
    config: &Config,
    name: &str,
    refresh: impl Future<Output = ()>,
) -> Result<(), Failure> {
    if config.source.has_table(name) {
        return Ok(());
    }
    let store = Box::pin(ParkedTable::open(config, refresh)).await?;
    let filter = ParkedFilter { table: Some(name.to_owned()), ..ParkedFilter::default() };
    let stored = store.find(&filter, &ParkedState::ALL, /* after */ None, /* limit */ 1).await?;
    if stored.is_empty() { Err(unknown_table_failure(name)) } else { Ok(()) }
}

pub fn unknown_table_failure(name: &str) -> Failure {
    Failure::configuration(format!("the relay reads no table `{name}`"))
        .fix("name a configured table as `schema.table`")
}
