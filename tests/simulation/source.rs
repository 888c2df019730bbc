//! A write-ahead log with one replication slot. An event's ID is its index in commit order.
//!
//! A table read takes the oldest unconfirmed events out of the log, and numbers them just below the slot's position.
//! While the synchronous standby is missing, the slot streams new commits, but queries do not see them.

use std::ops::Range;

use pgoutbox::internals::outbox::{OutboxEvent, Position, Transaction};
use pgoutbox::internals::parked::Place;
use pgoutbox::internals::relay::{Change, ReadFrom};
use pgoutbox::lsn::Lsn;

use crate::actions::{Key, Kind, Topic};
use crate::fixtures::{row, transaction};
use crate::store::Log;

/// The most changes in one batch.
pub const MAX_BATCH: usize = 4;

/// Events alone never reach it, and a tenth of it pays for one parked event.
pub const WAL_BUDGET: u64 = 10_000;

/// The transaction ID of the rows of a table read, as after a restore from another server. It never becomes visible.
pub const FOREIGN_XID: u32 = u32::MAX;

/// Leaves an LSN for table reads between a commit and its end.
const RECORD: u64 = 3;

pub struct Event {
    pub key: Key,
    pub topic: Topic,
    pub kind: Kind,
    pub place: Place,
    pub transaction: Transaction,
    pub row: OutboxEvent,
}

enum Entry {
    Begin,
    Event(usize),
    Commit,
}

#[derive(Default)]
pub struct Wal {
    pub events: Vec<Event>,
    pub uncommitted: Vec<(Key, Topic, Kind)>,
    /// During a table read, its stored cursor.
    pub slot: Position,
    /// The IDs of the events of an unfinished table read.
    pub table_read: Option<Range<usize>>,
    rows_read: u32,
    /// While the synchronous standby is missing: queries do not see the commits after this LSN.
    visible_until: Option<u64>,
    /// Each with the LSN of its commit record.
    entries: Vec<(u64, Entry)>,
    end: u64,
}

/// One replication connection.
pub struct Stream {
    next: usize,
    /// The start, and every commit and keepalive position sent since.
    pub positions: Vec<Position>,
    /// The IDs of the events sent.
    pub events: Range<usize>,
    /// The store has told this stream's session that every write up to here is durable.
    pub reported_durable: Position,
}

impl Wal {
    pub fn end(&self) -> Position {
        Position::new(self.end, 0)
    }

    /// Appends a commit record, and returns the position after it.
    pub fn advance(&mut self) -> Position {
        self.end += RECORD;
        self.end()
    }

    pub fn write_other(&mut self, bytes: u64) {
        self.end += bytes.next_multiple_of(RECORD);
    }

    pub fn commit(&mut self) {
        if self.uncommitted.is_empty() {
            return;
        }
        let lsn = self.end + 1;
        self.entries.push((lsn, Entry::Begin));
        for (ordinal, (key, topic, kind)) in (0..).zip(self.uncommitted.drain(..)) {
            let id = self.events.len();
            let place = Place { commit_lsn: Lsn::new(lsn), ordinal };
            self.events.push(Event {
                key,
                topic,
                kind,
                place,
                transaction: transaction(lsn),
                row: row(id, key, topic, kind),
            });
            self.entries.push((lsn, Entry::Event(id)));
        }
        self.entries.push((lsn, Entry::Commit));
        self.advance();
    }

    pub fn lose_standby(&mut self) {
        self.visible_until.get_or_insert(self.end);
    }

    pub fn restore_standby(&mut self) {
        self.visible_until = None;
    }

    /// The position up to which the standby has every write. `None` while it is missing, and for a table read, which has no barriers.
    pub fn durable_position(&self) -> Option<Position> {
        let is_standby_missing = self.visible_until.is_some();
        if is_standby_missing { None } else { self.barrier() }
    }

