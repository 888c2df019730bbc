//! The thread that owns the replication socket.
//!
//! It reads frames, decodes them, and hands batches of changes to the relay. Wherever it has to wait
//! (for bytes, for room in the window, for the relay to take a batch) it wakes for its timer, which
//! reports the confirmed position and so keeps the connection.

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

/// The timer's grain: how late a report can be, and how soon an ending is seen.
const TICK: Duration = Duration::from_millis(100);
/// How long the server may take to answer the end of the stream.
const FINISH_BOUND: Duration = Duration::from_secs(5);
/// The walsender is behind while it sends a transaction this long after its commit.
const BEHIND_MICROS: i64 = 50_000;
/// So many changes of a transaction do not wait for its commit.
const WAITING: usize = 16;
/// For how many ticks the relay is offered changes that were read before the stream broke.
const LAST_OFFERS: u32 = 10;

/// The reader's ends of its channels.
#[derive(Debug)]
pub(super) struct Channels {
    pub(super) changes: mpsc::Sender<Batch>,
    pub(super) confirmed: watch::Receiver<Position>,
    pub(super) ending: watch::Receiver<Option<Ending>>,
    pub(super) permit: watch::Receiver<Arc<Permit>>,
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
    logical: LogicalMessages,
    window: Window,
    metrics: Arc<Metrics>,
    /// The protocol that the metrics show.
    protocol: Protocol,
    channels: Channels,
    feedback: Feedback,
    /// Commit time of the last transaction, if no keepalive has come since.
    last_commit_micros: Option<i64>,
    commit_rate: CommitRate,
    /// The server has asked for a report since the last one.
    asked: bool,
    transaction: Option<Open>,
    changes: Vec<Change>,
    /// For what is no event, by relation (0 for logical messages) and operation.
    warnings: HashMap<(u32, &'static str), LogLimit>,
    /// Set once what comes next cannot be read.
    halted: bool,
    /// Since when nothing is read, for lack of room or because of a halt.
    deaf_since: Option<Instant>,
}

/// The transaction whose rows are coming.
#[derive(Clone, Copy, Debug)]
struct Open {
    transaction: Transaction,
    /// Whether the relay knows of it: it hears only of those that have events.
    announced: bool,
    /// The number of its next event, and whether events before that were suppressed.
    ordinal: u32,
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

    /// What the server's own error means depends on where it came. Within a transaction it is about one of its rows,
    /// and the next session would fail there too; between two of them the server cannot decode its WAL.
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
        // The first messages may have come in one piece with the server's consent to stream.
        self.read_frames()?;
        let mut waits_for_more = false;
        loop {
            if let Some(ending) = self.ending()? {
                return Ok(ending);
            }
            self.report_if_due()?;
            self.progress_if_covered();
            if !self.changes.is_empty() && !waits_for_more && !self.hand_over() {
                self.deaf()?;
                continue;
            }
            if self.halted {
                self.deaf()?;
                self.stand_still();
                continue;
            }
            waits_for_more = false;
            if let (None, Some(protocol)) = (self.transaction, self.progress.next_protocol()) {
                self.reconnect(protocol)?;
                continue;
            }
            match self.stream.fill()? {
                Filled::Some => {
                    // A table may have become held while the read was waiting.
                    self.take_permit();
                    self.read_frames()?;
                    waits_for_more = self.waits_for_more();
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

    /// Exchanges the report and the permit, and returns how the session ends, if it does.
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
        // A source that was dropped as it was can no longer say how to end.
        let ending =
            if ending.has_changed().is_err() { Some(Ending::Abandon) } else { *ending.borrow() };
        self.progress.permit().fenced.clone().map_or(Ok(ending), Err)
    }

    fn publish_report(&mut self) {
        self.channels.link.publish_report(&mut self.progress);
        self.publish_protocol();
    }

    fn take_permit(&mut self) {
        if self.channels.permit.has_changed().unwrap_or(false) {
            self.progress.set_permit(Arc::clone(&self.channels.permit.borrow_and_update()));
        }
    }

    /// Waits until the permit admits what comes next. Halts the reader if the session ends first.
    fn wait_for_permit(
        &mut self,
        mut admit: impl FnMut(&mut StreamState, Instant) -> bool,
    ) -> Result<(), Failure> {
        while self.ending()?.is_none() {
            // A receiver of its own also sees the permits that arrive during the calls below.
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

    /// Whether what was read is better handed over with what follows it at once: the server sends a
    /// small transaction's commit by itself, right after its rows, and each batch wakes the relay.
    fn waits_for_more(&self) -> bool {
        let is_open = self.transaction.is_some() && !self.halted;
        is_open && self.changes.len() < WAITING && self.stream.keeps_chunk()
    }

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
        let gathering = match self.transaction {
            _ if self.is_behind() => Gathering::Backlog,
            Some(_) => Gathering::Rest,
            None => self.commit_rate.next_read(),
        };
        self.stream.set_gathering(gathering);
        Ok(())
    }

    fn frame(&mut self, frame: Frame) -> Result<(), Failure> {
        let is_in_block = self.progress.is_in_block();
        let decoded = match frame {
            Frame::Data(bytes) if is_in_block => Message::decode_in_block(bytes),
            Frame::Data(bytes) => Message::decode(bytes),
            Frame::Keepalive { wal_end, reply_requested } => {
                self.keepalive(wal_end, reply_requested);
                return Ok(());
            }
            // An oversized message, or a warning that rows were skipped.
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

    fn progress_if_covered(&mut self) {
        if self.transaction.is_none()
            && !self.halted
            && let Some(position) = self.progress.take_idle()
        {
            self.changes.push(Change::Progress(position.into()));
        }
    }

    /// Gives the gathered changes to the relay; `false` if it has no room within a tick, or no longer takes
    /// anything, in which case the ending is on its way.
    fn hand_over(&mut self) -> bool {
        let permit = match self.channels.changes.try_reserve() {
            Ok(permit) => Some(permit),
            Err(mpsc::error::TrySendError::Closed(())) => None,
            Err(mpsc::error::TrySendError::Full(())) => {
                let reserve = self.channels.changes.reserve();
                let timed = async { tokio::time::timeout(TICK, reserve).await };
                self.channels.runtime.block_on(timed).ok().and_then(Result::ok)
            }
        };
        let Some(permit) = permit else { return false };
        let changes = std::mem::take(&mut self.changes);
        permit.send(Batch { changes, share: self.stream.share.clone() });
        true
    }

    /// Changes from before the end of the stream are as good as any. Were they dropped, a stream that
    /// always breaks soon after them would never deliver them.
    fn hand_over_the_rest(&mut self) {
        for _ in 0..LAST_OFFERS {
            if self.changes.is_empty() || self.channels.ending.borrow().is_some() {
                return;
            }
            self.hand_over();
        }
    }

    /// Waits for `ready`, a tick at most.
    fn wait(&self, ready: impl Future<Output = ()>) {
        let timed = async { tokio::time::timeout(TICK, ready).await };
        // Whether it was ready or not, the loop looks again.
        drop(self.channels.runtime.block_on(timed));
    }

    /// Reads nothing more, and keeps the connection.
    fn stand_still(&mut self) {
        let mut ending = self.channels.ending.clone();
        self.wait(async move { drop(ending.changed().await) });
    }

    /// Both times are the server's, so clock skew cannot make live traffic look like a backlog.
    fn is_behind(&self) -> bool {
        self.last_commit_micros
            .is_some_and(|at| self.stream.sent_micros.saturating_sub(at) > BEHIND_MICROS)
    }
}
