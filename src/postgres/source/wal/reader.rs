//! Runs the thread that owns the replication socket.
//!
//! It reads frames, decodes them, and hands batches of changes to the relay. No wait for bytes, for room in the window or
//! for the relay lasts longer than a [`TICK`]. Between the waits, the reader sends the status updates that report the
//! confirmed position and keep the connection alive. It also shares its positions with the guard, and obeys its permit.

mod commit_rate;
mod messages;
mod status;
mod streamed;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::info;

use self::commit_rate::CommitRate;
use super::feedback::Feedback;
use super::link::Link;
use super::relation::Relations;
use super::{Ending, Subscription};
use crate::outbox::{LogicalMessages, Position, Transaction};
use crate::postgres::client::{INTERNAL, is_lasting};
use crate::postgres::replication::pgoutput::{Message, Streamed};
use crate::postgres::replication::{Filled, Frame, Gathering, Identity, Stream, publication};
use crate::postgres::source::progress::{Permit, Protocol, StreamState};
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::metrics::Metrics;
use crate::primitives::window::Window;
use crate::relay::source::{Batch, Change};

/// The longest single wait. It bounds the delay of a status update, and of the reaction to a stop request.
const TICK: Duration = Duration::from_millis(100);
/// How long the server may take to answer the end of the stream.
const FINISH_BOUND: Duration = Duration::from_secs(5);
/// The walsender counts as behind if it sends a transaction more than this long after its commit.
const BEHIND_MICROS: i64 = 50_000;
/// Once this many changes are buffered, they are sent to the relay without waiting for their commit.
const WAITING: usize = 16;
/// How often the reader tries to send the changes that it had read before the stream broke. Each try takes up to a tick.
const LAST_OFFERS: u32 = 10;

/// The reader's ends of its channels.
#[derive(Debug)]
pub(super) struct Channels {
    pub(super) changes: mpsc::Sender<Batch>,
    pub(super) confirmed: watch::Receiver<Position>,
    /// This is `None` until the source asks the reader to stop.
    pub(super) ending: watch::Receiver<Option<Ending>>,
    pub(super) permit: watch::Receiver<Arc<Permit>>,
    /// The state that is shared with the guard and the relay.
    pub(super) link: Arc<Link>,
    pub(super) runtime: Handle,
}

