//! Opens a session in the PostgreSQL simulation, as the backend does: takes over the stored state,
//! and starts the stream or the backfill that the state calls for.
//!
//! After a backfill, the slot may deliver the same events again. In that *overlap*, the relay
//! recognizes backfilled events by their digests.
//!
//! `SessionAction::FinishSlot` empties the slot before a switch to polling.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use pgoutbox_outbox::Position;
use pgoutbox_postgres_replication::Identity;
use pgoutbox_postgres_replication::slot::{SlotInfo, untagged};
use pgoutbox_postgres_source::progress::{
    BackfillOverlap, OwnedState, backfill_start, next_session,
};
use pgoutbox_postgres_state::SessionAction;
use pgoutbox_postgres_state::{Source as StateSource, State, StreamStart};
use pgoutbox_postgres_store::OwnTransactions;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::backend::Storage;
use pgoutbox_relay::core::{Core, Effects, Pipeline};
use pgoutbox_relay::store::SessionStart;

use super::{Barrier, Session, Source};
use crate::postgres::actions::TableId;
use crate::postgres::backfill::{Backfill, remove_parked_copies, requeue_unsent_fallbacks};
use crate::postgres::checks::{Reached, row_id};
use crate::postgres::guard::{Fence, Guard, snapshot};
use crate::postgres::server;
use crate::postgres::stream::Stream;
use crate::postgres::world::{Process, World};
use crate::sinks::SharedClient;
use crate::store::MemoryStore;

/// The end of the overlap during a backfill. The next streaming session replaces it with the end of
/// the WAL.
const UNKNOWN_OVERLAP_END: Lsn = Lsn::new(u64::MAX);

