//! Takes over the relay's stored state at the start of a streaming or polling session, and prepares
//! its parked events.
//!
//! The takeover raises the epoch. A session that reads the tables does not hold the slot, so it
//! also takes the lease, which keeps other instances waiting.
//!
//! The takeover also sets `overlap_until` in the stored checkpoint, which is the WAL position at
//! which the overlap ends.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::{SqlSession, functions};
use pgoutbox_postgres_replication::Identity;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_source::progress::next_session;
use pgoutbox_postgres_state::{SessionAction, Source, StreamStart};
use pgoutbox_postgres_store::lease::{self, LEASE_DURATION};
use pgoutbox_postgres_store::relay_row::salt;
use pgoutbox_postgres_store::{
    RelayView, StateOwner, StateTransaction, TableGap, deployment, parked,
};
use pgoutbox_postgres_table::{Catalog, ServerRun, TableStatistics};
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{error, info, warn};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::backend::OpenContext;
use pgoutbox_relay::ownership::Holder;
use pgoutbox_relay::status::journal::Tone;
use pgoutbox_relay::store::SessionStart;

use super::Postgres;
use super::comparison::{UncomparedTables, delete_sent_fallbacks};

/// The end of the overlap while the tables are still being read. The next streaming session
/// replaces it with the end of the WAL.
const OPEN_ENDED_OVERLAP: Lsn = Lsn::new(u64::MAX);

/// From this many parked events on, reading them delays a session noticeably.
const MANY_PARKED_EVENTS: u64 = 1000;

/// The events that consecutive sessions of this process have read from the tables.
#[derive(Debug, Default)]
pub(super) struct Overlap {
    /// The epoch of this process's last session, and the run of the server (from start to
    /// shutdown) that it used.
    last_session: Option<(i64, ServerRun)>,
    /// A hash of each event, by which a stream recognizes it.
    pub(super) digests: Arc<Mutex<VecDeque<u64>>>,
}

/// What a session has once it owns the stored state.
pub(super) struct Takeover {
    pub(super) owner: StateOwner,
    pub(super) catalog: Catalog,
    /// The tables that the session must leave out, because it could not find out which of their
    /// rows are already parked.
    pub(super) uncompared: UncomparedTables,
    /// What the core must know before its first event, such as the tables whose parked events it
    /// must not retry.
    pub(super) start: SessionStart,
}

/// Decides whether the next session streams, finishes the slot, backfills or polls. This may adjust
/// the state in `view`, but stores nothing.
pub(super) fn plan_next_session(source: &PostgresConfig, view: &mut RelayView) -> SessionAction {
    let has_usable_slot = view.has_usable_slot();
    next_session(source, &mut view.state, &view.catalog, has_usable_slot)
}

/// Records the possible losses of a relay that switches to polling without having drained its slot,
/// because that is lost. Does nothing for any other relay.
async fn record_deletions_in_lost_slot(
    session: &SqlSession,
    view: &mut RelayView,
) -> Result<(), Failure> {
    let Some(stored) = view.stored.current_state() else { return Ok(()) };
    if stored.checkpoint.source == Source::Slot && view.state.checkpoint.source == Source::Tables {
        let tables = Vec::from_iter(view.catalog.tables.values().map(AsRef::as_ref));
        let statistics = TableStatistics::read(session, &tables).await?;
        view.state.record_deletions_since(stored, &tables, &statistics);
    }
    Ok(())
}

