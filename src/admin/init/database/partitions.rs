//! Daily partitions: the functions by which the relay looks after them, and the first of them.

use super::Init;
use crate::postgres::jobs::retention::Days;
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::postgres::setup::live::{self, Partitioning};
use crate::postgres::setup::statements::partition_grants;
use crate::primitives::failure::Failure;

/// What a partition's name has more than its table's: `_20260131`.
const SUFFIX: usize = 9;

/// PostgreSQL cuts longer names.
pub(super) fn has_room(table: &TableName) -> Result<(), Failure> {
    if table.table.len() + SUFFIX <= 63 {
        return Ok(());
    }
    let message = format!("table name `{table}` is too long for daily partitions");
    Err(Failure::configuration(message).fix("use a name of at most 54 bytes"))
}

impl Init<'_> {
    /// For each table that is in daily partitions, or is to be.
    pub(super) async fn partitions(&mut self) -> Result<(), Failure> {
        let config = self.context.config;
        let settings = self.context.settings;
        let session = self.context.session;
        for config in publication::tables(session, &config.source).await? {
            let table = TableName::from(&config);
            if Days::lacking(session, &table).await?.is_none() {
                let found @ Partitioning { is_partitioned, is_daily, .. } =
                    live::partitioning(session, &table).await?;
                if self.options.partitioned && !is_partitioned {
                    let stays = "already exists and is not partitioned; `--partitioned` applies only to \
                         new tables";
                    self.say("warning", &format!("table {table}: {stays}"))?;
                }
                let wants_days = is_daily || self.options.partitioned && is_partitioned;
                if !wants_days {
                    found.warning(&table).iter().try_for_each(|it| self.warn(it))?;
                    continue;
                }
                live::create_partition_functions(session, &config).await?;
                self.say("created", &format!("partition maintenance functions for {table}"))?;
            }
            self.grant(partition_grants(&config, settings)).await?;
            for name in Days::make(session, &table).await? {
                self.say("created", &format!("partition {name}"))?;
            }
        }
        Ok(())
    }
}