impl<'a, 'h> Session<'a, 'h> {
    /// Opens a session. Returns `None` if the preflight check or the takeover fails, or if the
    /// relay switches to polling, which is not modeled.
    pub fn open(
        world: &'a mut World<'h>,
        process: &'a mut Process,
        pipeline: &'a mut Pipeline,
        client: &'a SharedClient,
    ) -> Option<Self> {
        let settings = world.settings;
        let tables = &world.server.data.tables;
        // The configured names and the required columns must exist. `Orders` is the only table
        // whose configured name can become outdated.
        let is_readable = settings
            .includes_table(TableId::Orders, tables[TableId::Orders as usize])
            && tables.iter().all(|table| !table.lacks_column);
        // An unpublished table does not prevent the start.
        let passes_preflight = settings.is_covered(tables) || is_readable;
        if !passes_preflight || tables[TableId::Orders as usize].lacks_grant {
            return None;
        }

        let config = settings.config();
        let slot = *world.server.slot_positions.last().unwrap();
        let mut state = world.stored_state();
        let identity = world.server.identity();
        let stream_start = request_start(world, process, &state, &identity);

        let mut catalog = world.catalog(&state);
        // Reconciling compares the stored state with the slot and the catalog, and pins the tables
        // whose rows may have been missed. The model has no `pg_upgrade`.
        let is_upgraded = false;
        state.reconcile_slot(
            &SlotInfo { confirmed_flush_lsn: Some(slot), ..SlotInfo::default() },
            is_upgraded,
            world.now.wall,
        );
        state.reconcile(config.source.postgres().unwrap(), &catalog);
        let has_usable_slot = true;
        let action =
            next_session(config.source.postgres().unwrap(), &mut state, &catalog, has_usable_slot);
        // Record in the state whether, and from when, rows need receipts.
        world.prepare_receipts(&mut state);
        let has_switched_to_polling = state.checkpoint.source == StateSource::Tables;
        if has_switched_to_polling {
            world.take_over(state);
            return None;
        }

        let is_stream = action != SessionAction::Backfill;
        if is_stream && world.knows_streamed && state.checkpoint.begin_stream(stream_start).is_err()
        {
            world.coverage.record(Reached::RejectedResume);
            return None;
        }

        world.trace(("session", action as u8, slot, state.checkpoint.position));
        world.coverage.record_if(Reached::ReplacedSlot, state.checkpoint.replaced_at.is_some());
        let is_gap_open = !settings.is_covered(&world.server.data.tables);
        world.coverage.record_if(Reached::BackfilledDuringGap, is_gap_open && !is_stream);
        world.coverage.record_if(Reached::Drain, action == SessionAction::FinishSlot);
        // A session that finishes the slot streams only up to the server's current snapshot.
        let final_snapshot = (action == SessionAction::FinishSlot).then(|| snapshot(world));
        catalog.held = state.held_tables(config.source.postgres().unwrap(), &catalog);
        if !catalog.held.is_empty() {
            world.has_held_legacy = true;
            world.coverage.record(Reached::ParkedBehindGap);
        }
        let (fence, own_transactions, mut store, mut session_start) =
            take_ownership(world, process, &mut state, &catalog, action);

        let position = state.checkpoint.position;
        // The slot may deliver parked events again from `redelivered_from` on. A backfill's source
        // is created further down, because it must see the opened store.
        let (start, redelivered_from, source) = if action == SessionAction::Backfill {
            // Backfilled events get places after the last parked event that precedes `position`,
            // and before the slot's next commit.
            let last_parked = store.rows.keys().copied().rfind(|place| place.commit_lsn < position);
            (backfill_start(position, last_parked), position.into(), None)
        } else {
            let resume = stream_start.requested;
            world.coverage.record_if(Reached::ResumedFromState, resume > untagged(slot));
            // The slot may be at a tagged position, which `untagged` rounds up to the real one.
            let start = Position::from(untagged(slot).max(resume));
            let overlap = overlap(process, &store, &state, start.lsn(), &mut session_start);
            let tables = catalog.tables.values().cloned().collect();
            let owned = OwnedState { state, own_transactions, catalog: catalog.clone(), overlap };
            let guard = Guard::new(world, fence.clone(), owned, final_snapshot);
            (
                start,
                start,
                Some(Source::Stream(Box::new(Stream::new(world, guard, tables, resume)))),
            )
        };

        // Opening the store fences earlier sessions, and returns this session's right to write
        // (`lease`) and a summary of the parked events (`content`). Opening writes one WAL record,
        // so the summary's barrier is the position after that record.
        let is_write = true;
        let (lease, mut content) =
            store.open(redelivered_from, &mut Barrier::for_next_job(action, world, is_write));
        content.takes_receipts = world.stores_receipts;
        content.start = session_start.into();
        // Commit the opened store to the simulated server.
        world.server.execute(server::Change::Parked(Rc::new(store)));
        let source = source.unwrap_or_else(|| {
            Source::Backfill(Box::new(Backfill::new(world, catalog, fence.clone(), start)))
        });

        Some(Self {
            window: pipeline.window().clone(),
            core: Core::new(pipeline, start, Storage::Ready(content), world.now),
            effects: Effects { confirm: start, ..Effects::default() },
            world,
            process,
            client,
            source,
            mode: action,
            fence,
            lease,
            jobs: VecDeque::new(),
            batches: VecDeque::new(),
            wal_length: 0,
        })
    }
}

/// Returns where the walsender of `server` is asked to start, if the session streams.
fn request_start<'a>(
    world: &World<'_>,
    process: &mut Process,
    state: &State,
    server: &'a Identity,
) -> StreamStart<'a> {
    let stored = process.outdated_resume_point.take().or_else(|| state.checkpoint.resume_point());
    let stored = if world.knows_streamed { stored } else { None };
    let requested = stored.map_or(Lsn::ZERO, |stored| stored.start_on(server));
    StreamStart { server, requested }
}

