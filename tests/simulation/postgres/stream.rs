//! A walsender, and a reader that passes its messages through the production `StreamState`.

use std::collections::VecDeque;
use std::sync::Arc;

use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::outbox::Transaction;
use pgoutbox::internals::pgoutput::Streamed;
use pgoutbox::internals::progress::{Protocol, StreamState, Table};
use pgoutbox::internals::relay::{Change, ReadFrom};
use pgoutbox::lsn::Lsn;

use super::actions::TableId;
use super::checks::Reached;
use super::guard::Guard;
use super::server::{self, RowId, lsn, record_at};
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
    pub guard: Guard,
    /// The reader has met a table that it cannot identify.
    pub is_halted: bool,
    is_drained: bool,
    pub has_failed: bool,
    /// The end of the last transaction with events, unless a coverage gap has followed it.
    pub last_event_end: Option<Lsn>,
    pub timeline: u32,
    progress: StreamState,
    /// The server's restarts when the connection was made.
    restarts: u32,
    next_record: usize,
    /// The transactions of which this walsender has sent a block.
    streamed: Vec<u32>,
    is_reconnecting: bool,
    /// The last position that the walsender has sent.
    sent: Lsn,
    messages: VecDeque<Message>,
    /// The version of each table in its last Relation message.
    described: [Option<u64>; 3],
    /// The configured tables when the session started.
    tables: Vec<Arc<Table>>,
    /// The open transaction, the number of its next row, and whether it has events.
    open: Option<(Transaction, u32, bool)>,
}

