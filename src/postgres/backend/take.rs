//! Takes over the relay's state at the start of a session.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::{error, info, warn};

use super::Postgres;
use super::comparison::UncomparedTables;
use crate::config::PostgresConfig;
use crate::postgres::client::{SqlSession, functions};
use crate::postgres::replication::Identity;
use crate::postgres::replication::quote::TableName;
use crate::postgres::source::progress::next_session;
use crate::postgres::store::lease::{self, LEASE};
use crate::postgres::store::state::{Action, Source};
use crate::postgres::store::{Edit, Owner, View, deployment, parked};
use crate::postgres::table::{Catalog, Incarnation};
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::relay::backend::OpenContext;
use crate::relay::report::journal::Tone;
use crate::relay::report::state::State;
use crate::relay::store::SessionStart;

/// Stands for the end of the WAL until a streaming session can read it.
const UNKNOWN: Lsn = Lsn::new(u64::MAX);

/// From this many parked events on, reading them delays a session noticeably.
const MANY_PARKED_EVENTS: u64 = 1000;

/// The digests of the events that consecutive sessions of this process have read from the tables.
#[derive(Debug, Default)]
pub(super) struct Overlap {
    session: Option<(i64, Incarnation)>,
    pub(super) digests: Arc<Mutex<VecDeque<u64>>>,
}

pub(super) struct Takeover {
    pub(super) owner: Owner,
    pub(super) catalog: Catalog,
    pub(super) uncompared: UncomparedTables,
    pub(super) start: SessionStart,
}

/// The next session's action.
pub(super) fn plan(source: &PostgresConfig, view: &mut View) -> Action {
    let has_usable_slot = view.has_usable_slot();
    next_session(source, &mut view.state, &view.catalog, has_usable_slot)
}

impl Postgres {
    /// Raises the epoch, provided that `action` is still the right one. A stream's `walsender` must have acquired the
    /// slot: until then, the slot could be replaced.
    pub(super) async fn take(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        session: &SqlSession,
        action: Action,
        walsender: Option<&Identity>,
    ) -> Result<Takeover, Failure> {
        let source = &context.config.source;
        let name = source.slot.as_deref().unwrap_or_default();
        let edit = Edit::begin(session, name).await?;
        // Without state, the next attempt reports the cause, such as a reshard.
        let changed = || Failure::transient("the relay state changed while the session started");
        let view = View::read(session, source).await?.filter(|it| !it.state.is_pending());
        let mut view = view.ok_or_else(changed)?;
        view.doubt_imported_slot();
        let is_free = (action == Action::Poll || has_slot(session, &view, walsender).await?)
            && lease::other_holder(session, name).await?.is_none();
        if !(is_free && view.stored.is_trusted && plan(source, &mut view) == action) {
            return Err(changed());
        }
        deployment::refuse_foreign_state(session, context.config, &view.stored).await?;
        deployment::record_takeover(session, context.config, &view.stored, &mut view.state).await?;
        let checkpoint = &mut view.state.checkpoint;
        let has_overlap = checkpoint.position < checkpoint.overlap_until;
        checkpoint.overlap_until = match walsender {
            None => UNKNOWN,
            Some(_) if checkpoint.overlap_until == UNKNOWN => functions::wal_end(session).await?,
            Some(_) => checkpoint.overlap_until,
        };
        self.receipts.prepare(session, source, &mut view).await?;
        report(context, &view);
        let lease = if walsender.is_some() { Duration::ZERO } else { LEASE };
        let leased_at = Now::read();
        let mut owner =
            Owner::take(edit, view.state, &view.catalog, lease, self.receipts.discarded.clone())
                .await?;
        if walsender.is_none() {
            owner.renew_in_background(
                &self.settings,
                format!("pgoutbox:{} lease", context.config.name),
                leased_at,
            );
        }
        owner.holder.streams = action == Action::Stream;
        let (epoch, incarnation) = (owner.holder.epoch, &owner.holder.incarnation);
        let continues_overlap = self.overlap.session.replace((epoch, incarnation.clone()))
            == Some((epoch - 1, incarnation.clone()))
            && has_overlap;
        if !continues_overlap {
            self.overlap.digests = Arc::default();
        }
        let (config, catalog) = (context.config, view.catalog);
        announce_loading(context, session, name).await?;
        parked::reroute(session, &owner.holder, config).await?;
        let uncompared =
            UncomparedTables::release_copies(session, &self.settings, config, &owner, &catalog)
                .await?;
        if action == Action::Backfill {
            note_overtaken_events(session, &mut owner, &catalog).await?;
        }
        let pair = |name: &TableName| (name.schema.clone(), name.table.clone());
        let mut start = SessionStart {
            continues_overlap,
            deferred_tables: uncompared.failures.keys().map(pair).collect(),
            ..SessionStart::default()
        };
        for entry in owner.state().registry.tables.values() {
            if let Some(count) = entry.recoveries {
                let (schema, table) = pair(&entry.name);
                start.recoveries.entry(schema).or_default().insert(table, count);
            }
        }
        Ok(Takeover { owner, catalog, uncompared, start })
    }
}