#[derive(Debug)]
pub(super) struct Reader {
    subscription: Arc<Subscription>,
    stream: Stream,
    server: Identity,
    relations: Relations,
    progress: StreamState,
    /// Converts logical messages into events.
    logical: LogicalMessages,
    window: Window,
    metrics: Arc<Metrics>,
    /// The protocol that the metrics show.
    protocol: Protocol,
    channels: Channels,
    /// The timers for status updates and for the server's replies.
    feedback: Feedback,
    /// The commit time of the last transaction. A keepalive between transactions clears it.
    last_commit_micros: Option<i64>,
    commit_rate: CommitRate,
    /// Whether the server has asked for a status update since the last one.
    asked: bool,
    transaction: Option<Open>,
    /// The changes that are decoded, but not yet sent to the relay.
    changes: Vec<Change>,
    /// Rate limits for the warnings about ignored changes, by relation OID (0 for logical messages) and operation.
    warnings: HashMap<(u32, &'static str), LogLimit>,
    /// Whether the reader must read nothing more in this session. It still keeps the connection alive.
    halted: bool,
    /// While reading is paused, this is when the pause began or the connection was last tested.
    deaf_since: Option<Instant>,
}

/// The transaction between whose Begin and Commit messages the reader is.
#[derive(Clone, Copy, Debug)]
struct Open {
    transaction: Transaction,
    /// Whether a `Begin` was queued for the relay, which happens only at the transaction's first event.
    announced: bool,
    /// The number of its next event.
    ordinal: u32,
    /// Whether the previous event was suppressed, so that the relay must be told the next event's number.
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
            logical: LogicalMessages::new(&subscription.source.messages),
            commit_rate: CommitRate::new(subscription.source.gather),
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
            asked: false,
            transaction: None,
            changes: Vec::new(),
            warnings: HashMap::new(),
            halted: false,
            deaf_since: None,
        }
    }

    /// Reads until the source ends it or the stream breaks.
    pub(super) fn run(mut self) -> Result<(), Failure> {
        let ended = self.read();
        self.publish_report();
        // Zero means that no stream is open.
        self.metrics.pgoutput_protocol.set(0);
        match ended {
            Ok(Ending::Finish) => {
                let confirmed = self.confirmable();
                info!(%confirmed, "ending the replication stream");
                self.stream.finish(confirmed, FINISH_BOUND)
            }
            Ok(Ending::Abandon) => Ok(()),
            Err(failure) => {
                self.hand_over_the_rest();
                Err(failure)
            }
        }
    }

    /// Explains an error that the server sent in the stream. A lasting error within a transaction is about one of its rows,
    /// and the next session would fail there too. An internal error between transactions means that the WAL cannot be decoded.
    fn explain(&self, failure: Failure) -> Failure {
        let is_internal = failure.peer_code().is_some_and(|code| code.starts_with(INTERNAL));
        match self.transaction {
            Some(open) if is_lasting(&failure) && !publication::is_missing(&failure) => {
                let commit = open.transaction.commit_lsn;
                self.channels.link.unsendable.get_or_init(|| commit);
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

    fn read(&mut self) -> Result<Ending, Failure> {
        self.stream.set_read_timeout(TICK)?;
        // The first messages may have arrived together with the response to `START_REPLICATION`.
        self.read_frames()?;
        let mut is_awaiting_commit = false;
        loop {
            if let Some(stop) = self.ending()? {
                return Ok(stop);
            }
            self.report_if_due()?;
            self.progress_if_covered();

            if !self.changes.is_empty() && !is_awaiting_commit && !self.hand_over() {
                self.deaf()?;
                continue;
            }
            if self.halted {
                self.deaf()?;
                self.stand_still();
                continue;
            }

            is_awaiting_commit = false;
            if let (None, Some(protocol)) = (self.transaction, self.progress.next_protocol()) {
                self.reconnect(protocol)?;
                continue;
            }
            match self.stream.fill()? {
                Filled::Some => {
                    // A table may have become held while the read was waiting.
                    self.take_permit();
                    self.read_frames()?;
                    is_awaiting_commit = self.waits_for_more();
                }
                Filled::Nothing => {}
                Filled::NoRoom(bytes) => {
                    self.deaf()?;
                    let window = self.window.clone();
                    self.wait(window.has_room(bytes));
                }
            }
        }
    }

    /// Shares the reader's positions and takes the latest permit. Returns the stop request, if any, or fails if reading must end.
    fn ending(&mut self) -> Result<Option<Ending>, Failure> {
        self.publish_report();
        self.take_permit();
        let Channels { ending, link, .. } = &self.channels;
        link.turns.fetch_add(1, Ordering::Relaxed);
        if link.is_synchronous.load(Ordering::Relaxed) {
            return Err(Failure::transient(
                "disconnected because `synchronous_standby_names` matches the relay",
            ));
        }

        // A closed channel means that the source was dropped without a stop request.
        let stop =
            if ending.has_changed().is_err() { Some(Ending::Abandon) } else { *ending.borrow() };
        match &self.progress.permit().fenced {
            Some(failure) => Err(failure.clone()),
            None => Ok(stop),
        }
    }

    /// Shares the reader's positions with the guard, and updates the protocol metrics.
    fn publish_report(&mut self) {
        self.channels.link.publish_report(&mut self.progress);
        self.publish_protocol();
    }

    fn take_permit(&mut self) {
        if self.channels.permit.has_changed().unwrap_or(false) {
            self.progress.set_permit(Arc::clone(&self.channels.permit.borrow_and_update()));
        }
    }

    /// Waits until `admit` returns `true` under the latest permit. Sets `halted` if a stop is requested first.
    fn wait_for_permit(
        &mut self,
        mut admit: impl FnMut(&mut StreamState, Instant) -> bool,
    ) -> Result<(), Failure> {
        while self.ending()?.is_none() {
            // The calls below may consume a new permit. A separate receiver still sees it as a change, and ends the wait.
            let mut permit = self.channels.permit.clone();
            if admit(&mut self.progress, Instant::now()) {
                return Ok(());
            }

            self.publish_report();
            if !self.changes.is_empty() {
                self.hand_over();
            }
            self.deaf()?;
            self.report_if_due()?;
            self.wait(async move { drop(permit.changed().await) });
        }
        self.halted = true;
        Ok(())
    }

    /// Whether to read once more before sending the buffered changes. The server sends a small transaction's commit
    /// separately, right after its rows, and each batch wakes the relay. A batch has one window reservation, so the next
    /// read must go into the same buffer chunk.
    fn waits_for_more(&self) -> bool {
        let is_open = self.transaction.is_some() && !self.halted;
        is_open && self.changes.len() < WAITING && self.stream.keeps_chunk()
    }

    /// Handles the frames that have arrived, and chooses how long the next read may wait to batch more data.
    fn read_frames(&mut self) -> Result<(), Failure> {
        self.feedback.heard(Instant::now());
        self.deaf_since = None;
        while !self.halted && !self.progress.needs_fallback() {
            match self.stream.next_frame() {
                Ok(Some(frame)) => self.frame(frame)?,
                Ok(None) => break,
                Err(failure) => self.on_decoding_error(failure)?,
            }
        }

        let pacing = match self.transaction {
            _ if self.is_behind() => Gathering::Backlog,
            Some(_) => Gathering::Rest,
            None => self.commit_rate.next_read(),
        };
        self.stream.set_gathering(pacing);
        Ok(())
    }

    fn frame(&mut self, frame: Frame) -> Result<(), Failure> {
        // Protocol 2 sends a large transaction in *blocks*, whose messages have a different format.
        let is_in_block = self.progress.is_in_block();
        let decoded = match frame {
            Frame::Data(bytes) if is_in_block => Message::decode_in_block(bytes),
            Frame::Data(bytes) => Message::decode(bytes),
            Frame::Keepalive { wal_end, reply_requested } => {
                self.keepalive(wal_end, reply_requested);
                return Ok(());
            }
            // An oversized message, or a warning that rows were skipped, may hide events, so it counts as content.
            Frame::Other | Frame::Notice(_) if is_in_block => {
                Ok(Message::Streamed(Streamed::Content))
            }
            Frame::Other => return Ok(()),
            Frame::Notice(failure) => return self.notice(failure),
            Frame::End => return Err(Failure::transient("the server ended the stream")),
        };
        match decoded {
            Ok(message) => self.message(message),
            Err(error) => self.on_decoding_error(
                Failure::transient("cannot decode a pgoutput message").cause(error),
            ),
        }
    }

    /// Queues a keepalive's position for the relay, once the guard has verified the publication up to there.
    fn progress_if_covered(&mut self) {
        if self.transaction.is_none()
            && !self.halted
            && let Some(position) = self.progress.take_idle()
        {
            self.changes.push(Change::Progress(position.into()));
        }
    }

    /// Sends the buffered changes to the relay. Returns `false` if the channel has no room within a tick, or if it is closed,
    /// in which case a stop request follows.
    fn hand_over(&mut self) -> bool {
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
        channel_slot.send(Batch { changes, share: self.stream.share.clone() });
        true
    }

    /// Sends the changes that were read before the stream broke. If they were dropped, a stream that always breaks soon after
    /// them would never deliver them.
    fn hand_over_the_rest(&mut self) {
        for _ in 0..LAST_OFFERS {
            if self.changes.is_empty() || self.channels.ending.borrow().is_some() {
                return;
            }
            self.hand_over();
        }
    }

    /// Blocks until `ready` completes or a tick has passed.
    fn wait(&self, ready: impl Future<Output = ()>) {
        let timed = async { tokio::time::timeout(TICK, ready).await };
        // The caller checks its condition again in either case.
        drop(self.channels.runtime.block_on(timed));
    }

    /// Waits up to a tick for a stop request.
    fn stand_still(&mut self) {
        let mut stop_request = self.channels.ending.clone();
        self.wait(async move { drop(stop_request.changed().await) });
    }

    /// Whether the walsender is working through a backlog. The commit time and the send time are both the server's, so clock
    /// skew cannot make live traffic look like one.
    fn is_behind(&self) -> bool {
        self.last_commit_micros
            .is_some_and(|at| self.stream.sent_micros.saturating_sub(at) > BEHIND_MICROS)
    }
}
