//! Reads a relay's stored state together with its tables and its slot, and reconciles them in
//! memory. Commands and a starting session thus see the same state. Nothing is written here.

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::slot::{self, SlotInfo};
use pgoutbox_postgres_state::{Repair, State};
use pgoutbox_postgres_table::{Catalog, CatalogCache};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;

use super::missing::no_relay_failure;
use super::stored::StoredState;

#[derive(Clone, Debug)]
pub struct RelayView {
    /// The state as it is stored in `pgoutbox.relay`.
    pub stored: StoredState,
    /// The current descriptions of the configured tables, and of those that the stored state
    /// lists.
    pub catalog: Catalog,
    /// The `pgoutput` slot with the relay's name in this database, if there is one.
    pub slot: Option<SlotInfo>,
    /// The stored state, plus the tables and pins that a relay with this configuration would add
    /// when it starts.
    pub state: State,
}

impl RelayView {
    /// Reads the view of the relay that `source` configures. Returns `None` if it has no stored
    /// state.
    #[boxed]
    pub async fn read(
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<Option<Self>, Failure> {
        Self::read_with(session, source, &CatalogCache::default()).await
    }

    /// Like [`Self::read`], but takes the descriptions of the tables from `catalog_cache` if it has
    /// them.
    #[boxed]
    pub async fn read_with(
        session: &SqlSession,
        source: &PostgresConfig,
        catalog_cache: &CatalogCache,
    ) -> Result<Option<Self>, Failure> {
        let Some(name) = &source.slot else { return Ok(None) };
        // The slot is read before the state, because a running relay stores a position before it
        // confirms it. In the other order, the slot could be ahead of the state, as if
        // another client had advanced it.
        let slot = slot::describe(session, name).await?.filter(SlotInfo::is_local_pgoutput);
        let Some(stored) = StoredState::read(session, name).await? else { return Ok(None) };
        let catalog = catalog_cache.read(session, source, stored.table_oids()).await?;
        let mut view =
            Self { state: stored.effective_state(&catalog, Some(source)), stored, catalog, slot };
        view.reconcile(source);
        Ok(Some(view))
    }

    /// Like [`Self::read`], but fails if the relay has no stored state.
    #[boxed]
    pub async fn require(session: &SqlSession, source: &PostgresConfig) -> Result<Self, Failure> {
        match Self::read(session, source).await? {
            Some(view) => Ok(view),
            None => {
                Err(no_relay_failure(session, source.slot.as_deref().unwrap_or_default()).await)
            }
        }
    }

    /// Uses the stored progress although it appears to come from a dump, in which case it is
    /// normally discarded.
    pub fn trust_stored_state(&mut self, source: &PostgresConfig) {
        self.stored.is_trusted = true;
        self.state = self.stored.effective_state(&self.catalog, Some(source));
        // The position may be that of a clone, which has this server's identity but another WAL.
        self.state.checkpoint.streamed = None;
        self.reconcile(source);
    }

    /// Pins all tables if an earlier release with format 1 ran last and did not stop cleanly. The
    /// state that it left cannot show whether the slot was recreated since, so rows may have been
    /// missed.
    ///
    /// Call this only when taking the relay over. While that release is still running, its state
    /// looks just as it does after a crash.
    pub fn pin_after_unclean_legacy_stop(&mut self) {
        // There is no current state if the earlier release ran last. That release stores an upper
        // limit for the slot's position, and a slot beyond it counts as recreated. A crash leaves
        // the limit too far ahead to reveal that.
        if self.stored.current_state().is_none() && self.stored.row.may_hide_recreated_slot() {
            self.state.pin_all(Repair::Backfill, "an earlier release did not stop cleanly");
            self.state.remove_gap_guards();
        }
    }

    pub fn has_usable_slot(&self) -> bool {
        self.slot.as_ref().is_some_and(|slot| !slot.is_lost())
    }

    /// Pins the tables whose rows may have been missed because the slot, the catalog or the
    /// configuration has changed.
    fn reconcile(&mut self, source: &PostgresConfig) {
        if let Some(slot) = &self.slot {
            // `pg_upgrade` changes the system identifier, and recreates the slot.
            let is_upgraded = self.stored.has_new_system_identifier();
            self.state.reconcile_slot(slot, is_upgraded, Timestamp::now());
        }
        self.state.reconcile(source, &self.catalog);
    }
}