impl Postgres {
    /// Makes this session the owner of the stored state. Fails with a transient error if another
    /// process is active, or if `action` is no longer the right one.
    ///
    /// `stream` is `None` for a session that reads the tables. Otherwise its walsender must already
    /// have acquired the slot, because until then the slot could be replaced.
    pub(super) async fn take_over_state(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        session: &SqlSession,
        action: SessionAction,
        stream: Option<StreamStart<'_>>,
    ) -> Result<Takeover, Failure> {
        let walsender = stream.map(|stream| stream.server);
        let source = &context.config.source;
        let slot = source.slot.as_deref().unwrap_or_default();
        let transaction = StateTransaction::begin(session, slot).await?;

        // The preflight checks ran without a lock, so their conditions are checked again within the
        // transaction. Any change gives this one transient failure. The preflight checks of
        // the next attempt then report the precise cause, such as a reshard.
        let state_changed =
            || Failure::transient("the relay state changed while the session started");
        // The transaction locks the relay's state row, and so blocks an active instance's writes.
        // The lease is therefore checked before the slower reads, so that the lock is released
        // quickly if another instance is active.
        if lease::other_holder(session, slot).await?.is_some() {
            return Err(state_changed());
        }
        // A pending shard still waits for `reshard` to hand the outbox over to it.
        let view =
            RelayView::read(session, source).await?.filter(|it| !it.state.is_pending_shard());
        let mut view = view.ok_or_else(state_changed)?;
        // Pin all tables if the state comes from an earlier release that did not stop cleanly.
        view.pin_after_unclean_legacy_stop();
        let is_free =
            action == SessionAction::Poll || is_slot_available(session, &view, walsender).await?;
        // The state is not trusted if it was restored from a dump.
        if !is_free || !view.stored.is_trusted || plan_next_session(source, &mut view) != action {
            return Err(state_changed());
        }
        // A trial that only prints its events must not advance the position of another relay.
        deployment::check_trial_may_use_state(session, context.config, &view.stored).await?;

        // Until `StateOwner::take` below, the state changes only in memory.
        deployment::record_takeover(session, context.config, &view.stored, &mut view.state).await?;
        record_deletions_in_lost_slot(session, &mut view).await?;
        if let Some(stream) = stream {
            view.state.checkpoint.begin_stream(stream)?;
            view.state.note_streamed_tables(&view.catalog);
        }
        let checkpoint = &mut view.state.checkpoint;
        let has_overlap = checkpoint.position < checkpoint.overlap_until;
        let candidate_commits = if walsender.is_some() {
            // The walsender has acquired the slot, so no earlier session has read a later commit.
            let wal_end = functions::wal_end(session).await?;
            if checkpoint.overlap_until == OPEN_ENDED_OVERLAP {
                checkpoint.overlap_until = wal_end;
            }
            Position::from(checkpoint.overlap_until)..Position::from(wal_end)
        } else {
            checkpoint.overlap_until = OPEN_ENDED_OVERLAP;
            Range::default()
        };
        // Decide whether this session writes receipts, and update the receipt horizon to match.
        self.receipts.prepare(session, source, &mut view).await?;
        log_state_changes(context, &view);
        if let Some(stored) = view.stored.current_state() {
            stored.warn_of_column_migrations(&view.catalog);
        }

        view.catalog.held = view.state.held_tables(source, &view.catalog);

        // Store the state under a new epoch. A stream needs no lease, because it holds the slot.
        let lease = if walsender.is_some() { Duration::ZERO } else { LEASE_DURATION };
        let leased_at = Now::read();
        let mut owner = StateOwner::take(
            transaction,
            view.state,
            &view.catalog,
            lease,
            // These are the receipts that could not be stored, whose rows must become exempt from
            // the audit.
            self.receipts.discarded.clone(),
        )
        .await?;
        if walsender.is_none() {
            owner.renew_in_background(
                &self.settings,
                format!("pgoutbox:{} lease", context.config.name),
                leased_at,
            );
        }
        // The store calls PostgreSQL's WAL functions only in a streaming session, because polling
        // must work on servers that lack them.
        owner.claim.is_streaming = action == SessionAction::Stream;
        owner.claim.reads_tables = walsender.is_none();

        // The overlap's digests stay valid only if no other session and no server restart came in
        // between. Each takeover adds 1 to the epoch, and `server_run` changes whenever
        // PostgreSQL restarts.
        let epoch = owner.claim.epoch;
        let server_run = &owner.claim.server_run;
        let last_session = self.overlap.last_session.replace((epoch, server_run.clone()));
        let is_consecutive = last_session == Some((epoch - 1, server_run.clone()));
        let continues_overlap = is_consecutive && has_overlap;
        if !continues_overlap {
            self.overlap.digests = Arc::default();
        }

        // Apply the current routes to the parked events, and remove those whose rows will be read
        // from the tables again.
        let config = context.config;
        let catalog = view.catalog;
        announce_loading(context, session, slot).await?;
        delete_sent_fallbacks(session, &owner, &catalog).await?;
        parked::reroute(session, &owner.claim, config).await?;
        let uncompared = UncomparedTables::remove_parked_copies(
            session,
            &self.settings,
            config,
            &owner,
            &catalog,
        )
        .await?;
        if action == SessionAction::Backfill {
            note_overtaken_events(session, &mut owner, &catalog).await?;
        }

        let schema_and_table = |name: &TableName| (name.schema.clone(), name.table.clone());
        let mut start = SessionStart {
            continues_overlap,
            candidate_commits,
            deferred_tables: uncompared.failures.keys().map(schema_and_table).collect(),
            ..SessionStart::default()
        };
        start.deduplication.salt = salt::read(session, slot).await?;
        // Sinks put each table's number of recoveries into their deduplication IDs. Receivers would
        // otherwise discard the events that `pgoutbox recover` has requested again.
        for entry in owner.state().registry.tables.values() {
            if let Some(count) = entry.recoveries {
                let (schema, table) = schema_and_table(&entry.name);
                start.deduplication.recoveries.entry(schema).or_default().insert(table, count);
            }
        }
        Ok(Takeover { owner, catalog, uncompared, start })
    }
}

