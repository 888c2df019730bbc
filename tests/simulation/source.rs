//! Models the simulation's source: a write-ahead log with one replication slot.
//!
//! A table read takes the oldest unconfirmed events out of the log, and gives them new places at
//! the LSN just below the slot's. A `Position` consists of an LSN and a row count, which is 0
//! outside a table read.
//!
//! While the synchronous standby is missing, the slot streams new commits, but queries do not see
//! them.

use std::ops::Range;

use pgoutbox_outbox::Place;
use pgoutbox_outbox::{OutboxEvent, Position, Transaction};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::source::{Change, ReadFrom};

use crate::actions::{Key, Kind, Topic};
use crate::fixtures::{row, transaction};
use crate::store::Log;

/// The maximum number of changes that the source sends in one batch.
pub const MAX_BATCH: usize = 4;

/// How many bytes of WAL the slot may retain during an outage before the relay parks events. Only
/// unrelated writes can exceed it, because the simulated transactions are tiny.
pub const WAL_BUDGET: u64 = 10_000;

/// The transaction ID of the rows of a table read. It imitates an ID that was restored from another
/// server: [`Wal::is_visible`] is never true for it, so a resend that wrongly waited for this
/// transaction would hang.
pub const FOREIGN_XID: u32 = u32::MAX;

/// How far one transaction advances the log. A transaction that starts at LSN `n` commits at `n +
/// 1` and ends at `n + 3`. The slot is always at such an end, so the LSN just below it, `n + 2`, is
/// free for the rows of a table read.
const TRANSACTION_BYTES: u64 = 3;

/// A committed event.
pub struct Event {
    pub key: Key,
    pub topic: Topic,
    /// Whether the event is valid, or why it will not be delivered.
    pub kind: Kind,
    pub place: Place,
    pub transaction: Transaction,
    pub row: OutboxEvent,
}

/// A message of the replication stream.
enum Entry {
    Begin(Transaction),
    /// The insert of the event with this ID.
    Event(usize),
    Commit,
}

#[derive(Default)]
pub struct Wal {
    /// All committed events, indexed by ID.
    pub events: Vec<Event>,
    /// The events of the application's open transaction.
    pub uncommitted: Vec<(Key, Topic, Kind)>,
    /// The slot's confirmed position or, during a table read, the stored cursor of that read.
    pub slot: Position,
    /// The IDs of the events of an unfinished table read.
    pub table_read: Option<Range<usize>>,
    /// Is added to the commit time of each new transaction, which otherwise equals its LSN.
    pub clock_micros: i64,
    /// How many rows all table reads so far have taken, which is the ordinal of the next such row.
    next_table_read_ordinal: u32,
    /// The LSN after which queries see no commits, or `None` while the synchronous standby is
    /// present.
    visible_until: Option<u64>,
    /// The messages that the slot streams, each with the commit LSN of its transaction.
    entries: Vec<(u64, Entry)>,
    /// The LSN at which the log ends.
    end: u64,
}

