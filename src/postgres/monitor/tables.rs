//! Counts the unpublished rows of pinned and polled tables, from the stored state, and reads the results of the audit.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::backfill::{BackfillMeter, BackfillProgress, TableProgress};
use crate::config::{Config, PostgresConfig, SourceMode};
use crate::postgres::client::SqlSession;
use crate::postgres::jobs::resend::IncompleteStatus;
use crate::postgres::jobs::schedule::ScheduleStatus;
use crate::postgres::source::poll::{Backlog, BacklogCounter};
use crate::postgres::store::Stored;
use crate::postgres::store::budget::SlotBudget;
use crate::postgres::store::gap::TableGap;
use crate::postgres::store::incomplete;
use crate::postgres::store::receipts::{Findings, ReceiptStatus};
use crate::postgres::store::state::{Registry, Source, State};
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;

/// Counting gaps takes at most this fraction of the time, as its inverse.
const DUTY: u32 = 20;

#[derive(Debug, Default)]
pub(super) struct TableMonitor {
    /// With the OIDs that it was read for.
    catalog: Option<(Catalog, Vec<u32>)>,
    counter: BacklogCounter,
    /// The last gaps, valid for this registry until then.
    gaps: Option<(Vec<TableGap>, Registry, Instant)>,
    /// As of the last look.
    pub(super) receipts: Option<ReceiptStatus>,
    pub(super) incomplete_keys: IncompleteStatus,
    pub(super) schedules: Vec<ScheduleStatus>,
    pub(super) budget: Option<SlotBudget>,
    meter: BackfillMeter,
    pub(super) backfill: Option<BackfillProgress>,
}

impl TableMonitor {
    /// The gaps, and the backlog if the tables are polled.
    pub(super) async fn look(
        &mut self,
        session: &SqlSession,
        config: &Config<PostgresConfig>,
        role: &str,
    ) -> Result<(Vec<TableGap>, Option<Backlog>), Failure> {
        let source = &config.source;
        let polls = config.source.mode == SourceMode::Table;
        let Some(slot) = &source.slot else { return Ok((Vec::new(), None)) };
        self.schedules = ScheduleStatus::read_all(session, source, &self.schedules).await;
        let Some(stored) = Stored::read(session, slot).await? else {
            self.backfill = None;
            return Ok((Vec::new(), None));
        };
        self.budget = Some(SlotBudget::new(config, Some(&stored)));
        self.read_receipts(session, &stored).await;
        self.incomplete_keys =
            IncompleteStatus::of(&incomplete::read(session, stored.set()).await?);
        let may_have_gaps = stored.is_trusted && stored.current().is_some_and(State::may_have_gaps);
        let awaits_slot =
            !polls && stored.current().is_some_and(|it| it.checkpoint.source == Source::Tables);
        if !may_have_gaps {
            self.backfill = self.meter.update(BTreeMap::new(), awaits_slot, Instant::now());
        }
        if !may_have_gaps && (!polls || self.counter.is_idle(session, &stored).await?) {
            return Ok((Vec::new(), polls.then_some(Backlog::EMPTY)));
        }
        let (catalog, _) = match self.catalog.take() {
            Some(known)
                if known.1 == stored.oids() && !known.0.is_stale(session, source).await? =>
            {
                self.catalog.insert(known)
            }
            _ => self
                .catalog
                .insert((Catalog::read(session, source, stored.oids()).await?, stored.oids())),
        };
        let state = stored.state(catalog, Some(source));
        if may_have_gaps {
            self.backfill =
                self.meter.update(backfills(&state, source, catalog), awaits_slot, Instant::now());
        }
        self.gaps.take_if(|(_, registry, until)| {
            !may_have_gaps || *registry != *state.registry || *until <= Instant::now()
        });
        if may_have_gaps && self.gaps.is_none() {
            let began = Instant::now();
            let gaps = state.gaps(session, source, catalog, role).await;
            self.gaps =
                Some((gaps, Registry::clone(&state.registry), began + began.elapsed() * DUTY));
        }
        let backlog = match polls {
            true => Some(self.counter.count(session, &stored, &state, catalog).await?),
            false => None,
        };
        Ok((self.gaps.as_ref().map(|(gaps, ..)| gaps.clone()).unwrap_or_default(), backlog))
    }

    /// Keeps the previous result after a failure: the relay reports unusable receipt tables itself.
    async fn read_receipts(&mut self, session: &SqlSession, stored: &Stored) {
        let has_unaccounted = self.receipts.as_ref().is_some_and(|it| it.unaccounted_rows > 0);
        let Some(state) =
            stored.current().filter(|it| has_unaccounted || it.registry.receipts.is_some())
        else {
            return self.receipts = None;
        };
        let status = Findings { session, relay: stored.set() }.status(state).await;
        let previous = self.receipts.take().unwrap_or_default();
        self.receipts = Some(status.unwrap_or_else(|_| previous.with_state(state)));
    }
}

/// The tables that the relay backfills without an operator.
fn backfills(
    state: &State,
    source: &PostgresConfig,
    catalog: &Catalog,
) -> BTreeMap<u32, TableProgress> {
    let tables = catalog.tables.values().filter(|table| state.backfills(source, table));
    let running = tables.filter_map(|table| {
        let pin = state.pin_of(table.oid).filter(|pin| pin.error.is_none())?;
        let cursor = state.checkpoint.backfill.as_ref().filter(|it| it.oid == table.oid);
        Some((
            table.oid,
            (
                cursor.and_then(|it| it.rows).unwrap_or(0),
                pin.target.as_ref().and_then(|it| it.rows),
            ),
        ))
    });
    running.collect()
}