/// Records in the stored state which tables have parked events that the backfill will overtake.
///
/// The backfilled rows are delivered before any event that was parked at or after the checkpoint's
/// position, even if that event is older. The parked event's key then ends on an outdated event,
/// until the slot streams its newer events again. If the slot is lost before that, this record
/// makes the relay repeat the backfill.
async fn note_overtaken_events(
    session: &SqlSession,
    owner: &mut StateOwner,
    catalog: &Catalog,
) -> Result<(), Failure> {
    let position = owner.state().checkpoint.position;
    let overtaken = owner.claim.tables_parked_from(session, position).await?;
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

/// Reports the status `starting` if the session must first read many parked events. The relay would
/// otherwise keep its previous status meanwhile, and call itself a standby although it holds the
/// slot.
async fn announce_loading(
    context: OpenContext<'_, PostgresConfig>,
    session: &SqlSession,
    slot: &str,
) -> Result<(), Failure> {
    let events = parked::totals(session, slot).await?.events;
    // After a recurring failure, the status is `halted`. It must stay so until a session gets past
    // that failure.
    if events >= MANY_PARKED_EVENTS && !context.has_recurring_failure {
        let reason = format!("reading {events} parked events; delivery then starts automatically");
        info!("{reason}");
        context.holder.send_replace(Some(Holder::ThisProcess { reason }));
    }
    Ok(())
}

/// Returns whether the slot exists, and is either free or held by this session's `walsender`.
async fn is_slot_available(
    session: &SqlSession,
    view: &RelayView,
    walsender: Option<&Identity>,
) -> Result<bool, Failure> {
    let Some(slot) = &view.slot else { return Ok(false) };
    Ok(match (&slot.holder, walsender) {
        (Some(holder), _) => walsender.is_some_and(|it| it.walsender_pid == holder.pid),
        // Our walsender may already have failed and released the slot. The session must still
        // start, in order to read the events that were sent before the error. With no
        // holder PID to compare, check directly that the SQL session and the walsender are on the
        // same server.
        (None, Some(server)) => {
            server.system_identifier == view.stored.server_identifier
                && server.timeline == functions::timeline(session).await?
        }
        (None, None) => true,
    })
}

/// Logs what has happened since the state was stored: a server upgrade, a lost slot or a
/// possible loss of events.
fn log_state_changes(
    context: OpenContext<'_, PostgresConfig>,
    RelayView { stored, state, .. }: &RelayView,
) {
    let slot = &stored.row.slot;
    if stored.has_new_system_identifier() {
        info!(slot, "the server was upgraded");
    }
    if stored.source() == Source::Slot && state.checkpoint.source == Source::Tables {
        warn!(
            slot,
            "the slot is lost, so polling starts with a backfill; deleted rows and logical messages cannot be recovered"
        );
    }
    // A loss that is already stored was reported before.
    let now = Timestamp::now();
    let known = stored.current_state().map_or_default(|it| it.possible_losses(now));
    for loss in state.possible_losses(now).iter().filter(|loss| !known.contains(loss)) {
        let gap = TableGap::of_loss(loss);
        error!(slot, table = gap.table, fix = gap.fix, "{}", gap.reason);
        context.journal.log_activity(Tone::Warning, gap.reason);
    }
}
