//! Models a backfill for the PostgreSQL simulation: reads pages of rows, and stores each page's
//! cursor once it is settled.
//!
//! Production does much of this in SQL, which the functions here imitate. A row's ID is also the
//! value of its order column. A table's *extent* is the range of rows that a survey has chosen for
//! its backfill. A *copy* is a parked event whose row the backfill will read again, and a *queue*
//! is the parked events of one key.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use pgoutbox_config::Config;
use pgoutbox_outbox::{Position, Transaction};
use pgoutbox_postgres_state::{BackfillCursor, BackfillPhase, Repair, SessionAction, State};
use pgoutbox_postgres_store::parked::CopyFilter;
use pgoutbox_postgres_table::{Catalog, Progress, Table, digest};
use pgoutbox_relay::source::{Change, ReadFrom};

use super::actions::{RowKind, TableId};
use super::checks::{Reached, row_id};
use super::guard::Fence;
use super::server::{self, RowId, Server};
use super::world::{Process, World};
use crate::store::MemoryStore;

pub struct Backfill {
    /// The position up to which the core has settled the events.
    pub confirmed: Position,
    /// All pages are settled and stored.
    pub is_complete: bool,
    /// A read or a write has failed.
    pub has_failed: bool,
    config: Rc<Config>,
    catalog: Catalog,
    /// Detects that another session has taken over, or that the server has restarted.
    fence: Fence,
    /// The state that will be stored once every page read so far is settled.
    state: State,
    /// The position after the last row that was read.
    position: Position,
    /// The pages whose cursor is not stored yet. Each has its end position, the state after it,
    /// and its events' digests.
    pages: VecDeque<(Position, State, Vec<u64>)>,
    /// For each table's OID, the filter that keeps the backfill from needlessly sending rows whose
    /// events were parked when it began.
    copies: BTreeMap<u32, CopyFilter>,
}

impl Backfill {
    pub fn new(world: &mut World<'_>, catalog: Catalog, fence: Fence, start: Position) -> Self {
        let data = &world.server.data;
        let checkpoint = &data.state.checkpoint;
        world.coverage.record_if(Reached::BackfillResumed, checkpoint.backfill.is_some());
        world.coverage.record_if(Reached::BackfillKept, checkpoint.interrupted_backfill.is_some());
        Self {
            confirmed: start,
            is_complete: false,
            has_failed: false,
            config: world.settings.config(),
            catalog,
            fence,
            state: data.state.clone(),
            position: start,
            pages: VecDeque::new(),
            copies: TableId::ALL.map(|table| (table.oid(), copies(&world.server, table))).into(),
        }
    }

    /// Reads the next page, as one transaction for the core. `limit` bounds its rows only if the
    /// table's rows can be sorted. Returns nothing if no table is left, or after a failure.
    pub fn read(&mut self, world: &mut World<'_>, limit: usize) -> Vec<Change> {
        let current = self.state.backfill_cursors().next().map(|cursor| cursor.oid);
        let source = self.config.source.postgres().unwrap();
        let ready = self.catalog.tables.values().filter_map(|table| {
            Some((table, self.state.plan_for(source, &self.catalog, table).backfill_extent()?))
        });
        // Continue with the cursor's table, or else begin the first table that has an extent. This
        // works because `false` sorts before `true`.
        let Some((table, extent)) = ready.min_by_key(|(table, _)| Some(table.oid) != current)
        else {
            return Vec::new();
        };
        let oid = table.oid;
        let id = TableId::from_oid(table.oid);
        let extent = extent.clone();
        let table = Arc::clone(table);

        // A real query would fail if the table or a required column had been renamed since the
        // session began, or the grant revoked.
        let definition = world.server.data.tables[id as usize];
        let has_table_changed = definition.lacks_column
            || definition.lacks_grant
            || id.describe(definition).name != table.name;
        if !self.fence.permits_writes(&world.server) || has_table_changed {
            self.has_failed = true;
        }
        if self.has_failed {
            return Vec::new();
        }

        // Rewriting a table gives its rows a new `xmin`, so a delivered row can look unprocessed
        // and be sent again. `repeats_keys` is set in that case. The later rows of its key
        // are then sent again too, so that the newest event remains the key's last record.
        let mut rows = if extent.repeats_keys {
            with_rest_of_keys(&world.server, &self.state, id)
        } else {
            pending_rows(&world.server, &self.state, id)
        };
        if let Some((first, last)) = extent.bounds() {
            rows.retain(|row| (first..=last).contains(&(*row as i64)));
            rows.truncate(limit);
            let is_automatic = self.state.pin_of(oid).unwrap().repair != Repair::Requested;
            world
                .coverage
                .record_if(Reached::BackfilledByTime, is_automatic && !id.has_order_column());
        } else {
            // Without a range, rows are read in their arbitrary physical order.
            // Reversing them is the worst case.
            rows.reverse();
            let is_requested = self.state.pin_of(oid).unwrap().repair == Repair::Requested;
            // An operator who requests such a backfill accepts the loss of order, so the checks
            // must tolerate it.
            if is_requested {
                for row in &rows {
                    world.facts[*row].is_unordered = true;
                }
            }
        }

        // A full page of an ordered table moves the cursor. Any other page completes the table.
        let next = if let Some(last) = rows.get(limit - 1)
            && world.server.has_order(id)
        {
            let phase = BackfillPhase::Ordered;
            let after = Some(*last as i128);
            // The model omits `files`, which only a scan in physical order needs, and `rows`, which
            // only progress reports use.
            Some(BackfillCursor {
                oid,
                phase,
                after,
                files: String::new(),
                rows: None,
                by_time: None,
            })
        } else {
            None
        };
        self.state.record_backfill_page(oid, &extent, next.as_ref());

        let copies = self.copies.entry(oid).or_default();
        let ordering = table.ordering();
        rows.retain(|row| copies.should_send(&world.server.event(*row, &table), &ordering));
        world.print(("backfilled", &rows, self.position));
        world.coverage.record_if(Reached::Backfilled, !rows.is_empty());

        // Backfilled rows have no known commit. They all share one stand-in LSN, and are told apart
        // by an ordinal that counts them.
        let first = self.position.next_row_place();
        let events = rows.iter().map(|row| world.server.event(*row, &table));
        let events: Vec<_> = events.collect();
        self.position =
            Position::new(first.commit_lsn.as_u64(), u64::from(first.ordinal) + rows.len() as u64);
        self.pages.push_back((
            self.position,
            self.state.clone(),
            events.iter().map(digest).collect(),
        ));

        let transaction =
            Transaction { xid: 0, commit_lsn: first.commit_lsn, commit_time_micros: 0 };
        let events = events.into_iter().map(Change::Event);
        [Change::Begin(transaction, first.ordinal, ReadFrom::Table)]
            .into_iter()
            .chain(events)
            .chain([Change::Commit(self.position)])
            .collect()
    }

