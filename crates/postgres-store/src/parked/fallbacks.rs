//! Keeps the copies that a backfill replaces, in case their rows are deleted before it reads them.
//!
//! Such a *fallback* is assigned to no real sink, and belongs to no queue, so the backfill's events
//! do not wait for it. The next session deletes it if its row was sent. Otherwise rerouting gives
//! it its sink back, which earlier releases do too.

use std::collections::HashSet;

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use super::EpochClaim;

/// An SQL literal for the `sink` of a fallback. No configured sink can have this name.
const FALLBACK_SINK_SQL: &str = "'(backfill)'";

/// What [`EpochClaim::remove_copies`] does with the copies that it takes out of their queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyRemoval {
    Delete,
    KeepAsFallback,
    /// Leaves them in their queues, but fails for the same reasons as a removal.
    DryRun,
}

impl CopyRemoval {
    /// Returns the statement without its `WHERE` clause.
    pub(super) fn statement_sql(self) -> String {
        match self {
            Self::Delete | Self::DryRun => "DELETE FROM pgoutbox.parked".to_owned(),
            Self::KeepAsFallback => {
                format!("UPDATE pgoutbox.parked SET sink = {FALLBACK_SINK_SQL}")
            }
        }
    }
}

/// Returns an SQL condition for the stored events that are fallbacks. It is never NULL.
pub(super) fn is_fallback_sql() -> String {
    format!("(fate = 'parked' AND sink IS NOT DISTINCT FROM {FALLBACK_SINK_SQL})")
}

impl EpochClaim {
    #[boxed]
    pub async fn tables_with_fallbacks(
        &self,
        session: &SqlSession,
    ) -> Result<HashSet<TableName>, Failure> {
        self.tables_where(session, &is_fallback_sql()).await
    }

    /// Deletes the fallbacks whose rows exist and meet the SQL condition `was_sent`.
    ///
    /// A row that is gone may not have been sent, so its fallback stays. So do the later fallbacks
    /// of its key, which would otherwise end on that older event.
    pub async fn delete_sent_fallbacks(
        &self,
        session: &SqlSession,
        table: &Table,
        was_sent: &str,
    ) -> Result<(), Failure> {
        // `is_head` holds for a fallback if its row and those of all earlier ones of its key were
        // sent. The local commit does not wait for a synchronous standby.
        let sql = format!(
            "SET LOCAL synchronous_commit = local; {}
             DELETE FROM pgoutbox.parked WHERE {} AND {} AND ctid = ANY (ARRAY(
                 SELECT location FROM (
                     SELECT location, key, is_copy,
                            bool_and(is_copy) OVER (PARTITION BY key ORDER BY commit_lsn, ordinal) AS is_head
                     FROM matched WHERE {}) AS fallbacks
                 WHERE is_head OR (is_copy AND key IS NULL)))",
            self.matching_cte_sql(table, &table.name, was_sent),
            table.has_same_oid_sql(),
            self.lock_epoch_sql(),
            is_fallback_sql()
        );
        session.execute("deleting the parked events of a backfill", Limits::SCAN, &sql).await
    }
}
