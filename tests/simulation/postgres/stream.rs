//! Models a replication connection for the PostgreSQL simulation: a walsender that decodes the
//! modeled WAL, and a reader that passes its messages through the production `StreamState`.
//!
//! With pgoutput protocol 2, a large transaction is *streamed* in blocks before it commits. The
//! reader discards these blocks, and reconnects with protocol 1 if they may contain events.
//!
//! `server.slot_positions` lists every position that the slot has had. `world.print` and
//! `world.trace` write to the run's debug log. `record_lsn` converts the index of a WAL record to
//! its LSN, and `record_at` does the reverse.

use std::collections::VecDeque;
use std::sync::Arc;

use pgoutbox_outbox::Transaction;
use pgoutbox_postgres_replication::pgoutput::Streamed;
use pgoutbox_postgres_replication::slot::untagged;
use pgoutbox_postgres_source::progress::{Protocol, SendableCommits, StreamState};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::source::{Change, ReadFrom};

use super::actions::TableId;
use super::checks::Reached;
use super::guard::Guard;
use super::server::{self, RowId, record_at, record_lsn};
use super::world::World;

#[derive(Clone, Copy, Debug)]
enum Message {
    Begin(Transaction),
    Relation(TableId),
    Insert(RowId),
    Commit(Lsn),
    Keepalive(Lsn),
    Streamed(Streamed),
}

pub struct Stream {
    /// The model of the task that drives the tracker. It takes the reader's progress, and supplies
    /// its permits.
    pub guard: Guard,
    /// The reader has met a table that it cannot identify.
    pub is_halted: bool,
    /// Whether this session has finished emptying the slot for a switch to polling.
    is_slot_finished: bool,
    /// The session must end, because a row arrived under a name that its table no longer has. The
    /// name is part of the ordering key.
    pub has_failed: bool,
    /// The end of the last transaction with events. When the simulation ends, it checks that the
    /// relay's stored progress has reached this position. The session sets it to `None` while
    /// the publication omits a table, which turns that check off.
    pub last_event_end: Option<Lsn>,
    progress: StreamState,
    /// The reader's latest sample of `synchronous_standby_names` and of the visible commits.
    sendable: SendableCommits,
    /// How often the server had restarted when the connection was made. Another restart breaks the
    /// connection.
    restarts: u32,
    /// The index of the next WAL record to decode.
    next_record: usize,
    /// The transactions of which this walsender has sent a block.
    streamed_xids: Vec<u32>,
    /// The reader has reconnected, and waits until the tracker has verified that the slot did not
    /// move meanwhile.
    is_reconnecting: bool,
    /// The last position that the walsender has sent.
    sent: Lsn,
    /// The messages that the walsender has sent, and the reader has yet to handle.
    messages: VecDeque<Message>,
    /// The version of each table in its last Relation message, indexed by `TableId`.
    described: [Option<u64>; 3],
    /// The configured tables when the session started.
    tables: Vec<Arc<Table>>,
    /// The open transaction, the number of its next row, and whether it has events.
    open: Option<(Transaction, u32, bool)>,
}

impl Stream {
    /// Starts streaming at the slot's position, or at `resume` if that is later.
    pub fn new(world: &World<'_>, guard: Guard, tables: Vec<Arc<Table>>, resume: Lsn) -> Self {
        let slot_start = *world.server.slot_positions.last().unwrap();
        let start = resume.max(slot_start);
        Self {
            progress: StreamState::new(
                resume,
                untagged(slot_start),
                guard.reader_progress.protocol,
                Arc::clone(&guard.permit),
            ),
            guard,
            is_halted: false,
            is_slot_finished: false,
            has_failed: false,
            last_event_end: None,
            sendable: sendable_commits(&world.server),
            restarts: world.server.restarts,
            next_record: record_at(start),
            sent: Lsn::ZERO,
            streamed_xids: Vec::new(),
            is_reconnecting: false,
            messages: VecDeque::new(),
            described: [None; 3],
            tables,
            open: None,
        }
    }

