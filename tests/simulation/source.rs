//! A write-ahead log with one replication slot. An event's ID is its index in commit order.

use pgoutbox::internals::outbox::{OutboxEvent, Position};
use pgoutbox::internals::parked::Place;
use pgoutbox::internals::relay::Change;
use pgoutbox::lsn::Lsn;

use crate::actions::{Key, Kind, Topic};
use crate::fixtures::{row, transaction};

/// The most changes in one batch.
pub const MAX_BATCH: usize = 4;

pub struct Event {
    pub key: Key,
    pub topic: Topic,
    pub kind: Kind,
    pub place: Place,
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
    pub slot: Position,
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
    pub events: std::ops::Range<usize>,
}

impl Wal {
    pub fn end(&self) -> Position {
        Position::new(self.end, 0)
    }

    /// Appends a commit record, and returns the position after it.
    pub fn advance(&mut self) -> Position {
        self.end += 2;
        self.end()
    }

    pub fn commit(&mut self) {
        if self.uncommitted.is_empty() {
            return;
        }
        let lsn = self.end + 1;
        self.entries.push((lsn, Entry::Begin));
        for (ordinal, (key, topic, kind)) in (0..).zip(self.uncommitted.drain(..)) {
            let (id, place) = (self.events.len(), Place { commit_lsn: Lsn::new(lsn), ordinal });
            self.events.push(Event { key, topic, kind, place, row: row(id, key, topic, kind) });
            self.entries.push((lsn, Entry::Event(id)));
        }
        self.entries.push((lsn, Entry::Commit));
        self.advance();
    }

    pub fn events_before(&self, position: Position) -> usize {
        self.events.partition_point(|event| event.place.commit_lsn < position.lsn())
    }

    pub fn stream(&self, start: Position) -> Stream {
        let next = self.entries.partition_point(|(lsn, _)| Lsn::new(*lsn) < start.lsn());
        let first = self.events_before(start);
        Stream { next, positions: vec![start], events: first..first }
    }
}

impl Stream {
    pub fn received(&self) -> Position {
        *self.positions.last().unwrap()
    }

    pub fn read(&mut self, wal: &Wal, limit: usize) -> Vec<Change> {
        if self.next == wal.entries.len() {
            self.positions.push(wal.end());
            return vec![Change::Progress(wal.end())];
        }
        let entries = wal.entries[self.next..].iter().take(limit);
        self.next += entries.len();
        let change = |(lsn, entry): &(u64, Entry)| match entry {
            Entry::Begin => Change::Begin(transaction(*lsn), 0),
            Entry::Event(id) => {
                self.events.end = id + 1;
                Change::Event(wal.events[*id].row.clone())
            }
            Entry::Commit => {
                self.positions.push(Position::new(lsn + 1, 0));
                Change::Commit(self.received())
            }
        };
        entries.map(change).collect()
    }
}
