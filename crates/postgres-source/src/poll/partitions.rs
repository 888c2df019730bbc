//! Records which partitions the poller has read in a round.
//!
//! A partition whose name matches a configured table pattern becomes an outbox table of its own
//! when it is detached. It then inherits the progress of the last round that read it, so that its
//! rows are neither skipped nor sent again.

use std::collections::BTreeSet;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;

use super::poller::Poller;

impl Poller {
    /// Records which matching partitions are still attached, and so were read with their table.
    /// This must run after a round's last read, and before its progress is recorded.
    pub(super) async fn record_partitions(&mut self, session: &SqlSession) -> Result<(), Failure> {
        // Build two parallel lists of OIDs. `members` has each partition whose name matches a
        // configured pattern, and `roots` has the outbox table to which that partition
        // belonged when the catalog was read.
        let (roots, members): (Vec<u32>, Vec<u32>) = (self.catalog.tables.values())
            .flat_map(|table| table.matching_partitions.iter().map(|&member| (table.oid, member)))
            .unzip();
        let attached = attached_partitions(session, &roots, &members).await?;
        // Each table's entry in the stored state lists its matching partitions.
        // `changed_partitions` returns the new list if it differs.
        let ledger = &mut self.feed.ledger;
        for (&oid, table) in &self.catalog.tables {
            if let Some(partitions) = ledger.state.changed_partitions(table, &attached) {
                ledger.record(move |state| {
                    state.edit_entry(oid, |entry| entry.partitions.clone_from(&partitions));
                });
            }
        }
        Ok(())
    }
}

/// Returns the partition OIDs in `members` that still belong to the table at the same index in
/// `roots`. It takes no lock. Like a query of the root table, it omits a partition as soon as
/// `DETACH CONCURRENTLY` has started.
async fn attached_partitions(
    session: &SqlSession,
    roots: &[u32],
    members: &[u32],
) -> Result<BTreeSet<u32>, Failure> {
    if members.is_empty() {
        return Ok(BTreeSet::new());
    }
    let sql = format!(
        "SELECT member FROM unnest(ARRAY{roots:?}::oid[], ARRAY{members:?}::oid[]) AS known (root, member)
         WHERE root IN (SELECT relid::oid FROM pg_partition_ancestors(member))"
    );
    let rows = session.query("checking for detached partitions", &sql, &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
