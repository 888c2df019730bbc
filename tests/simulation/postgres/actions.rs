//! A history is a list of actions. One that does not apply does nothing, so any subsequence is a history too.

use crate::actions::Key;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TableId {
    /// Listed by name, with an identity and an `xid` column.
    Orders,
    /// Listed by name, with neither column, so it cannot be backfilled automatically.
    Legacy,
    /// Like `Orders`, but matches a pattern and does not exist at first.
    Tenant,
}

impl TableId {
    pub const ALL: [Self; 3] = [Self::Orders, Self::Legacy, Self::Tenant];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    Event,
    /// The broker rejects it until [`Action::AcceptPoison`], so its key is parked.
    Poison,
    /// The publication's row filter excludes it.
    Filtered,
    /// Its `xid` column is NULL.
    WithoutXid,
}

/// One of the application's connections.
pub type Connection = usize;
pub const CONNECTIONS: usize = 3;

/// A `usize` without further explanation selects among the candidates, modulo their number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Inserts in the connection's transaction, unless another one has locked the key.
    Insert(Connection, TableId, Key, RowKind),
    /// Writes enough unrelated rows for a streamed block. A history with this action has `large_transactions: stream`.
    Bulk(Connection),
    /// Another client advances the slot to the end of the WAL during the reader's next reconnect.
    MoveSlotAtReconnect,
    Commit(Connection),
    /// Writes the commit record, but the transaction stays invisible until `Commit`, as with a slow synchronous standby.
    StartCommit(Connection),
    Rollback(Connection),
    /// Inserts in a transaction of its own.
    Write(TableId, Key, RowKind),
    Delete(usize),
    /// A transaction on another table.
    Unrelated,

    /// Adds the table to the publication. `Tenant` is created first.
    Publish(TableId),
    Unpublish(TableId),
    /// Creates `Tenant` without publishing it.
    CreateTenant,
    /// Repeating either of these undoes it.
    Rename(TableId),
    RenameColumn(TableId),
    /// Gives every row a new `xmin`.
    Rewrite(TableId),

    /// The server crashes, and the slot loses this many of its updates.
    CrashServer(usize),
    /// Promotes a standby that lacks this many WAL records, with or without the slot.
    Failover(usize, bool),
    /// Restores a dump into a new server, whose transaction IDs are lower.
    Restore,
    /// Another client drops the slot and creates it again.
    ReplaceSlot,
    /// PostgreSQL invalidates the slot, and a replica recovers it.
    InvalidateSlot,

    /// Restarts the relay with `Legacy` removed from its configuration, or added again.
    ToggleLegacy,
    /// Restarts the relay with the current name of `Orders`.
    FollowRename,
    /// Restarts the relay with `mode: table`. It switches back as soon as it has dropped the slot.
    SwitchToPolling,
    Recover,
    /// Restarts the relay as a release without receipts, or as this one again.
    ToggleReceipts,
    /// The next write of receipts fails for good.
    FailReceipts,

    /// The reader takes up to this many messages, or a backfill reads a page.
    Read(usize),
    /// The reader reports to the slot, or a backfill stores its cursor.
    Flush,
    /// The guard runs its next query, if a check is due.
    Query(Execution),
    /// The guard completes a check, if one is due.
    Check,
    /// The same, but it stops before a write, which a later action then runs.
    CheckUntilWrite,
    /// Each survey takes a step.
    Survey,
    RunSink,
    RunStore,
    /// All of the above, repeatedly.
    Run,
    /// The standby receives the whole WAL, and the store tells the core, however far the stream has come.
    ReportDurable,
    /// Advances the clock by this many milliseconds.
    Wait(u64),
    AcceptPoison(bool),
    LoseSource,
    Stop,
    Crash,
    /// Ends all faults, and follows the relay's advice.
    Heal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Execution {
    Complete,
    Failed,
    /// Takes effect, but the connection is lost before the result arrives.
    Uncertain,
}
