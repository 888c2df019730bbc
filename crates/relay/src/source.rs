//! Defines the contract between the relay's driver and a backend's open stream: [`Batch`]es come
//! through a bounded channel, and confirmed [`Position`]s go back through [`Source`].

use std::time::Duration;

use pgoutbox_outbox::{OutboxEvent, Position, Transaction};
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::window::WindowReservation;

/// One item of a source's stream. Items arrive in commit order.
#[derive(Debug)]
pub enum Change {
    /// The events that follow belong to this transaction. The `u32` is the next event's index
    /// within the transaction. It need not be 0: after leaving out an event, for example, the
    /// source repeats `Begin` to give the next one's index.
    Begin(Transaction, u32, ReadFrom),
    Event(OutboxEvent),
    /// An event from the part of the stream that overlaps a backfill, which may already have read
    /// the same row from its table.
    Overlap {
        event: OutboxEvent,
        /// Whether the backfill has already settled the event. If so, the relay normally does not
        /// send it again. But if an earlier event of its key has since been sent from the
        /// stream, this one is repeated, so that the key's newest event still arrives
        /// last.
        is_backfilled: bool,
    },
    /// The transaction is complete; everything before this position may be confirmed once settled.
    Commit(Position),
    /// The stream has reached this position without further events, and is not inside a
    /// transaction. The source sends this only while it knows that its stream covers every
    /// configured table, because confirming it could otherwise skip events.
    Progress(Position),
    /// The stream cannot be decoded any further until an operator acts. This is the last item. The
    /// source keeps its connection alive until it is stopped.
    Halt(Failure),
}

/// Where a source has read a transaction's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFrom {
    /// The replication stream, which can deliver a transaction before queries see it, for example
    /// while its commit waits for a synchronous standby. A resend must wait until such a
    /// transaction is visible, or it would miss the newest rows.
    Stream,
    /// A table, by polling or a backfill, so queries already see the rows. The relay must not wait
    /// for this transaction to become visible: its ID may come from a row that was restored
    /// from another server, and may never occur on this one.
    Table,
}

/// Changes that were read together, and the memory they hold.
#[derive(Debug)]
pub struct Batch {
    pub changes: Vec<Change>,
    /// The batch's share of the window, reserved for its changes' buffer. The relay drops it,
    /// which frees the space, once every event of the batch is settled.
    pub share: WindowReservation,
}

/// What a source reports about itself. The driver passes it to the core on each tick.
#[derive(Clone, Debug, Default)]
pub struct Health {
    /// The newest position that the server has reported.
    pub server_position: Position,
    /// Why the stream may miss events that are written now, for example because the publication
    /// omits a table.
    pub coverage_gap: Option<Failure>,
    /// A recurring error or a long wait that delays reading. The source keeps retrying.
    pub stall: Option<Failure>,
    /// A lasting failure to read or write the stored state. The source keeps reading unless
    /// `stall` is set too.
    pub state_error: Option<Failure>,
    /// The loop count of the source's reader, for the liveness check. It rises at least about
    /// once a second, even when idle.
    pub reader_iterations: u64,
    /// Whether the source needs a new session, because a backfill starts or ends, or the stored
    /// state was migrated.
    pub needs_reopen: bool,
    /// Whether the source reads nothing more until all its events are settled, as at the end of a
    /// backfill.
    pub is_exhausted: bool,
    /// The log that the server keeps for unconfirmed events. It is `None` if there is no such log,
    /// or no limit on its size.
    pub log: Option<RetainedLog>,
}

/// The log, such as the WAL, that a source retains from the confirmed position on.
#[derive(Clone, Copy, Debug)]
pub struct RetainedLog {
    /// The end of the log. It stays up to date even while the window is full and nothing is read.
    pub end: Position,
    /// How many bytes may be retained before the relay parks waiting events to free the log.
    pub budget: u64,
    /// After an outage of this length, the relay parks waiting events even within the budget. It
    /// is set if the server limits the age of the retained log.
    pub max_outage: Option<Duration>,
}

/// The control handle of an open stream. Drop the receiver of the batch channel before calling
/// `finish` or `abort`.
#[expect(async_fn_in_trait, reason = "the relay runs on one thread, so no future must be `Send`")]
pub trait Source {
    /// Tells the source that all events up to `position` are settled. This never blocks.
    fn confirm(&self, position: Position);

    fn health(&self) -> Health;

    /// Waits until [`Source::health`] may differ from its last result, apart from
    /// `reader_iterations`. A quiet session omits its ticks meanwhile. A source that cannot tell
    /// returns immediately. Safe to cancel.
    async fn wait_for_health_change(&self) {}

    /// Returns the deadline after which another process may own the stream, so that the core must
    /// stop sending. `None` means that there is no deadline. The type [`Now`] here represents that
    /// deadline, not the present.
    fn owned_until(&self) -> Option<Now> {
        None
    }

    /// Waits until the server has been shutting down for `grace`, and returns the failure with
    /// which to end the session. The relay must then disconnect, because the server waits for
    /// its clients. Safe to cancel.
    async fn wait_for_server_shutdown(&self, grace: Duration) -> Failure;

    /// Waits until the stream has failed, and returns the reason. Only the first call that
    /// completes gets that reason. Safe to cancel.
    async fn ended(&mut self) -> Failure;

    /// Begins a clean stop, which `finish` completes. The source may still send one last
    /// [`Change::Progress`]. If so, this returns its position, so that the relay can wait for
    /// that change and confirm it before finishing.
    async fn close(&mut self) -> Option<Position>;

    /// Keeps other instances from taking the stream for a short time after `finish`, because this
    /// process will open the next session. Call it after `close`. Returns `false` if it fails, so
    /// that any instance may take the stream.
    async fn keep_for_next_session(&mut self) -> bool;

    /// Stores the confirmed position and disconnects. After an error, the position may not be
    /// stored.
    async fn finish(self) -> Result<(), Failure>;

    /// Disconnects immediately.
    async fn abort(self);
}
