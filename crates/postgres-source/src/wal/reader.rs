//! Runs the thread that owns the replication socket.
//!
//! It reads frames, decodes them, and hands batches of changes to the relay. No wait for room in
//! the window or for the relay lasts longer than a [`TICK`], nor does one for bytes unless nothing
//! is due. Between the waits, the reader sends the status updates that report the confirmed
//! position and keep the connection alive. It also shares its positions with the guard, and obeys
//! the guard's permit.
//!
//! The reader's `progress` applies that permit, decides which position may be confirmed, and knows
//! the current protocol.
//!
//! The child modules hold the other methods of [`Reader`]:
//!
//! | Module | Methods |
//! |---|---|
//! | `messages` | `handle_message`, `on_keepalive` and `on_notice` turn the server's messages into changes |
//! | `sleep` | `sleep_if_idle` waits for data, a message or the next deadline while the stream is silent |
//! | `status` | `send_status_if_due` sends status updates, and `on_reading_paused` tests a connection that is not being read |
//! | `streamed` | `reconnect` changes the pgoutput protocol. `on_decoding_error` *falls back* from protocol 2 to 1, or else fails |
//! | `visibility` | `wait_for_standbys` holds a transaction back until its commit is visible, and `require_asynchronous` disconnects if commits may wait for the relay |
//!
//! With protocol 1, the server sends a transaction only after its commit. With protocol 2, it sends
//! a large one while that is still open.

mod commit_rate;
mod messages;
mod sleep;
mod status;
mod streamed;
mod visibility;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pgoutbox_outbox::{LogicalMessages, Position, Transaction};
use pgoutbox_postgres_client::{CANNOT_CONNECT_NOW, INTERNAL_ERROR_CLASS, is_persistent};
use pgoutbox_postgres_replication::pgoutput::{Message, Streamed};
use pgoutbox_postgres_replication::{
    FillOutcome, Frame, Identity, PacingMode, Stream, publication,
};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::info;
use pgoutbox_primitives::log_limit::LogLimit;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::window::Window;
use pgoutbox_relay::source::{Batch, Change};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::commit_rate::CommitRate;
use self::sleep::Sleeper;
use super::feedback::Feedback;
use super::link::Link;
use super::relation::Relations;
use super::{ReaderStop, Subscription};
use crate::progress::{Permit, Protocol, StreamState};

/// The longest single wait of a reader that is awake. It bounds the delay of a status update, and
/// of the reaction to a stop request.
const TICK: Duration = Duration::from_millis(100);
/// How long the server may take to answer the end of the stream.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the reader stays connected to a server that is shutting down, unless it is stopped
/// sooner. That server waits until everything is confirmed, which a blocked consumer of the changes
/// never does.
const MAX_SHUTDOWN_DELAY: Duration = Duration::from_secs(4);
/// The walsender counts as behind if it sends a transaction more than this long after its commit.
const BACKLOG_THRESHOLD_MICROS: i64 = 50_000;
/// Once this many changes are buffered, they are sent to the relay without waiting for their
/// commit.
const MAX_CHANGES_AWAITING_COMMIT: usize = 16;
/// How many times the reader tries to send the changes that it had read before the stream broke.
/// Each try takes up to a tick.
const FINAL_SEND_ATTEMPTS: u32 = 10;

#[derive(Debug)]
pub(super) struct Channels {
    pub(super) changes: mpsc::Sender<Batch>,
    pub(super) confirmed: watch::Receiver<Position>,
    /// This is `None` until the source asks the reader to stop.
    pub(super) stop_request: watch::Receiver<Option<ReaderStop>>,
    pub(super) permit: watch::Receiver<Arc<Permit>>,
    pub(super) link: Arc<Link>,
    pub(super) runtime: Handle,
}

