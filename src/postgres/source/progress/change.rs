//! One write of the stored state.

use std::sync::Arc;

use super::backfill::PinChange;
use super::{TrackerConfig, WalSnapshot};
use crate::postgres::store::state::{GapStage, State};
use crate::postgres::table::Catalog;
use crate::primitives::lsn::Lsn;

/// It is idempotent, and also holds for a state that a command has changed meanwhile.
#[derive(Debug)]
pub struct StateChange {
    pub(super) config: Arc<TrackerConfig>,
    /// A catalog that the state does not reflect yet.
    pub(super) catalog: Option<Arc<Catalog>>,
    pub(super) pins: Vec<(u32, PinChange)>,
    /// A snapshot whose rows are settled.
    pub(super) proof: Option<WalSnapshot>,
    /// See [`StreamReport::rewinds`](super::StreamReport::rewinds).
    pub(super) rewinds: Option<(u32, GapStage)>,
    pub(super) ends_overlap: bool,
    pub(super) position: Lsn,
}

impl StateChange {
    pub fn apply(&self, state: &mut State) {
        // First, so that the proof passes no table whose fingerprint has changed.
        if let Some(catalog) = &self.catalog {
            state.observe(&self.config.source, catalog);
        }
        self.pins.iter().for_each(|(oid, change)| change.apply(state, *oid));
        if let Some((oid, stage)) = self.rewinds {
            state.edit(oid, |entry| {
                entry.closed_gap.iter_mut().for_each(|it| it.stage = it.stage.max(stage));
            });
        }
        if self.ends_overlap {
            state.end_overlap();
        }
        if let Some(WalSnapshot { progress, at, .. }) = &self.proof {
            state.advance(progress);
            state.checkpoint.at = at.clone().or(state.checkpoint.at.take());
            if self.config.drain.is_some() {
                state.detach_slot();
            }
        }
        state.checkpoint.position = state.checkpoint.position.max(self.position);
    }
}
