//! Delays the backfill of a *successor*, a new table that has taken the name of its *predecessor*.
//!
//! The slot may still have undelivered rows of the predecessor. The successor's backfill would
//! overtake them, because a backfill runs before the stream continues.
//!
//! A backfill starts once its extent is stored. The tracker therefore *withholds* the successor's
//! extent until the stream is settled up to the successor's first row, or past the migration that
//! replaced the table.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::sync::Arc;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::lsn::Lsn;

use super::{ReaderProgress, SurveyOutcome};

#[derive(Debug, Default)]
pub(super) struct Successors {
    /// The successors that await a backfill, by OID.
    tables: BTreeMap<u32, Successor>,
    /// The OIDs of the successors whose extent is withheld.
    withheld: BTreeSet<u32>,
}

#[derive(Debug)]
struct Successor {
    table: Arc<Table>,
    predecessor: u32,
    /// Whether the predecessor is configured under its new name, and has a backfill of its own to
    /// run first.
    follows_backfill: bool,
    /// A WAL position after the migration that replaced the table. It is `None` until the
    /// successor's survey has finished.
    replaced_before: Option<Lsn>,
}

impl Successors {
    /// Finds the successors among the pinned tables.
    pub(super) fn plan(&mut self, source: &PostgresConfig, state: &State, catalog: &Catalog) {
        let earlier = std::mem::take(&mut self.tables);
        let will_backfill = |table: &Table| state.plan_for(source, catalog, table).will_backfill();
        for table in catalog.tables.values() {
            if let Some(predecessor) = state.predecessor_of(table.oid)
                && will_backfill(table)
            {
                let configured = catalog.tables.get(&predecessor);
                let successor = Successor {
                    table: Arc::clone(table),
                    predecessor,
                    follows_backfill: configured.is_some_and(|it| will_backfill(it)),
                    replaced_before: earlier.get(&table.oid).and_then(|it| it.replaced_before),
                };
                self.tables.insert(table.oid, successor);
            }
        }
    }

    /// Decides which extents to withhold, given that all events before `settled` are settled.
    /// `wal_end` must have been read after the finished surveys began.
    pub(super) fn withhold_extents(
        &mut self,
        outcomes: &[(Arc<Table>, SurveyOutcome)],
        reader_progress: &ReaderProgress,
        settled: Lsn,
        wal_end: Lsn,
    ) {
        // If the reader has stopped at a successor's row and all earlier events are settled, the
        // stream is past the migration. That successor and its predecessors need not wait.
        let reached = match reader_progress.gated_relation {
            Some(relation) if reader_progress.last_event_end <= settled => self.lineage(relation),
            _ => BTreeSet::new(),
        };

        self.withheld.clear();
        for (table, outcome) in outcomes {
            if let SurveyOutcome::Extent(extent) = outcome
                && let Some(successor) = self.tables.get_mut(&table.oid)
            {
                let replaced_before = *successor.replaced_before.get_or_insert(wal_end);
                let is_backlog_settled = replaced_before <= settled || reached.contains(&table.oid);
                // An extent without rows leaves all rows to the slot, which has them in order.
                let may_overtake_slot = !is_backlog_settled && !extent.is_empty();
                if may_overtake_slot || successor.follows_backfill {
                    self.withheld.insert(table.oid);
                }
            }
        }
    }

    pub(super) fn is_withheld(&self, oid: u32) -> bool {
        self.withheld.contains(&oid)
    }

    /// Returns the OIDs of the withheld tables and their partitions.
    pub(super) fn withgated_relations(&self) -> BTreeSet<u32> {
        let withheld = self.tables.values().filter(|it| self.is_withheld(it.table.oid));
        withheld.flat_map(|it| &it.table.member_oids).copied().collect()
    }

    /// Returns the OIDs of the successor to which `relation` belongs, and of the earlier successors
    /// with its name. A row of `relation` follows all the migrations that gave them that name.
    fn lineage(&self, relation: u32) -> BTreeSet<u32> {
        let newest = self.tables.values().find(|it| it.table.member_oids.contains(&relation));
        // The limit ends the iteration even if the predecessors form a cycle.
        iter::successors(newest, |it| self.tables.get(&it.predecessor))
            .take(self.tables.len())
            .map(|it| it.table.oid)
            .collect()
    }
}