#[derive(Debug)]
pub(super) struct Reader {
    subscription: Arc<Subscription>,
    stream: Stream,
    /// The result of `IDENTIFY_SYSTEM`, with details of this connection's walsender.
    server: Identity,
    /// The tables that the stream has described, which determine whether a row is an event.
    relations: Relations,
    progress: StreamState,
    logical_messages: LogicalMessages,
    window: Window,
    metrics: Arc<Metrics>,
    /// The pgoutput protocol at the last update of the metrics. It is compared with the current
    /// one to count fallbacks.
    protocol: Protocol,
    channels: Channels,
    feedback: Feedback,
    /// The commit time of the last transaction. A keepalive between transactions clears it.
    last_commit_micros: Option<i64>,
    /// Chooses how long a read between transactions may wait to batch more data.
    commit_rate: CommitRate,
    /// Whether the server has asked for a status update since the last one.
    is_status_requested: bool,
    transaction: Option<OpenTransaction>,
    /// The changes that are decoded, but not yet sent to the relay.
    changes: Vec<Change>,
    /// Rate limits for the warnings about ignored changes, by relation OID (0 for logical
    /// messages) and operation.
    warnings: HashMap<(u32, &'static str), LogLimit>,
    /// Whether reading is over for this session, because of a `Change::Halt`, the end of a
    /// finished slot or a stop request. The reader still keeps the connection alive.
    halted: bool,
    /// While reading is paused, this is when the pause began or the connection was last tested.
    paused_since: Option<Instant>,
}

/// A transaction whose Begin message the reader has read, but not yet its Commit message.
#[derive(Clone, Copy, Debug)]
struct OpenTransaction {
    transaction: Transaction,
    /// Whether a `Begin` was queued for the relay, which happens only at the transaction's first
    /// event.
    announced: bool,
    /// The number of its next event.
    ordinal: u32,
    /// Whether the previous event was left out, because it is already skipped or a dead letter.
    /// The relay numbers events by counting them, so it then needs another `Begin` with the
    /// next event's number.
    has_skipped: bool,
}

impl Reader {
    pub(super) fn new(
        stream: Stream,
        progress: StreamState,
        subscription: Arc<Subscription>,
        server: Identity,
        window: Window,
        metrics: Arc<Metrics>,
        channels: Channels,
    ) -> Self {
        Self {
            relations: Relations::new(Arc::clone(&subscription)),
            logical_messages: LogicalMessages::new(&subscription.source.messages),
            commit_rate: CommitRate::new(subscription.source.batch_delay),
            protocol: progress.protocol(),
            progress,
            subscription,
            stream,
            window,
            metrics,
            channels,
            feedback: Feedback::new(server.wal_sender_timeout, Instant::now()),
            server,
            last_commit_micros: None,
            is_status_requested: false,
            transaction: None,
            changes: Vec::new(),
            warnings: HashMap::new(),
            halted: false,
            paused_since: None,
        }
    }

    /// Reads until the source requests a stop or the stream breaks.
    pub(super) fn run(mut self) -> Result<(), Failure> {
        let ended = self.read_until_stopped();
        self.share_progress();
        // Zero means that no stream is open.
        self.metrics.pgoutput_protocol.set(0);
        match ended {
            Ok(ReaderStop::Finish) => {
                let confirmed = self.position_to_report();
                info!(%confirmed, "ending the replication stream");
                self.stream.finish(confirmed, FINISH_TIMEOUT)
            }
            Ok(ReaderStop::Abandon) => Ok(()),
            Err(failure) => {
                self.send_remaining_changes();
                Err(failure)
            }
        }
    }

    /// Explains an error that the server sent in the stream. A lasting error within a transaction
    /// is about one of its rows, and the next session would fail there too. An internal error
    /// between transactions means that the WAL cannot be decoded.
    fn explain_server_error(&self, failure: Failure) -> Failure {
        let is_internal =
            failure.error_code().is_some_and(|code| code.starts_with(INTERNAL_ERROR_CLASS));
        match self.transaction {
            // A missing publication is a lasting error too, but no row has caused it.
            Some(open) if is_persistent(&failure) && !publication::is_missing(&failure) => {
                let commit = open.transaction.commit_lsn;
                self.channels.link.unsendable_commit.get_or_init(|| commit);
                let row = "a row of the transaction that committed at";
                Failure::definite(format!("the server cannot send {row} {commit}")).cause(failure)
            }
            None if is_internal => {
                Failure::fixable("the server cannot decode its WAL").cause(failure).fix(
                    "upgrade to the latest PostgreSQL minor release; no events are lost as long \
                     as the slot remains valid",
                )
            }
            _ => failure,
        }
    }