    pub fn is_connected(&self, world: &World<'_>) -> bool {
        self.restarts == world.server.restarts
    }

    /// Takes a new sample of the synchronous standbys, unless the walsender's server is gone.
    pub fn sample_standbys(&mut self, world: &World<'_>) {
        if self.is_connected(world) {
            self.sendable = sendable_commits(&world.server);
        }
    }

    /// Handles up to `limit` messages, and returns the changes for the core.
    pub fn read(&mut self, world: &mut World<'_>, limit: usize) -> Vec<Change> {
        let mut changes = Vec::new();
        self.progress.set_permit(Arc::clone(&self.guard.permit));
        for _ in 0..limit {
            // A change of the pgoutput protocol needs a new connection, which is made only between
            // transactions.
            if let (None, Some(protocol)) = (self.open, self.progress.next_protocol()) {
                self.reconnect(world, protocol);
            }
            if self.is_reconnecting && self.progress.admit_connection(world.now.instant) {
                self.is_reconnecting = false;
            }
            if self.is_reconnecting {
                break;
            }

            if self.messages.is_empty() && self.is_connected(world) {
                self.decode(world);
            }
            if self.is_halted || self.is_slot_finished || self.has_failed {
                break;
            }
            let Some(message) = self.messages.front().copied() else { break };
            if !self.receive(world, message, &mut changes) {
                break;
            }
            self.messages.pop_front();
        }

        // Between transactions, the core may advance over WAL without events, as far as the guard
        // has verified the publication.
        if self.open.is_none() && !self.is_halted {
            changes.extend(
                self.progress
                    .take_idle_position()
                    .map(|position| Change::Progress(position.into())),
            );
        }
        self.share_with_guard();
        changes
    }

    /// Sends a standby status update.
    pub fn flush(&mut self, world: &mut World<'_>) {
        self.progress.set_permit(Arc::clone(&self.guard.permit));
        // If receipts could not be stored, the position gets a tag that tells this to the next
        // process.
        let lacks_receipts = !world.discarded_receipts.is_empty();
        let position = self.progress.flush_position(self.guard.confirmed, lacks_receipts);
        self.progress.set_flushed(position);
        self.share_with_guard();

        if self.is_connected(world)
            && world.server.slot_positions.last().is_some_and(|slot| *slot < position)
        {
            world.trace(("flushed", position));
            // WAL records are aligned to 8 bytes, so an unaligned position is a tagged one.
            world.coverage.record_if(Reached::Tagged, !position.as_u64().is_multiple_of(8));
            world.server.slot_positions.push(position);
        }
    }

    /// Starts a new walsender with another protocol version.
    fn reconnect(&mut self, world: &mut World<'_>, protocol: Protocol) {
        world.coverage.record(if protocol == Protocol::V1 {
            Reached::FellBack
        } else {
            Reached::ReturnedToProtocol2
        });
        if self.is_connected(world) && std::mem::take(&mut world.moves_slot_at_reconnect) {
            // Another client advances the slot between the two connections.
            world.server.slot_positions.push(world.server.wal_end());
            // Tell the checks that the relay has reason to distrust the slot, and that no row so
            // far is certain to be streamed.
            world.was_slot_disturbed = true;
            world.record_rows_missed_by_slot_from(Lsn::ZERO);
        }

        self.next_record = record_at(
            self.progress
                .received()
                .max(world.server.slot_positions.last().copied().unwrap_or_default()),
        );
        self.messages.clear();
        self.streamed_xids.clear();
        self.described = Default::default();
        self.sent = Lsn::ZERO;
        self.progress.on_reconnected(protocol);
        self.is_reconnecting = true;
    }