impl Stream {
    pub fn new(world: &World<'_>, guard: Guard, tables: Vec<Arc<Table>>, resume: Lsn) -> Self {
        let start = resume.max(*world.server.slot.last().unwrap());
        Self {
            progress: StreamState::new(resume, guard.report.protocol, Arc::clone(&guard.permit)),
            guard,
            is_halted: false,
            is_drained: false,
            has_failed: false,
            last_event_end: None,
            timeline: world.server.timeline,
            restarts: world.server.restarts,
            next_record: record_at(start),
            sent: Lsn::ZERO,
            streamed: Vec::new(),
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

    pub fn read(&mut self, world: &mut World<'_>, limit: usize) -> Vec<Change> {
        let mut changes = Vec::new();
        self.progress.set_permit(Arc::clone(&self.guard.permit));
        for _ in 0..limit {
            if let (None, Some(protocol)) = (self.open, self.progress.next_protocol()) {
                self.reconnect(world, protocol);
            }
            self.is_reconnecting =
                self.is_reconnecting && !self.progress.admit_connection(world.now.instant);
            if self.is_reconnecting {
                break;
            }
            if self.messages.is_empty() && self.is_connected(world) {
                self.decode(world);
            }
            match self
                .messages
                .front()
                .copied()
                .filter(|_| !(self.is_halted || self.is_drained || self.has_failed))
            {
                Some(message) if self.receive(world, message, &mut changes) => {
                    self.messages.pop_front()
                }
                _ => break,
            };
        }
        if self.open.is_none() && !self.is_halted {
            changes.extend(
                self.progress.take_idle().map(|position| Change::Progress(position.into())),
            );
        }
        self.publish();
        changes
    }

    /// Sends a standby status update.
    pub fn flush(&mut self, world: &mut World<'_>) {
        self.progress.set_permit(Arc::clone(&self.guard.permit));
        let position =
            self.progress.flush_position(self.guard.confirmed, !world.discarded.is_empty());
        self.progress.set_flushed(position);
        self.publish();
        if self.is_connected(world) && world.server.slot.last().is_some_and(|slot| *slot < position)
        {
            world.trace(("flushed", position));
            world.coverage.mark_if(Reached::Tagged, !position.as_u64().is_multiple_of(8));
            world.server.slot.push(position);
        }
    }

    fn reconnect(&mut self, world: &mut World<'_>, protocol: Protocol) {
        world.coverage.mark(if protocol == Protocol::V1 {
            Reached::FellBack
        } else {
            Reached::ReturnedToProtocol2
        });
        if self.is_connected(world) && std::mem::take(&mut world.moves_slot) {
            world.server.slot.push(world.server.wal_end());
            world.was_slot_disturbed = true;
            world.forfeit_deleted(Lsn::ZERO);
        }
        self.next_record = record_at(
            self.progress.received().max(world.server.slot.last().copied().unwrap_or_default()),
        );
        (self.messages, self.streamed, self.described, self.sent) = Default::default();
        self.progress.on_reconnected(protocol);
        self.is_reconnecting = true;
    }

    /// The messages of protocol 2 for the next record, if it belongs to a streamed transaction.
    fn streamed(&mut self, server: &server::Server) -> Option<Vec<Streamed>> {
        let record = server
            .wal
            .get(self.next_record)
            .filter(|_| self.progress.protocol() == Protocol::V2)?;
        let xid = record.xid as u32;
        let (ids, end) = match &record.change {
            server::Change::Bulk(ids) => (ids, None),
            _ if !self.streamed.contains(&xid) => return None,
            server::Change::Inserts(ids) => {
                (ids, Some(Streamed::Commit { xid, end_lsn: lsn(self.next_record + 1) }))
            }
            _ => return Some(vec![Streamed::Abort { xid, subxid: xid }]),
        };
        self.streamed.push(xid);
        let has_content =
            ids.iter().map(|id| &server.rows[*id]).any(|it| it.is_streamed() && !it.follows_ddl);
        let block = [
            Some(Streamed::Start { xid }),
            has_content.then_some(Streamed::Content),
            Some(Streamed::Stop),
            end,
        ];
        Some(block.into_iter().flatten().collect())
    }

    fn publish(&mut self) {
        let request = self.progress.publish(&mut self.guard.report);
        self.guard.request(request);
    }

    /// Queues the next transaction that has published rows, or else a keepalive for the skipped record.
    fn decode(&mut self, world: &mut World<'_>) {
        let server = &mut world.server;
        if let Some(messages) = self.streamed(server) {
            self.next_record += 1;
            self.messages.extend(messages.into_iter().map(Message::Streamed));
            self.messages.push_back(Message::Keepalive(lsn(self.next_record)));
        } else if let Some(record) = server.wal.get(self.next_record) {
            let xid = record.xid as u32;
            let commit_lsn = lsn(self.next_record);
            self.next_record += 1;
            let ids = if let server::Change::Inserts(ids) = &record.change { &**ids } else { &[] };
            for id in ids.iter().copied().filter(|id| server.rows[*id].is_streamed()) {
                let server::Row { table, definition, .. } = server.rows[id];
                if self.described[table as usize].replace(definition.version)
                    != Some(definition.version)
                {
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
                self.messages.push_back(Message::Commit(lsn(self.next_record)));
            }
        }
        if std::mem::replace(&mut self.sent, lsn(self.next_record)) < self.sent
            && self.messages.is_empty()
        {
            self.messages.push_back(Message::Keepalive(self.sent));
        }
        if world.is_synchronized {
            server.replicated = server.replicated.max(self.next_record);
        }
    }

    /// Returns false if the reader has to wait.
    fn receive(
        &mut self,
        world: &mut World<'_>,
        message: Message,
        changes: &mut Vec<Change>,
    ) -> bool {
        match message {
            Message::Begin(transaction) => {
                self.is_drained =
                    !self.progress.begin(transaction.commit_lsn, || world.now.instant);
                self.open = Some((transaction, 0, false));
            }
            Message::Relation(table) => self.progress.relation(table.oid()),
            Message::Insert(id) => return self.insert(world, id, changes),
            Message::Commit(end) => {
                let has_events = self.open.take().unwrap().2;
                self.progress.commit(end, has_events);
                self.last_event_end = if has_events { Some(end) } else { self.last_event_end };
                changes.push(Change::Commit(end.into()));
            }
            Message::Streamed(message) => {
                let has_passed = self.progress.on_streamed(world.now.instant, message);
                let is_discarded = has_passed && !self.progress.needs_fallback();
                world.coverage.mark_if(
                    Reached::DiscardedLarge,
                    is_discarded && matches!(message, Streamed::Commit { .. }),
                );
                return has_passed;
            }
            Message::Keepalive(position) => self.progress.keepalive(position, false),
        }
        true
    }

    fn insert(&mut self, world: &mut World<'_>, id: RowId, changes: &mut Vec<Change>) -> bool {
        let server::Row { table, definition, .. } = world.server.rows[id];
        let current = world.server.data.tables[table as usize];
        let oid = table.oid();
        if !world.settings.reads(table, definition) && !world.settings.reads(table, current) {
            // The reader skips a published table that it is not configured for, unless that is a renamed outbox.
            self.is_halted = table == TableId::Orders || current.published_by.is_none();
            changes
                .extend(self.is_halted.then(|| Change::Halt(Failure::fixable("an unknown table"))));
            world.facts[id].is_only_in_table |= !self.is_halted;
            world.facts[id].is_unordered |= !self.is_halted;
            return true;
        }
        let known = self.tables.iter().find(|it| it.oid == oid).cloned();
        let is_new = known.is_none();
        let table = known.unwrap_or_else(|| table.describe(definition));
        let (transaction, ordinal, has_events) = self.open.as_mut().unwrap();
        let event = world.server.event(id, &table);
        if self.progress.is_gated(oid, &event, transaction) {
            if !self.progress.admit(world.now.instant, oid, &event, transaction) {
                world
                    .coverage
                    .mark_if(Reached::Held, world.server.data.state.pin_of(oid).is_some());
                return false;
            }
            self.has_failed = is_new && self.progress.has_stale_name(oid, &table.shape);
            if self.has_failed {
                return false;
            }
        }
        if let Some(change) = self.progress.insert(oid, event, transaction.commit_lsn) {
            let is_backfilled = matches!(change, Change::Overlap { is_backfilled: true, .. });
            world.coverage.mark_if(Reached::Overlap, is_backfilled);
            world.print(("streamed", id, transaction.commit_lsn, is_backfilled));
            changes.extend([Change::Begin(*transaction, *ordinal, ReadFrom::Stream), change]);
            *has_events = true;
        }
        *ordinal += 1;
        true
    }
}
