//! What a source gives the relay, and what the relay says back.
//!
//! Two channels join them: a bounded one of [`Batch`]es going out, and a `watch` of the confirmed
//! [`Position`] coming back. A session cannot tell one [`Source`] from another.

pub mod wal;
pub mod table;

use std::time::Duration;

use super::parked::Place;
use crate::outbox::{OutboxEvent, Transaction};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::window::Share;

/// A point in a source's order up to which everything can be confirmed. The relay only compares positions
/// and hands them back.
///
/// The WAL's are LSNs: a transaction's commit `end_lsn` or a keepalive's `wal_end`. Those of a table are where the WAL
/// ended when it was looked at, and how many of its rows were read then.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    lsn: Lsn,
    rows: u32,
}

impl Position {
    /// The WAL's position.
    pub fn lsn(self) -> Lsn {
        self.lsn
    }

    /// The place of the first event after it, of those that a table brings.
    pub fn next_row(self) -> Place {
        Place { commit_lsn: self.lsn, ordinal: self.rows }
    }
}

impl From<Lsn> for Position {
    fn from(lsn: Lsn) -> Self {
        Self { lsn, rows: 0 }
    }
}

impl std::fmt::Display for Position {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.lsn().fmt(f)
    }
}

/// One step of a source, in commit order.
#[derive(Debug)]
pub enum Change {
    /// The events that follow belong to this transaction, and the first of them has this number in it.
    Begin(Transaction, u32),
    Event(OutboxEvent),
    /// The transaction is complete; everything before this position may be confirmed once settled.
    Commit(Position),
    /// Nothing is open, and nothing was published up to here. Sent only while the source knows that
    /// what it reads covers every configured table (guarantee 2).
    Progress(Position),
    /// What comes next cannot be read as events, and only an operator can change that. The source
    /// stands still, with its connection alive, until it is stopped; nothing else follows.
    Halt(Failure),
}

/// Changes that were read together, and the memory they hold.
#[derive(Debug)]
pub struct Batch {
    pub changes: Vec<Change>,
    /// The share of the window that the changes' buffer takes; given back when it is dropped, which
    /// the relay does once every event of the batch is settled.
    pub share: Share,
}

#[derive(Debug)]
pub struct Health {
    /// The newest position that it has heard of.
    pub heard: Position,
    /// What it cannot bring: events that are written now may be missing.
    pub gap: Option<Failure>,
    /// How often its reader has turned: several times a second while it is alive.
    pub turns: u64,
    /// The stored state was migrated: a new session would enable more features.
    pub needs_reopen: bool,
}

/// A running source. Its changes come through a channel of their own.
#[derive(Debug)]
pub enum Source {
    Wal(wal::Wal),
    Table(table::TableSource),
}

impl Source {
    /// Everything up to `position` is settled: the source will soon know.
    pub fn confirm(&self, position: Position) {
        match self {
            Self::Wal(wal) => wal.confirm(position),
            Self::Table(table) => table.confirm(position),
        }
    }

    pub fn health(&self) -> Health {
        match self {
            Self::Wal(wal) => wal.health(),
            Self::Table(table) => table.health(),
        }
    }

    /// Waits until its server has been shutting down for `grace`, and so has to be let go. Safe to drop and
    /// call again.
    pub async fn server_stops(&self, grace: Duration) {
        match self {
            Self::Wal(wal) => wal.server_stops(grace).await,
            // It ends ordinary connections by itself.
            Self::Table(_) => std::future::pending().await,
        }
    }

    /// Waits until it has ended by itself, and gives the reason, once. Safe to drop and call again.
    pub async fn ended(&mut self) -> Failure {
        match self {
            Self::Wal(wal) => wal.ended().await,
            Self::Table(table) => table.ended().await,
        }
    }

    /// Prepares the end: from here on, only idle positions are confirmed. Gives the last one that is on its way,
    /// if there is one.
    pub async fn close(&mut self) -> Option<Position> {
        match self {
            Self::Wal(wal) => wal.close().await,
            Self::Table(table) => table.close().await,
        }
    }

    /// Confirms for the last time and ends. Drop its changes before. After a failure, the source may not have
    /// the last position.
    pub async fn finish(self) -> Result<(), Failure> {
        match self {
            Self::Wal(wal) => wal.finish().await,
            Self::Table(table) => table.finish().await,
        }
    }

    /// Ends without another word, and leaves what a later session must know. Drop its changes before.
    pub async fn abandon(self) -> wal::Remains {
        match self {
            Self::Wal(wal) => wal.abandon().await,
            Self::Table(table) => table.abandon().await,
        }
    }
}