/// Stores the state under a new epoch, and prepares the parked events. Returns:
///
/// - the session's *fence*, the epoch and the run of the server for which its writes are valid;
/// - the relay's own transactions, so far only the one that has stored the state;
/// - the store of parked events;
/// - the information that the core needs at its start.
fn take_ownership(
    world: &mut World<'_>,
    process: &mut Process,
    state: &mut State,
    catalog: &Catalog,
    action: SessionAction,
) -> (Fence, OwnTransactions, MemoryStore, SessionStart) {
    let checkpoint = &mut state.checkpoint;
    let has_overlap = checkpoint.position < checkpoint.overlap_until;
    if action == SessionAction::Backfill {
        checkpoint.overlap_until = UNKNOWN_OVERLAP_END;
    } else if checkpoint.overlap_until == UNKNOWN_OVERLAP_END {
        checkpoint.overlap_until = world.server.wal_end();
    }
    for (oid, _old_name, new_name) in state.renames(catalog) {
        state.edit_entry(oid, |entry| entry.name = new_name);
        world.coverage.record(Reached::Renamed);
    }

    let mut own_transactions = OwnTransactions::default();
    let takeover_xid = world.take_over(state.clone());
    own_transactions.remember(takeover_xid);
    let fence = Fence { epoch: world.server.data.epoch, server_run: world.server.server_run() };
    // The digests in memory stay valid only if this process ran the preceding session, and the
    // server has not restarted.
    let previous = process.last_session.replace((fence.epoch, fence.server_run.clone()));
    let continues_overlap =
        previous == Some((fence.epoch - 1, fence.server_run.clone())) && has_overlap;
    if !continues_overlap {
        process.backfilled_digests.clear();
    }

    // Parked events get their table's current shape and routes. Those that a backfill will read
    // again are removed.
    let mut store = MemoryStore::clone(&world.server.data.parked);
    requeue_unsent_fallbacks(world, &mut store, state);
    for parked in store.rows.values_mut() {
        if let Some(table) = catalog.tables.get(&world.server.rows[row_id(parked)].table.oid()) {
            let mut shape = table.shape.as_ref().clone();
            shape.bindings.waits_for_gap = catalog.held.contains(&table.oid);
            parked.event.shape = Arc::new(shape);
        }
    }
    store.reroute(&world.settings.config());
    for table in catalog.tables.values() {
        remove_parked_copies(world, &mut store, state, catalog, table);
    }
    if action == SessionAction::Backfill {
        note_overtaken_events(world, &store, state, &fence);
    }
    (fence, own_transactions, store, SessionStart { continues_overlap, ..SessionStart::default() })
}

/// Records in the stored state which tables have parked events after the checkpoint's position.
///
/// Backfilled events get earlier places than those parked events, and so are delivered first, even
/// if they are newer. The slot normally corrects that by streaming the newer events again. If the
/// slot is lost first, the backfill must be repeated, or a key would end on an old event.
fn note_overtaken_events(
    world: &mut World<'_>,
    store: &MemoryStore,
    state: &mut State,
    fence: &Fence,
) {
    let position = state.checkpoint.position;
    for event in store.rows.values().filter(|event| event.place.commit_lsn >= position) {
        state.note_overtaken_event(world.server.rows[row_id(event)].table.oid());
        world.server.execute(server::Change::State(state.clone(), fence.epoch));
    }
}

/// Returns the events that a backfill has delivered or parked, so that a stream from `start` can
/// suppress their duplicates.
///
/// A key whose last parked event came from the stream is added to `session_start.repeated_keys`.
/// That event may be older than the backfilled ones, so their duplicates must follow it instead of
/// being suppressed.
fn overlap(
    process: &Process,
    store: &MemoryStore,
    state: &State,
    start: Lsn,
    session_start: &mut SessionStart,
) -> BackfillOverlap {
    let before = state.checkpoint.position.max(start);
    let until = state.checkpoint.overlap_until;
    let mut overlap =
        BackfillOverlap::new(process.backfilled_digests.iter().copied().collect(), until);
    if start < until {
        for event in store.rows.values().filter(|event| event.place.commit_lsn < before) {
            overlap.add_stored(event, &mut session_start.repeated_keys);
        }
    }
    for event in store.rows.values().filter(|event| event.place.commit_lsn < start) {
        overlap.add_held(event);
    }
    overlap
}