    fn read_until_stopped(&mut self) -> Result<ReaderStop, Failure> {
        self.stream.set_read_timeout(TICK)?;
        // The first messages may have arrived together with the response to `START_REPLICATION`.
        self.read_frames()?;
        let mut is_awaiting_commit = false;
        let mut sleeper = Sleeper::new(&self.channels)?;
        // Whether the last read has found no data.
        let mut is_silent = false;
        loop {
            sabotage::panic_if_requested("wal_reader");
            if let Some(stop) = self.sync_and_check_stop()? {
                return Ok(stop);
            }
            self.send_status_if_due()?;
            self.queue_idle_position();

            let should_send = !self.changes.is_empty() && !is_awaiting_commit;
            if should_send && !self.try_send_changes() {
                self.on_reading_paused()?;
                continue;
            }
            if self.halted {
                self.on_reading_paused()?;
                self.wait_for_stop_request();
                continue;
            }

            is_awaiting_commit = false;
            // The pgoutput protocol version can change only between transactions, and needs a new
            // connection.
            if let (None, Some(protocol)) = (self.transaction, self.progress.next_protocol()) {
                sleeper.set_asleep(false, &self.channels);
                is_silent = false;
                self.reconnect(protocol)?;
                continue;
            }
            if is_silent && !self.sleep_if_idle(&mut sleeper)? {
                continue;
            }

            let outcome = self.stream.fill()?;
            is_silent = outcome == FillOutcome::TimedOut;
            match outcome {
                FillOutcome::Received => {
                    // While the read was waiting, the guard may have decided that a table's rows
                    // must be held back.
                    self.refresh_permit();
                    self.read_frames()?;
                    is_awaiting_commit = self.should_await_commit();
                }
                FillOutcome::TimedOut => {
                    self.paused_since = None;
                    self.feedback.on_socket_empty();
                }
                FillOutcome::WindowFull(bytes) => {
                    self.on_reading_paused()?;
                    let window = self.window.clone();
                    self.wait_up_to_tick(window.wait_for_room(bytes));
                }
            }
        }
    }

    /// Shares the reader's positions and takes the latest permit. Returns the stop request, if any,
    /// or fails if reading must end.
    fn sync_and_check_stop(&mut self) -> Result<Option<ReaderStop>, Failure> {
        self.share_progress();
        self.refresh_permit();
        self.require_asynchronous()?;
        let Channels { stop_request, link, .. } = &self.channels;
        // The liveness probe watches this counter to see that the thread is not stuck.
        link.reader_iterations.fetch_add(1, Ordering::Relaxed);
        let shutting_down_since = *link.shutting_down_since.borrow();
        if shutting_down_since.is_some_and(|since| since.elapsed() >= MAX_SHUTDOWN_DELAY) {
            return Err(server_shutdown());
        }

        // A closed channel means that the source was dropped without a stop request.
        let stop = if stop_request.has_changed().is_err() {
            Some(ReaderStop::Abandon)
        } else {
            *stop_request.borrow()
        };
        match &self.progress.permit().fenced {
            Some(failure) => Err(failure.clone()),
            None => Ok(stop),
        }
    }

    fn share_progress(&mut self) {
        self.channels.link.share_progress(&mut self.progress);
        self.update_protocol_metrics();
    }

    fn refresh_permit(&mut self) {
        if self.channels.permit.has_changed().unwrap_or(false) {
            self.progress.set_permit(Arc::clone(&self.channels.permit.borrow_and_update()));
        }
    }

    /// Waits for a permit that lets the caller proceed. `admit` is called repeatedly, and returns
    /// whether the latest permit does. Sets `halted` if a stop is requested first.
    fn wait_for_permit(
        &mut self,
        mut admit: impl FnMut(&mut StreamState, Instant) -> bool,
    ) -> Result<(), Failure> {
        while self.sync_and_check_stop()?.is_none() {
            // The wait at the end of this loop must wake for any permit that `admit` has not tried.
            // It needs its own receiver, because sending a status update also refreshes
            // the permit, which marks a new permit as seen on the reader's receiver.
            let mut permit = self.channels.permit.clone();
            if admit(&mut self.progress, Instant::now()) {
                return Ok(());
            }

            self.keep_alive_while_blocked()?;
            self.wait_up_to_tick(async move { drop(permit.changed().await) });
        }
        self.halted = true;
        Ok(())
    }

    /// Passes on the positions and changes so far, and keeps the connection alive. Call this
    /// repeatedly while a message has to wait.
    fn keep_alive_while_blocked(&mut self) -> Result<(), Failure> {
        self.share_progress();
        if !self.changes.is_empty() {
            self.try_send_changes();
        }
        self.on_reading_paused()?;
        self.send_status_if_due()
    }

    /// Whether to read once more before sending the buffered changes. The server sends a small
    /// transaction's commit separately, right after its rows, and one batch for both wakes the
    /// relay only once.
    ///
    /// The stream reads into buffers called *chunks*, each with its own reservation of window
    /// space. A batch can carry only one reservation, so the reader does not wait if the next
    /// read would start a new chunk.
    fn should_await_commit(&self) -> bool {
        let is_open = self.transaction.is_some() && !self.halted;
        is_open && self.changes.len() < MAX_CHANGES_AWAITING_COMMIT && self.stream.keeps_chunk()
    }

