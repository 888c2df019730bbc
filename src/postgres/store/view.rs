//! Reads a relay's stored state together with its tables and its slot, and reconciles them in memory. Commands and a starting
//! session thus see the same state. Nothing is written here.

use super::Stored;
use super::state::{Repair, State};
use crate::config::PostgresConfig;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::slot::{self, SlotInfo};
use crate::postgres::table::Catalog;
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

#[derive(Clone, Debug)]
pub struct View {
    /// The state as it is stored in `pgoutbox.relay`.
    pub stored: Stored,
    pub catalog: Catalog,
    /// The `pgoutput` slot with the relay's name in this database, if there is one.
    pub slot: Option<SlotInfo>,
    /// The stored state, plus the tables and pins that a relay with this configuration would add when it starts.
    pub state: State,
}

impl View {
    /// Reads the view of the relay that `source` configures. Returns `None` if it has no stored state.
    pub async fn read(
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<Option<Self>, Failure> {
        let Some(name) = &source.slot else { return Ok(None) };
        // The slot is read before the state, because a running relay stores a position before it confirms it. In the other order,
        // the slot could be ahead of the state, as if another client had advanced it.
        let slot = slot::describe(session, name).await?.filter(SlotInfo::is_local);
        let Some(stored) = Stored::read(session, name).await? else { return Ok(None) };
        let catalog = Catalog::read(session, source, stored.oids()).await?;
        let mut view = Self { state: stored.state(&catalog, Some(source)), stored, catalog, slot };
        view.observe(source);
        Ok(Some(view))
    }

    /// Like [`Self::read`], but fails if the relay has no stored state.
    pub async fn require(session: &SqlSession, source: &PostgresConfig) -> Result<Self, Failure> {
        Self::read(session, source)
            .await?
            .ok_or_else(|| no_relay(source.slot.as_deref().unwrap_or_default()))
    }

    /// Uses the stored progress although it appears to come from a dump, in which case it is normally discarded.
    pub fn accept(&mut self, source: &PostgresConfig) {
        self.stored.is_trusted = true;
        self.state = self.stored.state(&self.catalog, Some(source));
        self.observe(source);
    }

    /// Pins all tables if a release with the older storage format ran last and did not stop cleanly. Its state then cannot show
    /// whether the slot was recreated since. Call this only when taking the relay over, because a running one looks the same.
    pub fn doubt_imported_slot(&mut self) {
        if self.stored.current().is_none() && self.stored.row.doubts_slot() {
            self.state.pin_all(Repair::Backfill, "an earlier release did not stop cleanly");
        }
    }

    pub fn has_usable_slot(&self) -> bool {
        self.slot.as_ref().is_some_and(|slot| !slot.is_lost())
    }

    /// Pins the tables whose rows may have been missed because the slot, the catalog or the configuration has changed.
    fn observe(&mut self, source: &PostgresConfig) {
        if let Some(slot) = &self.slot {
            self.state.observe_slot(slot, self.stored.has_moved(), Timestamp::now());
        }
        self.state.observe(source, &self.catalog);
    }
}

pub fn no_relay(slot: &str) -> Failure {
    Failure::fixable(format!("`pgoutbox.relay` has no relay with slot `{slot}`"))
        .fix(format!("`{INIT}`"))
}