    /// Stores the state after the last settled page.
    pub fn flush(&mut self, world: &mut World<'_>, process: &mut Process) {
        if !self.fence.permits_writes(&world.server) {
            self.has_failed = true;
        }
        while let Some((_, mut state, digests)) =
            self.pages.pop_front_if(|(end, ..)| *end <= self.confirmed && !self.has_failed)
        {
            // The digests let a later streaming session recognize the events that were backfilled.
            process.backfilled_digests.extend(digests);
            // `state` was cloned when the page was read, so it lacks any audit exemptions that were
            // stored since. Production keeps them, because it applies only its changes
            // to the stored state. The model replaces the whole state, and so must copy them.
            for (oid, stored) in &world.server.data.state.registry.tables {
                state.edit_entry(*oid, |entry| entry.exemptions.clone_from(&stored.exemptions));
            }
            // Every write of the state also exempts the rows whose receipts could not be stored.
            world.add_exemptions(&mut state);
            self.is_complete = state.action(self.config.source.postgres().unwrap(), &self.catalog)
                != SessionAction::Backfill;
            // Commit the state to the simulated database, under this session's epoch, the counter
            // that each takeover raises.
            world.server.execute(server::Change::State(state, self.fence.epoch));
        }
    }
}

/// Builds the filter that decides which of the table's rows the backfill omits, as production does
/// in SQL.
///
/// A copy's row is normally omitted, because the parked event will be delivered. But a queue can be
/// out of order, as when event 1 is parked behind event 2. Row 2 is then sent again, so that the
/// key ends on its newest event.
fn copies(server: &Server, table: TableId) -> CopyFilter {
    let will_be_read = pending_rows(server, &server.data.state, table);
    let order_value = |row: RowId| server.has_order(table).then_some(row as i64);
    let mut filter = CopyFilter::default();
    let mut queue_ends = BTreeMap::new();
    for event in server.data.parked.rows.values() {
        let row = row_id(event);
        if will_be_read.contains(&row) {
            filter.add_copy(event, order_value(row));
        }
        if server.rows[row].table == table {
            queue_ends.insert(&event.key, event);
        }
    }
    for event in queue_ends.into_values() {
        filter.add_queue_end(event, order_value(row_id(event)));
    }
    filter
}

/// Returns the table's unprocessed rows that the backfill has yet to read.
fn pending_rows(server: &Server, state: &State, table: TableId) -> Vec<RowId> {
    after_cursor(server.unprocessed_rows(table, &state.progress(table.oid())), state, table)
}

/// Returns the table's unprocessed rows and all later rows of their keys, as far as the backfill
/// has yet to read them.
fn with_rest_of_keys(server: &Server, state: &State, table: TableId) -> Vec<RowId> {
    let unprocessed = server.unprocessed_rows(table, &state.progress(table.oid()));
    // Empty progress selects every row.
    let mut rows = server.unprocessed_rows(table, &Progress::default());
    rows.retain(|row| {
        unprocessed
            .iter()
            .any(|earlier| earlier <= row && server.rows[*earlier].key == server.rows[*row].key)
    });
    after_cursor(rows, state, table)
}