/// Stores which tables still have parked events after the stored position, because a backfill is queued ahead of those.
async fn note_overtaken_events(
    session: &SqlSession,
    owner: &mut Owner,
    catalog: &Catalog,
) -> Result<(), Failure> {
    let position = owner.state().checkpoint.position;
    let overtaken = owner.holder.tables_parked_from(session, position).await?;
    if overtaken.is_empty() {
        return Ok(());
    }
    let update = owner.update(session, |state| {
        for table in catalog.tables.values().filter(|table| overtaken.contains(&table.name)) {
            state.note_overtaken_event(table.oid);
        }
    });
    update.await
}

/// Publishes the state `starting` if the session must first read many parked events. The relay would otherwise keep its previous
/// state meanwhile, and call itself a standby although it holds the slot.
async fn announce_loading(
    context: OpenContext<'_, PostgresConfig>,
    session: &SqlSession,
    slot: &str,
) -> Result<(), Failure> {
    let events = parked::totals(session, slot).await?.events;
    // A halted relay stays halted until it gets past the cause.
    if events >= MANY_PARKED_EVENTS && !context.has_setback {
        let reason = format!("reading {events} parked events; delivery then starts automatically");
        info!("{reason}");
        context.waiting.send_replace(State::Starting { reason });
    }
    Ok(())
}

/// Whether no other client holds the slot. A walsender releases it at its first error, which the session must still reach.
async fn has_slot(
    session: &SqlSession,
    view: &View,
    walsender: Option<&Identity>,
) -> Result<bool, Failure> {
    let Some(slot) = &view.slot else { return Ok(false) };
    Ok(match (&slot.holder, walsender) {
        (Some(holder), _) => walsender.is_some_and(|it| it.walsender == holder.pid),
        (None, Some(server)) => {
            server.system_identifier == view.stored.system
                && server.timeline == functions::timeline(session).await?
        }
        (None, None) => true,
    })
}

fn report(context: OpenContext<'_, PostgresConfig>, View { stored, state, .. }: &View) {
    let slot = &stored.row.slot;
    if stored.has_moved() {
        info!(slot, "the server was upgraded");
    }
    if stored.source() == Source::Slot && state.checkpoint.source == Source::Tables {
        warn!(
            slot,
            "the slot is lost, so polling starts with a backfill; deleted rows and logical messages cannot be recovered"
        );
    }
    let known = stored.current().and_then(|known| known.checkpoint.replaced_at);
    if let Some(gap) = state.replaced_slot().filter(|_| known != state.checkpoint.replaced_at) {
        error!(slot, fix = gap.fix, "{}", gap.reason);
        context.journal.note(Tone::Warning, gap.reason);
    }
}
