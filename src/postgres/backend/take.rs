//! Takes over the relay's state at the start of a session.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::{error, info, warn};

use super::Postgres;
use crate::config::{PostgresConfig, SourceMode};
use crate::postgres::client::{SqlSession, functions, is_lasting};
use crate::postgres::progress::next_session;
use crate::postgres::replication::Identity;
use crate::postgres::store::lease::{self, LEASE};
use crate::postgres::store::state::{Action, Source};
use crate::postgres::store::{Edit, Owner, View, parked};
use crate::postgres::table::{Catalog, Incarnation};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::relay::backend::OpenContext;
use crate::relay::report::journal::Tone;

/// Stands for the end of the WAL until a streaming session can read it.
const UNKNOWN: Lsn = Lsn::new(u64::MAX);

/// The digests of the events that consecutive sessions of this process have read from the tables.
#[derive(Debug, Default)]
pub(super) struct Overlap {
    session: Option<(i64, Incarnation)>,
    pub(super) digests: Arc<Mutex<VecDeque<u64>>>,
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
    ) -> Result<(Owner, Catalog), Failure> {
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
        let mut owner =
            Owner::take(edit, view.state, &view.catalog, lease, self.receipts.discarded.clone())
                .await?;
        if walsender.is_none() {
            owner.renew_in_background(
                &self.settings,
                format!("pgoutbox:{} lease", context.config.name),
            );
        }
        owner.holder.streams = action == Action::Stream;
        let (epoch, incarnation) = (owner.holder.epoch, &owner.holder.incarnation);
        if self.overlap.session.replace((epoch, incarnation.clone()))
            != Some((epoch - 1, incarnation.clone()))
            || !has_overlap
        {
            self.overlap.digests = Arc::default();
        }
        parked::reroute(session, &owner.holder, context.config).await?;
        release_copies(session, source, &owner, &view.catalog).await?;
        Ok((owner, view.catalog))
    }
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

/// Removes the parked copies of rows that are about to be read from their tables, before the core loads its queues.
async fn release_copies(
    session: &SqlSession,
    source: &PostgresConfig,
    owner: &Owner,
    catalog: &Catalog,
) -> Result<(), Failure> {
    let (state, parked) = (owner.state(), owner.holder.tables(session).await?);
    let repeated_from = match state.checkpoint.source {
        Source::Slot => state.checkpoint.position,
        Source::Tables => Lsn::new(u64::MAX),
    };
    for table in
        catalog.tables.values().filter(|it| parked.contains(&it.name) && it.check_shape().is_ok())
    {
        let will_be_read = match (state.checkpoint.source, table.transaction_columns()) {
            // The slot may have passed parked rows that came after the backfill was measured.
            (Source::Slot, _) if state.backfills(source, table) => {
                state.target(source, table).map_or("true".to_owned(), |target| target.rows(table))
            }
            _ if state.backfills(source, table) => "true".to_owned(),
            (Source::Tables, _) if state.mark(table).is_some() => "true".to_owned(),
            (Source::Tables, Some((xid, _))) => {
                format!("pg_visible_in_snapshot({xid}, pg_current_snapshot())")
            }
            _ => continue,
        };
        // A status column that is about to be adopted may say that the row was sent.
        let adopted =
            table.polling_mark().ok().flatten().filter(|_| source.mode == SourceMode::Table);
        let is_unsent = adopted.map_or("true".to_owned(), |mark| mark.is_unsent());
        let condition = format!("{} AND {will_be_read} AND {is_unsent}", state.pending(table));
        match owner.holder.release_copies(session, table, &condition, repeated_from).await {
            // The copies stay, and the read omits their rows. They can then overtake earlier rows, so a lock timeout is retried.
            Err(failure) if is_lasting(&failure) => {
                warn!(table = %table.name, %failure, "cannot compare parked events with their table");
            }
            released => released?,
        }
    }
    Ok(())
}