    /// Handles the frames that have arrived, and chooses how long the next read may wait to batch
    /// more data.
    fn read_frames(&mut self) -> Result<(), Failure> {
        self.feedback.on_received(Instant::now());
        self.paused_since = None;
        // A fallback to protocol 1 means that nothing more may be read from this connection.
        while !self.halted && !self.progress.needs_fallback() {
            match self.stream.next_frame() {
                Ok(Some(frame)) => self.handle_frame(frame)?,
                Ok(None) => break,
                Err(failure) => self.on_decoding_error(failure)?,
            }
        }

        let pacing = match self.transaction {
            _ if self.is_behind() => PacingMode::Backlog,
            Some(_) => PacingMode::MidTransaction,
            None => self.commit_rate.next_read_pacing(),
        };
        self.stream.set_pacing_mode(pacing);
        Ok(())
    }

    fn handle_frame(&mut self, frame: Frame) -> Result<(), Failure> {
        // Protocol 2 sends a large transaction in *blocks*, whose messages have a different format.
        let is_in_block = self.progress.is_in_block();
        let decoded = match frame {
            Frame::Data(bytes) if is_in_block => Message::decode_in_block(bytes),
            Frame::Data(bytes) => Message::decode(bytes),
            Frame::Keepalive { wal_end, reply_requested } => {
                self.on_keepalive(wal_end, reply_requested);
                return Ok(());
            }
            // The reader never takes events from a block. If a block has content, it reads the
            // transaction again with protocol 1. These two frames count as content
            // because they may hide events: `Other` can stand for an oversized message, and a
            // notice can say that rows were skipped.
            Frame::Other | Frame::Notice(_) if is_in_block => {
                Ok(Message::Streamed(Streamed::Content))
            }
            Frame::Other => return Ok(()),
            Frame::Notice(failure) => return self.on_notice(failure),
            Frame::End => return Err(Failure::transient("the server ended the stream")),
        };
        match decoded {
            Ok(message) => self.handle_message(message),
            Err(error) => self.on_decoding_error(
                Failure::transient("cannot decode a pgoutput message").cause(error),
            ),
        }
    }

    /// Queues the WAL position of a keepalive, so that the relay can confirm progress while no
    /// events arrive. `take_idle_position` withholds the position until the guard has verified
    /// that the publication covered the tables up to there.
    fn queue_idle_position(&mut self) {
        if self.transaction.is_none()
            && !self.halted
            && let Some(position) = self.progress.take_idle_position()
        {
            self.changes.push(Change::Progress(position.into()));
        }
    }

    /// Sends the buffered changes to the relay. Returns `false` if the channel has no room within a
    /// tick, or if it is closed, in which case a stop request follows.
    fn try_send_changes(&mut self) -> bool {
        let channel_slot = match self.channels.changes.try_reserve() {
            Ok(channel_slot) => Some(channel_slot),
            Err(mpsc::error::TrySendError::Closed(())) => None,
            Err(mpsc::error::TrySendError::Full(())) => {
                let reserve = self.channels.changes.reserve();
                let timed = async { tokio::time::timeout(TICK, reserve).await };
                self.channels.runtime.block_on(timed).ok().and_then(Result::ok)
            }
        };

        let Some(channel_slot) = channel_slot else { return false };
        let changes = std::mem::take(&mut self.changes);
        // `share` keeps the window space of these changes reserved for as long as the relay has
        // them.
        channel_slot.send(Batch { changes, share: self.stream.reservation.clone() });
        true
    }

    /// Sends the changes that were read before the stream broke. If they were dropped, a stream
    /// that always breaks soon after them would never deliver them.
    fn send_remaining_changes(&mut self) {
        for _ in 0..FINAL_SEND_ATTEMPTS {
            if self.changes.is_empty() || self.channels.stop_request.borrow().is_some() {
                return;
            }
            self.try_send_changes();
        }
    }

    fn wait_up_to_tick(&self, ready: impl Future<Output = ()>) {
        let timed = async { tokio::time::timeout(TICK, ready).await };
        // The caller checks its condition again in either case.
        drop(self.channels.runtime.block_on(timed));
    }

    fn wait_for_stop_request(&mut self) {
        let mut stop_request = self.channels.stop_request.clone();
        self.wait_up_to_tick(async move { drop(stop_request.changed().await) });
    }

    /// Whether the walsender is working through a backlog. The commit time and the send time are
    /// both the server's, so clock skew cannot make live traffic look like a backlog.
    fn is_behind(&self) -> bool {
        self.last_commit_micros
            .is_some_and(|at| self.stream.sent_micros.saturating_sub(at) > BACKLOG_THRESHOLD_MICROS)
    }
}

/// Returns the failure with which the reader leaves a server that is shutting down.
fn server_shutdown() -> Failure {
    Failure::transient("the server is shutting down").code(CANNOT_CONNECT_NOW)
}
