//! Daily partitions: the functions by which the relay looks after them, and the first of them.

use crate::postgres::setup::script::{partition_grants, partitions_sql};
use super::Init;
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::postgres::retention::Days;
use crate::primitives::failure::Failure;

/// What a partition's name has more than its table's: `_20260131`.
const SUFFIX: usize = 9;

// `pgoutbox drop` leaves the partitions and takes the functions: their names tell that a table had them.
const PARTITIONED: &str = "\
SELECT root.relkind = 'p',
       coalesce(bool_or(leaf.relname::text = root.relname || '_default')
                AND bool_or(leaf.relname ~ '_[0-9]{8}$' AND left(leaf.relname::text, -9) = root.relname), false)
FROM pg_class AS root
LEFT JOIN pg_inherits ON inhparent = root.oid
LEFT JOIN pg_class AS leaf ON leaf.oid = inhrelid
WHERE root.oid = to_regclass($1)
GROUP BY root.oid";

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
        let (config, settings, session) =
            (self.context.config, self.context.settings, self.context.session);
        for config in publication::tables(session, &config.source).await? {
            let table = TableName::from(&config);
            if Days::lacking(session, &table).await?.is_none() {
                let doing = format!("inspecting table `{table}`");
                let row = session.query_one(&doing, PARTITIONED, &[&table.sql()]).await?;
                let (is_partitioned, is_daily): (bool, bool) = (row.get(0), row.get(1));
                if self.plan.partitioned && !is_partitioned {
                    let stays = "already exists and is not partitioned; `--partitioned` applies only to \
                         new tables";
                    self.say("warning", &format!("table {table}: {stays}"))?;
                }
                let wants_days = is_daily || self.plan.partitioned && is_partitioned;
                if !wants_days {
                    continue;
                }
                let sql = format!("BEGIN; {} COMMIT", partitions_sql(&config));
                session.batch("creating functions in `pgoutbox`", &sql).await?;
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
