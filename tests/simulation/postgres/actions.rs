//! Defines the actions of the PostgreSQL simulation.
//!
//! An action that does not apply does nothing, so a failing history can be shrunk by removing any
//! of its actions. A `Key` is a small number that stands for an event's aggregate ID.

use crate::actions::Key;

/// The outbox tables of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TableId {
    /// This table is configured by name, and has an identity column and an `xid` column.
    Orders,
    /// This table is configured by name, but has neither of those columns. Its creation time
    /// gives the order of its rows.
    Legacy,
    /// This table has the columns of `Orders`, but matches a configured pattern and does not exist
    /// at first.
    Tenant,
}

impl TableId {
    pub const ALL: [Self; 3] = [Self::Orders, Self::Legacy, Self::Tenant];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    /// The row is an ordinary event.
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
pub const CONNECTION_COUNT: usize = 3;

/// One step of the application, the server, an operator or the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Inserts in the connection's transaction, unless another open transaction has written the
    /// same key to that table.
    Insert(Connection, TableId, Key, RowKind),
    /// Writes so many unrelated rows that pgoutput streams the transaction before its commit. A
    /// history with this action configures the relay with `large_transactions: stream`, so that
    /// it asks for such streaming.
    Bulk(Connection),
    /// Another client advances the slot to the end of the WAL during the reader's next reconnect.
    MoveSlotAtReconnect,
    Commit(Connection),
    /// Writes the commit record, but the transaction stays invisible until `Commit`, as with a slow
    /// synchronous standby.
    StartCommit(Connection),
    /// Sets or clears `synchronous_standby_names`. No event of a `StartCommit` under that setting
    /// may be sent before its `Commit`. Clearing the setting completes such commits.
    SetSynchronous(bool),
    Rollback(Connection),
    /// Inserts in a transaction of its own.
    Write(TableId, Key, RowKind),
    /// Deletes a visible row. The rows are listed table by table in commit order, and the index
    /// counts from the end of that list, so 0 is the last row. An index that is too large wraps
    /// around.
    Delete(usize),
    /// Commits a transaction that touches no outbox table.
    Unrelated,

    /// Adds the table to the publication. If that table is `Tenant`, it is created first.
    Publish(TableId),
    Unpublish(TableId),
    /// Creates `Tenant` without publishing it.
    CreateTenant,
    /// Renames the table, or restores its name. `Legacy` is never renamed.
    Rename(TableId),
    /// Renames a required column, or restores its name.
    RenameColumn(TableId),
    /// Revokes the relay's `SELECT` privilege on `Orders`, or grants it again.
    ToggleGrant,
    /// Gives every row a new `xmin`.
    Rewrite(TableId),
    /// Does nothing, but in a history with this action, `Legacy` has no creation time.
    OmitCreationTime,

    /// The server crashes, and the slot falls back to the position that it had this many
    /// confirmations ago.
    CrashServer(usize),
    /// Promotes a standby that lacks this many WAL records. The flag says whether it has the slot.
    Failover(usize, bool),
    /// Restores a dump into a new server, whose transaction IDs are lower.
    Restore,
    /// Takes a snapshot of the server's file system, which replaces any earlier one.
    TakeSnapshot,
    /// Restores that snapshot, which keeps the server's identifier and timeline.
    /// The flag says whether it has the slot, which a base backup lacks.
    RestoreSnapshot(bool),
    /// Another client drops the slot and creates it again.
    ReplaceSlot,
    /// PostgreSQL invalidates the slot, and another relay instance recovers from that.
    InvalidateSlot,

    /// Restarts the relay with `Legacy` removed from its configuration, or added again.
    ToggleLegacy,
    /// Updates the configuration to the name that `Orders` has after a [`Action::Rename`], and
    /// restarts the relay.
    FollowRename,
    /// Restarts the relay with `mode: table`. Polling is not modeled, so the relay returns to
    /// streaming once it has dropped the slot.
    SwitchToPolling,
    /// An operator runs `pgoutbox recover`, which requests a backfill of every pinned table.
    Recover,
    /// Restarts the relay as an older release that stores no receipts. Repeating the action returns
    /// to the current release.
    ToggleReceipts,
    /// Restarts the relay as an older release that ignores the position `streamed`, and removes it
    /// with each write. Repeating the action returns to the current release.
    ToggleResume,
    /// An older release takes the relay over, and erases the record of an interrupted backfill and
    /// the guards of the pins.
    RollBack,
    /// An operator drops the slot, and runs `pgoutbox recover --all`, which leaves the same state
    /// as `init --existing send`: a new slot, and a backfill of every row.
    SendAllRows,
    /// The next process reads its stored position, and starts to stream only after this many
    /// further actions.
    DelayStart(usize),
    /// The next write of receipts fails permanently.
    FailReceipts,
    /// The relay restarts with production's quiet pause. Until then, it always checks as often as a
    /// busy relay, so that short histories reach many checks.
    UseQuietPause,

    /// The reader takes up to this many messages, or a backfill reads a page.
    Read(usize),
    /// The reader reports to the slot, or a backfill stores its cursor.
    Flush,
    /// The guard runs its next query, if a check is due.
    Query(Execution),
    /// The guard completes a check, if one is due.
    Check,
    /// The guard runs a check, but stops before it writes the state. A later action runs that
    /// write.
    CheckUntilWrite,
    /// Each survey, which measures the unprocessed rows of a pinned table, takes a step.
    Survey,
    /// The broker answers every message in flight.
    RunSink,
    /// The store executes and answers its pending jobs.
    RunStore,
    /// Lets the reader, the sink, the store, the surveys and the guard work for three rounds.
    Run,
    /// The standby server receives the whole WAL, and the store tells the core that its writes are
    /// now durable. The reported position may be beyond what the reader has received.
    ReportDurable,
    /// Advances the clock by this many milliseconds.
    Wait(u64),
    /// Sets whether the broker accepts rows of the kind `Poison`.
    AcceptPoison(bool),
    /// The relay loses its connection to the source.
    LoseSource,
    /// The relay is asked to stop cleanly.
    Stop,
    /// The relay's process dies.
    Crash,
    /// Ends all faults, and repairs the tables, the publication and the configuration, as an
    /// operator would.
    Heal,
}

/// The outcome of one of the guard's queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Execution {
    Complete,
    Failed,
    /// Takes effect, but the connection is lost before the result arrives.
    Uncertain,
}
