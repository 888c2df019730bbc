//! A relay's state together with its tables and slot, as commands read it.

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
    pub stored: Stored,
    pub catalog: Catalog,
    /// The `pgoutput` slot of the relay's name in this database.
    pub slot: Option<SlotInfo>,
    /// With the pins that a relay of this configuration would add when it starts.
    pub state: State,
}

impl View {
    /// `None` if the relay has no stored state.
    pub async fn read(
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<Option<Self>, Failure> {
        let Some(name) = &source.slot else { return Ok(None) };
        // First, because a running relay stores a position before it confirms it.
        let slot = slot::describe(session, name).await?.filter(SlotInfo::is_local);
        let Some(stored) = Stored::read(session, name).await? else { return Ok(None) };
        let catalog = Catalog::read(session, source, stored.oids()).await?;
        let mut view = Self { state: stored.state(&catalog, Some(source)), stored, catalog, slot };
        view.observe(source);
        Ok(Some(view))
    }

    pub async fn require(session: &SqlSession, source: &PostgresConfig) -> Result<Self, Failure> {
        Self::read(session, source)
            .await?
            .ok_or_else(|| no_relay(source.slot.as_deref().unwrap_or_default()))
    }

    /// Trusts the state although it appears to come from a dump.
    pub fn accept(&mut self, source: &PostgresConfig) {
        self.stored.is_trusted = true;
        self.state = self.stored.state(&self.catalog, Some(source));
        self.observe(source);
    }

    /// Call this before taking the relay over from a format 1 binary.
    pub fn doubt_imported_slot(&mut self) {
        if self.stored.current().is_none() && self.stored.row.doubts_slot() {
            self.state.pin_all(Repair::Backfill, "an earlier release did not stop cleanly");
        }
    }

    pub fn has_usable_slot(&self) -> bool {
        self.slot.as_ref().is_some_and(|slot| !slot.is_lost())
    }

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