    /// The messages of protocol 2 for the next record, if it belongs to a streamed transaction.
    fn decode_streamed_block(&mut self, server: &server::Server) -> Option<Vec<Streamed>> {
        if self.progress.protocol() != Protocol::V2 {
            return None;
        }
        let record = server.wal.get(self.next_record)?;
        let xid = record.xid as u32;
        let (ids, end) = match &record.change {
            // `Bulk` is an open transaction that has outgrown the decoder's memory, and `Inserts`
            // is a commit.
            server::Change::Bulk(ids) => (ids, None),
            _ if !self.streamed_xids.contains(&xid) => return None,
            server::Change::Inserts(ids) => {
                (ids, Some(Streamed::Commit { xid, end_lsn: record_lsn(self.next_record + 1) }))
            }
            // Any other record of a transaction that was streamed is its rollback.
            _ => return Some(vec![Streamed::Abort { xid, subxid: xid }]),
        };

        self.streamed_xids.push(xid);
        // `Row::is_streamed` means that the publication includes the row, under either protocol. A
        // block also omits the rows of a table that has changed since the transaction began.
        let has_content =
            ids.iter().map(|id| &server.rows[*id]).any(|row| row.is_streamed() && !row.follows_ddl);
        let block = [
            Some(Streamed::Start { xid }),
            has_content.then_some(Streamed::Content),
            Some(Streamed::Stop),
            end,
        ];
        Some(block.into_iter().flatten().collect())
    }

    /// Copies the reader's progress to the guard, and passes on the reader's request for a check of
    /// the database, if it has made one.
    fn share_with_guard(&mut self) {
        let request = self.progress.share_progress(&mut self.guard.reader_progress);
        self.guard.request_check(request);
    }

    /// Queues the next transaction that has published rows, or else a keepalive for the skipped
    /// record.
    fn decode(&mut self, world: &mut World<'_>) {
        let server = &mut world.server;
        if let Some(messages) = self.decode_streamed_block(server) {
            self.next_record += 1;
            self.messages.extend(messages.into_iter().map(Message::Streamed));
            self.messages.push_back(Message::Keepalive(record_lsn(self.next_record)));
        } else if let Some(record) = server.wal.get(self.next_record) {
            let xid = record.xid as u32;
            let commit_lsn = record_lsn(self.next_record);
            self.next_record += 1;
            let ids = if let server::Change::Inserts(ids) = &record.change { &**ids } else { &[] };
            for id in ids.iter().copied().filter(|id| server.rows[*id].is_streamed()) {
                let server::Row { table, definition, .. } = server.rows[id];
                let previous_version = self.described[table as usize].replace(definition.version);
                if previous_version != Some(definition.version) {
                    self.messages.push_back(Message::Relation(table));
                }
                self.messages.push_back(Message::Insert(id));
            }
            if !self.messages.is_empty() {
                self.messages.push_front(Message::Begin(Transaction {
                    xid,
                    commit_lsn,
                    commit_time_micros: 0,
                }));
                self.messages.push_back(Message::Commit(record_lsn(self.next_record)));
            }
        }

        let previously_sent = self.sent;
        self.sent = record_lsn(self.next_record);
        if previously_sent < self.sent && self.messages.is_empty() {
            self.messages.push_back(Message::Keepalive(self.sent));
        }
        if world.is_synchronized {
            // With `synchronized_standby_slots`, the standby has whatever the walsender has sent.
            server.replicated_records = server.replicated_records.max(self.next_record);
        }
    }

