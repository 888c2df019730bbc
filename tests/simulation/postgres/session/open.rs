//! Plays the backend's part: takes over the stored state, and opens the source that it calls for.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use pgoutbox::internals::outbox::Position;
use pgoutbox::internals::progress::{
    self, BackfillOverlap, Catalog, OwnTransactions, OwnedState, SlotInfo, Source as StateSource,
    State, backfill_start, next_session, untagged,
};
use pgoutbox::internals::relay::{Core, Effects, Pipeline, SessionStart, Storage};
use pgoutbox::lsn::Lsn;

use super::{Barrier, Session, Source};
use crate::postgres::actions::TableId;
use crate::postgres::backfill::{Backfill, release_copies};
use crate::postgres::checks::{Reached, row_id};
use crate::postgres::guard::{Fence, Guard, snapshot};
use crate::postgres::server;
use crate::postgres::stream::Stream;
use crate::postgres::world::{Process, World};
use crate::sinks::SharedClient;
use crate::store::MemoryStore;

/// Stands for the end of the WAL until a streaming session reads it.
const UNKNOWN: Lsn = Lsn::new(u64::MAX);

impl<'a, 'h> Session<'a, 'h> {
    /// `None` if the preflight check fails.
    pub fn open(
        world: &'a mut World<'h>,
        process: &'a mut Process,
        pipeline: &'a mut Pipeline,
        client: &'a SharedClient,
    ) -> Option<Self> {
        let settings = world.settings;
        let tables = &world.server.data.tables;
        let is_readable =
            settings.reads(TableId::Orders, tables[0]) && tables.iter().all(|it| !it.lacks_column);
        if !(settings.is_covered(tables) || settings.polls && is_readable) {
            return None;
        }
        let config = settings.config();
        let slot = *world.server.slot.last().unwrap();
        let mut state = world.stored_state();
        let resume = process.resume.take().filter(|it| {
            (it.timeline, it.epoch) == (world.server.timeline, world.server.data.epoch)
                && it.stored <= state.checkpoint.position
        });
        let catalog = world.catalog(&state);
        state.observe_slot(
            &SlotInfo { confirmed_flush_lsn: Some(slot), ..SlotInfo::default() },
            false,
            world.now.wall,
        );
        state.observe(config.source.postgres().unwrap(), &catalog);
        let action = next_session(config.source.postgres().unwrap(), &mut state, &catalog, true);
        world.prepare_receipts(&mut state);
        if state.checkpoint.source == StateSource::Tables {
            world.take_over(state);
            return None;
        }
        world.trace(("session", action as u8, slot, state.checkpoint.position));
        world.coverage.mark_if(Reached::ReplacedSlot, state.checkpoint.replaced_at.is_some());
        world.coverage.mark_if(Reached::Drain, action == progress::Action::Drain);
        let drain = (action == progress::Action::Drain).then(|| snapshot(world));
        let (fence, own_transactions, mut store, mut facts) =
            take(world, process, &mut state, &catalog, action);
        let position = state.checkpoint.position;
        let (start, repeated_from, source) = if action == progress::Action::Backfill {
            let last_parked = store.rows.keys().copied().rfind(|place| place.commit_lsn < position);
            (backfill_start(position, last_parked), position.into(), None)
        } else {
            world.coverage.mark_if(Reached::Resumed, resume.is_some());
            let resume = resume.map_or(Lsn::ZERO, |it| it.position.lsn());
            let start = Position::from(untagged(slot).max(resume));
            let overlap = overlap(process, &store, &state, start.lsn(), &mut facts);
            let tables = catalog.tables.values().cloned().collect();
            let owned = OwnedState { state, own_transactions, catalog: catalog.clone(), overlap };
            let guard = Guard::new(world, fence.clone(), owned, drain);
            (
                start,
                start,
                Some(Source::Stream(Box::new(Stream::new(world, guard, tables, resume)))),
            )
        };
        let (lease, mut content) = store.open(repeated_from, &mut Barrier::of(action, world, true));
        content.takes_receipts = world.stores_receipts;
        content.start = facts.into();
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
            action,
            fence,
            lease,
            jobs: VecDeque::new(),
            batches: VecDeque::new(),
            wal_length: 0,
        })
    }
}

/// Raises the epoch, and prepares the parked events for the session.
fn take(
    world: &mut World<'_>,
    process: &mut Process,
    state: &mut State,
    catalog: &Catalog,
    action: progress::Action,
) -> (Fence, OwnTransactions, MemoryStore, SessionStart) {
    let checkpoint = &mut state.checkpoint;
    let has_overlap = checkpoint.position < checkpoint.overlap_until;
    checkpoint.overlap_until = match checkpoint.overlap_until {
        _ if action == progress::Action::Backfill => UNKNOWN,
        UNKNOWN => world.server.wal_end(),
        until => until,
    };
    for (oid, _, name) in state.renames(catalog) {
        state.edit(oid, |entry| entry.name = name);
        world.coverage.mark(Reached::Renamed);
    }
    let mut own_transactions = OwnTransactions::default();
    own_transactions.remember(world.take_over(state.clone()));
    let fence = Fence { epoch: world.server.data.epoch, incarnation: world.server.incarnation() };
    let previous = process.last_session.replace((fence.epoch, fence.incarnation.clone()));
    let continues_overlap =
        previous == Some((fence.epoch - 1, fence.incarnation.clone())) && has_overlap;
    if !continues_overlap {
        process.overlap.clear();
    }
    let mut store = MemoryStore::clone(&world.server.data.parked);
    for parked in store.rows.values_mut() {
        if let Some(table) = catalog.tables.get(&world.server.rows[row_id(parked)].table.oid()) {
            parked.event.shape = Arc::clone(&table.shape);
        }
    }
    store.reroute(&world.settings.config());
    catalog.tables.values().for_each(|table| release_copies(world, &mut store, state, table));
    if action == progress::Action::Backfill {
        note_overtaken_events(world, &store, state, &fence);
    }
    (fence, own_transactions, store, SessionStart { continues_overlap, ..SessionStart::default() })
}

/// Stores which tables still have parked events after the stored position, because a backfill is queued ahead of those.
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

/// The events that a backfill has settled, and that a stream from `start` may repeat.
fn overlap(
    process: &Process,
    store: &MemoryStore,
    state: &State,
    start: Lsn,
    facts: &mut SessionStart,
) -> BackfillOverlap {
    let before = state.checkpoint.position.max(start);
    let until = state.checkpoint.overlap_until;
    let mut overlap = BackfillOverlap::new(process.overlap.iter().copied().collect(), until);
    for event in store.rows.values().filter(|it| it.place.commit_lsn < before && start < until) {
        overlap.add_stored(event, &mut facts.repeated_keys);
    }
    overlap
}
