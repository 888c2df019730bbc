//! The contract between the relay and an open stream: [`Batch`]es come through a bounded channel, and confirmed
//! [`Position`]s go back.

use std::time::Duration;

use crate::outbox::{OutboxEvent, Position, Transaction};
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::primitives::window::Share;

/// One step of a source, in commit order.
#[derive(Debug)]
pub enum Change {
    /// The events that follow belong to this transaction, and the first of them has this number in it.
    Begin(Transaction, u32, ReadFrom),
    Event(OutboxEvent),
    /// An event from the part of the stream that a backfill has also read.
    Overlap {
        event: OutboxEvent,
        /// The backfill has settled it, so it is needed only after an earlier event of its key.
        is_backfilled: bool,
    },
    /// The transaction is complete; everything before this position may be confirmed once settled.
    Commit(Position),
    /// Nothing is open, and nothing was published up to here. Sent only while the source knows that
    /// what it reads covers every configured table (guarantee 2).
    Progress(Position),
    /// What comes next cannot be read as events, and only an operator can change that. The source
    /// stands still, with its connection alive, until it is stopped; nothing else follows.
    Halt(Failure),
}

/// Where a source has read a transaction's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFrom {
    /// The replication stream, which can deliver a transaction before queries see it.
    Stream,
    /// A table, so queries already see the rows. The transaction ID can come from a column, and thus from another server.
    Table,
}

/// Changes that were read together, and the memory they hold.
#[derive(Debug)]
pub struct Batch {
    pub changes: Vec<Change>,
    /// The share of the window that the changes' buffer takes; given back when it is dropped, which
    /// the relay does once every event of the batch is settled.
    pub share: Share,
}

#[derive(Clone, Debug, Default)]
pub struct Health {
    /// The newest position that it has heard of.
    pub heard: Position,
    /// What it cannot bring: events that are written now may be missing.
    pub gap: Option<Failure>,
    /// A recurring error or a long wait that delays reading. The source keeps retrying.
    pub stall: Option<Failure>,
    /// A lasting failure to read or write its stored state. Unless it stalls, the source keeps reading.
    pub state_error: Option<Failure>,
    /// How often its reader has turned: several times a second while it is alive.
    pub turns: u64,
    /// The next step needs a new session: a backfill starts or ends, or the stored state was migrated.
    pub needs_reopen: bool,
    /// It reads nothing more until all its events are settled, as at the end of a backfill.
    pub is_exhausted: bool,
    /// `None` unless the source retains a log for unconfirmed events, and has a budget for it.
    pub log: Option<RetainedLog>,
}

/// The log that a source keeps from the confirmed position on.
#[derive(Clone, Copy, Debug)]
pub struct RetainedLog {
    /// Current even while the window is full.
    pub end: Position,
    /// In bytes.
    pub budget: u64,
}

/// The control handle of an open stream. Drop the stream's batches before `finish` or `abort`.
pub trait Source {
    /// Everything up to `position` is settled. Never waits.
    fn confirm(&self, position: Position);

    fn health(&self) -> Health;

    /// From this moment on, another process may own the stream, so nothing is sent. `None` sets no limit.
    fn owned_until(&self) -> Option<Now> {
        None
    }

    /// Waits until the server has been shutting down for `grace`, and must be released. Safe to cancel.
    async fn server_stops(&self, grace: Duration) -> Failure;

    /// Waits until the stream has failed, and returns the reason once. Safe to cancel.
    async fn ended(&mut self) -> Failure;

    /// Prepares a clean stop. Returns the last idle position, if one is still to come.
    async fn close(&mut self) -> Option<Position>;

    /// Stores the confirmed position and disconnects. After an error, the position may not be stored.
    async fn finish(self) -> Result<(), Failure>;

    /// Disconnects immediately.
    async fn abort(self);
}