    /// Handles one message, and appends its changes. Returns false if the reader has to wait and
    /// try the message again.
    fn receive(
        &mut self,
        world: &mut World<'_>,
        message: Message,
        changes: &mut Vec<Change>,
    ) -> bool {
        match message {
            Message::Begin(transaction) => {
                // A transaction is refused only if it lies beyond the point up to which the slot
                // was to be emptied.
                self.is_slot_finished =
                    !self.progress.admit_transaction(transaction.commit_lsn, || world.now.instant);
                let next_ordinal = 0;
                let has_events = false;
                self.open = Some((transaction, next_ordinal, has_events));
            }
            Message::Relation(table) => self.progress.on_relation(table.oid()),
            Message::Insert(id) => return self.insert(world, id, changes),
            Message::Commit(end) => {
                let (_, _, has_events) = self.open.take().unwrap();
                self.progress.on_commit(end, has_events);
                if has_events {
                    self.last_event_end = Some(end);
                }
                changes.push(Change::Commit(end.into()));
            }
            Message::Streamed(message) => {
                let is_handled = self.progress.on_streamed(world.now.instant, message);
                let is_discarded = is_handled && !self.progress.needs_fallback();
                world.coverage.record_if(
                    Reached::DiscardedLarge,
                    is_discarded && matches!(message, Streamed::Commit { .. }),
                );
                return is_handled;
            }
            Message::Keepalive(position) => {
                let in_transaction = false;
                self.progress.on_keepalive(position, in_transaction);
            }
        }
        true
    }

    /// Handles an Insert message. Returns false if the row has to wait for the tracker, or the
    /// session has failed.
    fn insert(&mut self, world: &mut World<'_>, id: RowId, changes: &mut Vec<Change>) -> bool {
        let server::Row { table, definition, .. } = world.server.rows[id];
        let current = world.server.data.tables[table as usize];
        let oid = table.oid();
        if !world.settings.includes_table(table, definition)
            && !world.settings.includes_table(table, current)
        {
            // The table is not configured, under either its name at the insert or its current one.
            //
            // - `Orders` is never removed from the configuration, so it must have been renamed. The
            //   reader halts.
            // - The reader also halts for any table that has left the publication.
            // - Otherwise the table is `Legacy`, which was removed from the configuration on
            //   purpose. The reader skips its rows.
            self.is_halted = table == TableId::Orders || current.published_by.is_none();
            if self.is_halted {
                changes.push(Change::Halt(Failure::fixable("an unknown table")));
            } else {
                // Tell the checks that the slot will not deliver this row.
                world.facts[id].is_only_in_table = true;
            }
            return true;
        }

        let (Transaction { xid, .. }, ..) = self.open.unwrap();
        if !self.sendable.contains(xid) {
            self.sample_standbys(world);
        }
        if !self.sendable.contains(xid) {
            world.coverage.record(Reached::AwaitedStandby);
            return false;
        }

        let known = self.tables.iter().find(|it| it.oid == oid).cloned();
        let is_new = known.is_none();
        let table = known.unwrap_or_else(|| table.describe(definition));
        let (transaction, ordinal, has_events) = self.open.as_mut().unwrap();
        let event = world.server.event(id, &table);
        // A row is *gated* if it needs the tracker's permission, for example because its table may
        // have a gap that the row would overtake. `admit` says whether the current permit
        // gives that permission.
        if self.progress.needs_admission(oid, &event, transaction) {
            if !self.progress.admit(world.now.instant, oid, &event, transaction) {
                world
                    .coverage
                    .record_if(Reached::Held, world.server.data.state.pin_of(oid).is_some());
                return false;
            }
            self.has_failed = is_new && self.progress.has_stale_name(oid, &table.shape);
            if self.has_failed {
                return false;
            }
        }

        // After a backfill, the slot may repeat its events. `Change::Overlap` tells the core
        // whether this event is one of them.
        if let Some(change) = self.progress.on_insert(oid, event, transaction) {
            let is_backfilled = matches!(change, Change::Overlap { is_backfilled: true, .. });
            world.coverage.record_if(Reached::Overlap, is_backfilled);
            world.print(("streamed", id, transaction.commit_lsn, is_backfilled));
            changes.extend([Change::Begin(*transaction, *ordinal, ReadFrom::Stream), change]);
            *has_events = true;
        }
        *ordinal += 1;
        true
    }
}

fn sendable_commits(server: &server::Server) -> SendableCommits {
    if server.has_synchronous_standbys {
        SendableCommits::VisibleIn(server.current_progress().snapshot)
    } else {
        SendableCommits::All
    }
}