    /// Makes the commits so far visible. A missing standby still delays later ones.
    pub fn reveal_commits(&mut self) {
        if let Some(lsn) = &mut self.visible_until {
            *lsn = self.end;
        }
    }

    /// The ID of a streamed transaction is the LSN of its commit.
    pub fn is_visible(&self, xid: u32) -> bool {
        u64::from(xid) <= self.visible_until.unwrap_or(self.end)
    }

    /// Queries see the rows of this many events.
    pub fn visible_events(&self) -> usize {
        let last_commit = Lsn::new(self.visible_until.unwrap_or(self.end));
        self.events.partition_point(|event| event.place.commit_lsn <= last_commit)
    }

    pub fn begin_table_read(&mut self, ids: Range<usize>) {
        let lsn = self.slot.lsn().as_u64() - 1;
        self.slot = Position::new(lsn, self.rows_read.into());
        for event in &mut self.events[ids.clone()] {
            event.place = Place { commit_lsn: Lsn::new(lsn), ordinal: self.rows_read };
            event.transaction.commit_lsn = Lsn::new(lsn);
            event.transaction.xid = FOREIGN_XID;
            self.rows_read += 1;
        }
        self.entries.retain(|(_, entry)| !matches!(entry, Entry::Event(id) if ids.contains(id)));
        self.table_read = Some(ids);
    }

    pub fn end_table_read(&mut self) {
        self.slot = Position::new(self.slot.lsn().as_u64() + 1, 0);
        self.table_read = None;
    }

    /// The last position that the current source can send.
    pub fn source_end(&self) -> Position {
        self.table_read.as_ref().map_or(self.end(), |ids| after_row(self.events[ids.end - 1].place))
    }

    pub fn events_before(&self, position: Position) -> usize {
        self.events.partition_point(|event| event.place < position.next_row())
    }

    pub fn stream(&self, start: Position) -> Stream {
        let next = self.entries.partition_point(|(lsn, _)| Lsn::new(*lsn) < start.lsn());
        let first = self.events_before(start);
        Stream { next, positions: vec![start], events: first..first, reported_durable: start }
    }
}

impl Log for Wal {
    fn append(&mut self) {
        self.advance();
    }

    fn barrier(&self) -> Option<Position> {
        self.table_read.is_none().then(|| self.end())
    }
}

impl Stream {
    pub fn received(&self) -> Position {
        *self.positions.last().unwrap()
    }

    pub fn read(&mut self, wal: &Wal, limit: usize) -> Vec<Change> {
        if wal.table_read.is_some() {
            let Event { place, transaction, row, .. } = &wal.events[self.events.end];
            self.events.end += 1;
            self.positions.push(after_row(*place));
            return vec![
                Change::Begin(*transaction, place.ordinal, ReadFrom::Table),
                Change::Event(row.clone()),
                Change::Commit(self.received()),
            ];
        }
        if self.next == wal.entries.len() {
            self.positions.push(wal.end());
            return vec![Change::Progress(wal.end())];
        }
        let entries = wal.entries[self.next..].iter().take(limit);
        self.next += entries.len();
        let change = |(lsn, entry): &(u64, Entry)| match entry {
            Entry::Begin => {
                // A table read may have taken the transaction's first events.
                let next = wal.events.get(self.events.end);
                let ordinal = next.map_or(0, |event| event.place.ordinal);
                Change::Begin(transaction(*lsn), ordinal, ReadFrom::Stream)
            }
            Entry::Event(id) => {
                self.events.end = id + 1;
                Change::Event(wal.events[*id].row.clone())
            }
            Entry::Commit => {
                self.positions.push(Position::new(lsn + RECORD - 1, 0));
                Change::Commit(self.received())
            }
        };
        entries.map(change).collect()
    }
}

fn after_row(place: Place) -> Position {
    Position::new(place.commit_lsn.as_u64(), u64::from(place.ordinal) + 1)
}