/// Returns the `rows` that follow the backfill's cursor, or all of them if the cursor is not in
/// `table`.
fn after_cursor(mut rows: Vec<RowId>, state: &State, table: TableId) -> Vec<RowId> {
    let cursor = state.backfill_cursor(table.oid());
    if let Some(last_read) = cursor.and_then(|cursor| cursor.after) {
        rows.retain(|row| (*row as i128) > last_read);
    }
    rows
}

/// Deletes the fallbacks whose rows were sent and still exist. Any other returns to its queue, with
/// the later ones of its key.
pub fn requeue_unsent_fallbacks(world: &mut World<'_>, store: &mut MemoryStore, state: &State) {
    let server = &world.server;
    let mut requeued_keys = Vec::new();
    for (place, event) in std::mem::take(&mut store.fallbacks) {
        let id = row_id(&event);
        let table = server.rows[id].table;
        let key = (table, server.rows[id].key);
        let exists = server.visible(table).any(|(row, _)| row == id);
        let is_pending =
            state.pin_of(table.oid()).is_some() && pending_rows(server, state, table).contains(&id);
        if exists && !is_pending && !requeued_keys.contains(&key) {
            continue;
        }
        requeued_keys.push(key);
        store.rows.insert(place, event);

        // Nothing repeats the later rows that the slot has missed, so they can precede this event.
        let is_missed_later_row = |later: RowId| {
            (server.rows[later].table, server.rows[later].key) == key
                && (!server.rows[later].is_streamed() || world.facts[later].is_only_in_table)
        };
        if !is_pending && (id + 1..server.rows.len()).any(is_missed_later_row) {
            world.facts[id].is_unordered = true;
        }
    }
}

/// Removes the copies at the end of each queue from the store, because the backfill will read their
/// rows again.
pub fn remove_parked_copies(
    world: &mut World<'_>,
    store: &mut MemoryStore,
    state: &State,
    catalog: &Catalog,
    table: &Table,
) {
    let config = world.settings.config();
    let source = config.source.postgres().unwrap();
    let plan = state.plan_for(source, catalog, table);
    if !plan.will_backfill() || catalog.held.contains(&table.oid) || store.rows.is_empty() {
        return;
    }
    let id = TableId::from_oid(table.oid);
    let range = plan.backfill_extent().and_then(|it| it.range);
    let mut will_be_read = pending_rows(&world.server, state, id);
    will_be_read
        .retain(|row| range.is_none_or(|(first, last)| (first..=last).contains(&(*row as i64))));

    // After a lost slot, a copy stays unless the backfill reads an earlier row of its key that has
    // none. A row without an `xid` could make the backfill repeat any key, so no copy stays then.
    let rows = &world.server.rows;
    let has_copy = |row: RowId| store.rows.values().any(|event| row_id(event) == row);
    let is_preceded = |key| {
        let of_key = will_be_read.iter().filter(|row| rows[**row].key == key);
        of_key.skip_while(|row| has_copy(**row)).any(|row| has_copy(*row))
    };
    let all_have_xid = id.has_order_column()
        && will_be_read.iter().all(|row| rows[*row].kind != RowKind::WithoutXid);
    let kept_before = state.parked_kept_before(source, table.oid, &plan).filter(|_| all_have_xid);

    // Go from the newest event to the oldest. An event that neither the backfill nor the slot will
    // deliver again must stay, and so must the earlier events of its key. The slot delivers the
    // events from the checkpoint's position on.
    let was_held = id == TableId::Legacy && world.has_held_legacy;
    let mut keys_to_keep = Vec::new();
    let mut released = Vec::new();
    for event in
        store.rows.values().rev().filter(|event| world.server.rows[row_id(event)].table == id)
    {
        let is_copy = will_be_read.contains(&row_id(event));
        let is_kept = kept_before.is_some_and(|position| event.place.commit_lsn < position)
            && !is_preceded(rows[row_id(event)].key);
        if is_copy && !is_kept && !keys_to_keep.contains(&&event.key) {
            if state.has_hold(source, table.oid) {
                store.fallbacks.insert(event.place, event.clone());
            } else {
                // From now on, only the backfill can deliver this event.
                world.facts[row_id(event)].is_only_in_table = true;
            }
            released.push(event.place);
        } else if !is_copy && event.place.commit_lsn < state.checkpoint.position {
            keys_to_keep.push(&event.key);
        } else if is_copy && was_held {
            // The event has waited behind the gap, but must now precede it, together with a later
            // event whose row was deleted.
            world.facts[row_id(event)].is_unordered = true;
        }
    }
    world.coverage.record_if(Reached::CopyReleased, !released.is_empty());
    store.rows.retain(|place, _| !released.contains(place));
}
