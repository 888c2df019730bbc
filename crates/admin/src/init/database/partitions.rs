//! Implements the step of `init` for outbox tables with daily partitions. It creates the upcoming
//! partitions, and the SQL functions through which the relay later creates and drops partitions.

use pgoutbox_postgres::setup::live::{self, Partitioning};
use pgoutbox_postgres::setup::statements::partition_grants;
use pgoutbox_postgres_jobs::retention::MissingPartitions;
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::failure::Failure;

use super::Init;

/// The length of the date that a partition's name appends to its table's name, as in `_20260131`.
const DATE_SUFFIX_BYTES: usize = 9;

/// PostgreSQL truncates longer names.
const MAX_IDENTIFIER_BYTES: usize = 63;

/// Fails if the table's name leaves no room for the date suffix of its partitions.
pub(super) fn check_name_length(table: &TableName) -> Result<(), Failure> {
    if table.table.len() + DATE_SUFFIX_BYTES <= MAX_IDENTIFIER_BYTES {
        return Ok(());
    }
    let message = format!("table name `{table}` is too long for daily partitions");
    Err(Failure::configuration(message).fix("use a name of at most 54 bytes"))
}

impl Init<'_> {
    /// Sets up each table that already has daily partitions, and with `--partitioned`, each
    /// partitioned table.
    pub(super) async fn ensure_daily_partitions(&mut self) -> Result<(), Failure> {
        let config = self.context.config;
        let settings = self.context.settings;
        let session = self.context.session;
        for table_config in publication::configured_tables(session, &config.source).await? {
            let table = TableName::from(&table_config);
            // `find` returns `None` if the table lacks the functions.
            let has_maintenance_functions =
                MissingPartitions::find(session, &table).await?.is_some();
            if !has_maintenance_functions {
                // `is_daily` means that the partitions are named like the relay's own.
                let partitioning = live::partitioning(session, &table).await?;
                let Partitioning { is_partitioned, is_daily, .. } = partitioning;
                if self.options.partitioned && !is_partitioned {
                    let warning = "already exists and is not partitioned; `--partitioned` applies only to \
                         new tables";
                    self.report("warning", &format!("table {table}: {warning}"))?;
                }
                let needs_daily_partitions =
                    is_daily || (self.options.partitioned && is_partitioned);
                if !needs_daily_partitions {
                    // Warn if the table has only a default partition, because the relay will not
                    // create any others.
                    if let Some(finding) = partitioning.warning(&table) {
                        self.warn(&finding)?;
                    }
                    continue;
                }
                live::create_partition_functions(session, &table_config).await?;
                self.report("created", &format!("partition maintenance functions for {table}"))?;
            }

            self.grant_missing(partition_grants(&table_config, settings)).await?;
            for name in MissingPartitions::create(session, &table).await? {
                self.report("created", &format!("partition {name}"))?;
            }
        }
        Ok(())
    }
}