/// One replication connection.
pub struct Stream {
    /// The index in `Wal::entries` of the next message to send.
    next_entry: usize,
    /// The start position, and every commit and keepalive position sent since.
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
        self.end += TRANSACTION_BYTES;
        self.end()
    }

    /// Appends at least `bytes` of WAL that contains no events.
    pub fn write_unrelated(&mut self, bytes: u64) {
        self.end += bytes.next_multiple_of(TRANSACTION_BYTES);
    }

    /// Commits the application's open transaction, unless it is empty.
    pub fn commit(&mut self) {
        if self.uncommitted.is_empty() {
            return;
        }

        let lsn = self.end + 1;
        let mut transaction = transaction(lsn);
        transaction.commit_time_micros += self.clock_micros;
        self.entries.push((lsn, Entry::Begin(transaction)));
        for (ordinal, (key, topic, kind)) in (0..).zip(self.uncommitted.drain(..)) {
            let id = self.events.len();
            let place = Place { commit_lsn: Lsn::new(lsn), ordinal };
            self.events.push(Event {
                key,
                topic,
                kind,
                place,
                transaction,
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

    /// Returns the position up to which the standby has every write, or `None` without a standby.
    /// A table read also gets `None`, because it does not wait for the standby.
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

    /// Returns whether queries see a transaction. In this model, a streamed transaction's ID is the
    /// LSN of its commit.
    pub fn is_visible(&self, xid: u32) -> bool {
        u64::from(xid) <= self.visible_until.unwrap_or(self.end)
    }

    /// Returns the number of events whose rows queries can see.
    pub fn visible_events(&self) -> usize {
        let last_commit = Lsn::new(self.visible_until.unwrap_or(self.end));
        self.events.partition_point(|event| event.place.commit_lsn <= last_commit)
    }

    /// Removes the events `ids` from the stream, so that they are read from the table, and sets the
    /// cursor before them.
    pub fn begin_table_read(&mut self, ids: Range<usize>) {
        let lsn = self.slot.lsn().as_u64() - 1;
        self.slot = Position::new(lsn, self.next_table_read_ordinal.into());
        for event in &mut self.events[ids.clone()] {
            event.place =
                Place { commit_lsn: Lsn::new(lsn), ordinal: self.next_table_read_ordinal };
            event.transaction.commit_lsn = Lsn::new(lsn);
            event.transaction.xid = FOREIGN_XID;
            self.next_table_read_ordinal += 1;
        }
        self.entries.retain(|(_, entry)| !matches!(entry, Entry::Event(id) if ids.contains(id)));
        self.table_read = Some(ids);
    }

    /// Returns the slot to the LSN that it had before the table read.
    pub fn end_table_read(&mut self) {
        self.slot = Position::new(self.slot.lsn().as_u64() + 1, 0);
        self.table_read = None;
    }

    /// Returns the last position that the table read, or else the stream, can send.
    pub fn source_end(&self) -> Position {
        match &self.table_read {
            Some(ids) => position_after_row(self.events[ids.end - 1].place),
            None => self.end(),
        }
    }

    /// Returns the number of events before `position`, which is also the ID of the next one.
    pub fn events_before(&self, position: Position) -> usize {
        // `next_row_place` turns the position's LSN and row count into the place of the first row
        // that can follow it.
        self.events.partition_point(|event| event.place < position.next_row_place())
    }

    /// Opens a connection that reads from `start`.
    pub fn stream(&self, start: Position) -> Stream {
        let next = self.entries.partition_point(|(lsn, _)| Lsn::new(*lsn) < start.lsn());
        let first = self.events_before(start);
        Stream {
            next_entry: next,
            positions: vec![start],
            events: first..first,
            reported_durable: start,
        }
    }
}

// The simulated store of parked events uses this to commit its writes to the same WAL, and to get
// their barriers.
impl Log for Wal {
    fn append(&mut self) {
        self.advance();
    }

    /// Returns the position that must be durable before a write to the store counts. A table read
    /// waits for no such position.
    fn barrier(&self) -> Option<Position> {
        self.table_read.is_none().then(|| self.end())
    }
}

impl Stream {
    /// Returns the last position that the relay has received.
    pub fn received(&self) -> Position {
        *self.positions.last().unwrap()
    }

    /// Returns the next batch: up to `limit` changes, or a keepalive at the end of the log. A table
    /// read sends each row as a transaction of its own.
    pub fn read(&mut self, wal: &Wal, limit: usize) -> Vec<Change> {
        if wal.table_read.is_some() {
            let Event { place, transaction, row, .. } = &wal.events[self.events.end];
            self.events.end += 1;
            self.positions.push(position_after_row(*place));
            return vec![
                Change::Begin(*transaction, place.ordinal, ReadFrom::Table),
                Change::Event(row.clone()),
                Change::Commit(self.received()),
            ];
        }

        if self.next_entry == wal.entries.len() {
            self.positions.push(wal.end());
            return vec![Change::Progress(wal.end())];
        }

        let entries = wal.entries[self.next_entry..].iter().take(limit);
        self.next_entry += entries.len();
        let mut changes = Vec::new();
        for (lsn, entry) in entries {
            let change = match entry {
                Entry::Begin(transaction) => {
                    // `Begin` carries the ordinal of the first event that follows. That is not 0 if
                    // a table read has taken the transaction's first events out
                    // of the stream.
                    let next_event = wal.events.get(self.events.end);
                    let ordinal = next_event.map_or(0, |event| event.place.ordinal);
                    Change::Begin(*transaction, ordinal, ReadFrom::Stream)
                }
                Entry::Event(id) => {
                    self.events.end = id + 1;
                    Change::Event(wal.events[*id].row.clone())
                }
                Entry::Commit => {
                    // The commit LSN is one byte past the transaction's start.
                    let transaction_end = lsn + TRANSACTION_BYTES - 1;
                    self.positions.push(Position::new(transaction_end, 0));
                    Change::Commit(self.received())
                }
            };
            changes.push(change);
        }
        changes
    }
}

/// Returns the cursor of a table read that has just read the row at `place`.
fn position_after_row(place: Place) -> Position {
    Position::new(place.commit_lsn.as_u64(), u64::from(place.ordinal) + 1)
}
