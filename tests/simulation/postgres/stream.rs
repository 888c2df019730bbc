//! A walsender, and a reader that passes its messages through the production `StreamState`.

use std::collections::VecDeque;
use std::sync::Arc;

use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::outbox::Transaction;
use pgoutbox::internals::progress::{StreamState, Table};
use pgoutbox::internals::relay::Change;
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
            progress: StreamState::new(resume, Arc::clone(&guard.permit)),
            guard,
            is_halted: false,
            is_drained: false,
            has_failed: false,
            last_event_end: None,
            timeline: world.server.timeline,
            restarts: world.server.restarts,
            next_record: record_at(start),
            sent: Lsn::ZERO,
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

    fn publish(&mut self) {
        let request = self.progress.publish(&mut self.guard.report);
        self.guard.request(request);
    }

    /// Queues the next transaction that has published rows, or else a keepalive for the skipped record.
    fn decode(&mut self, world: &mut World<'_>) {
        let server = &mut world.server;
        if let Some(record) = server.wal.get(self.next_record) {
            let (xid, commit_lsn) = (record.xid as u32, lsn(self.next_record));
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
            Message::Keepalive(position) => self.progress.keepalive(position, false),
        }
        true
    }

    fn insert(&mut self, world: &mut World<'_>, id: RowId, changes: &mut Vec<Change>) -> bool {
        let server::Row { table, definition, .. } = world.server.rows[id];
        let (current, oid) = (world.server.data.tables[table as usize], table.oid());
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
        let (is_new, table) =
            (known.is_none(), known.unwrap_or_else(|| table.describe(definition)));
        let (transaction, ordinal, has_events) = self.open.as_mut().unwrap();
        if self.progress.is_gated(oid) {
            if !self.progress.admit(world.now.instant, oid, transaction.xid) {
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
        let event = world.server.event(id, &table);
        if self.progress.insert(oid, &event, transaction.commit_lsn) {
            world.print(("streamed", id, transaction.commit_lsn));
            changes.extend([Change::Begin(*transaction, *ordinal), Change::Event(event)]);
            *has_events = true;
        } else {
            world.coverage.mark(Reached::Suppressed);
        }
        *ordinal += 1;
        true
    }
}
