//! One session: from a started source until it is lost or a stop is asked for.

mod asks;
mod events;
mod held;
mod resend;
mod retried;
mod status;

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tracing::{info, warn};

use self::asks::Asking;
use super::keeper::{Keeper, KeeperAnswer};
use super::lost::Lost;
use super::outgoing::{Outcomes, Outgoing};
use super::parking::Parking;
use super::resender::Resender;
use super::resending::Resending;
use super::saboteur::Saboteur;
use super::state::State;
use super::{Relay, Stop};
use crate::ack::Marks;
use crate::config::OnHalt;
use crate::failure::Failure;
use crate::log_limit::LogLimit;
use crate::outbox::Transaction;
use crate::parked::{ParkedWrite, Place, Refusal};
use crate::source::{Batch, Change, Position, Source};

/// How often the status is published while nothing happens.
const TICK: Duration = Duration::from_millis(250);
/// After the source is lost, acknowledgements of what is with the brokers are waited for this long:
/// each one is an event less to send twice.
const LOST_SOURCE_GRACE: Duration = Duration::from_secs(2);
/// A server that shuts down is let go after this, unless it has ended the stream by then.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// Before lanes change, acknowledgements are waited for this long: the others' events wait as well.
const RENEWAL_GRACE: Duration = Duration::from_secs(5);
/// While the window is filling up, events that cannot go are looked for this often.
const PRESSED: Duration = Duration::from_millis(20);
const UNWANTED_EVERY: Duration = Duration::from_secs(1);
/// For the last idle position of a relay that stops.
const IDLE_BOUND: Duration = Duration::from_millis(500);

/// How a session ended.
#[derive(Debug)]
pub(super) enum End {
    /// A stop was asked for, and made.
    Stopped,
    /// The same, so that a sink's lanes may change.
    Renewed,
    SourceLost(Lost),
    /// Something halted, and the configuration says to exit then.
    Halted(Failure),
}

/// All but the first wait until everything is settled, or for the session's deadline.
#[derive(Debug)]
enum Phase {
    Running,
    Stopping,
    /// A sink's lanes are to change.
    Renewing,
    /// The source has ended.
    Lost(Failure),
}

/// What a session begins with.
#[derive(Debug)]
pub(super) struct Started {
    pub(super) source: Source,
    pub(super) changes: mpsc::Receiver<Batch>,
    /// Everything up to here is settled.
    pub(super) confirmed: Position,
    pub(super) parking: Parking,
    pub(super) keeper: Option<Keeper>,
    pub(super) resender: Option<Resender>,
}

#[derive(Debug)]
pub(super) struct Session<'a> {
    relay: &'a mut Relay,
    source: Source,
    changes: mpsc::Receiver<Batch>,
    marks: Marks,
    parking: Parking,
    /// None without a persistent slot: nothing could be found again.
    keeper: Option<Keeper>,
    /// The same for what is sent again.
    resender: Option<Resender>,
    resending: Resending,
    asking: Option<Asking>,
    outcomes: Outcomes,
    /// Events in the table that were refused for good, until it says so.
    dead: Vec<(Place, Refusal)>,
    /// Something that waited has been delivered, or may go: more may follow.
    has_room: bool,
    /// When what cannot go was last looked for.
    tended: Instant,
    /// The one that events come from at present, and how many of its events have come.
    transaction: Transaction,
    ordinal: u32,
    saboteur: Saboteur,
    phase: Phase,
    deadline: Option<Instant>,
    /// A stop was asked for, and the transaction that was open then is whole.
    at_boundary: bool,
    /// Changes that came with its end were not taken: no later position may be confirmed.
    has_left_changes: bool,
    source_halt: Option<Failure>,
    /// Lines about events that had waited, and that nobody wants any more.
    unwanted: LogLimit,
}

impl<'a> Session<'a> {
    pub(super) fn new(relay: &'a mut Relay, started: Started) -> Self {
        let Started { source, changes, confirmed, parking, keeper, resender } = started;
        relay.outgoing.iter_mut().for_each(Outgoing::begin_session);
        relay.metrics.active.set(1);
        relay.metrics.source_connected.set(1);
        Self {
            relay,
            source,
            changes,
            marks: Marks::new(confirmed),
            parking,
            keeper,
            resender,
            resending: Resending::default(),
            asking: None,
            outcomes: Outcomes::default(),
            dead: Vec::new(),
            has_room: true,
            tended: Instant::now(),
            transaction: Transaction::default(),
            ordinal: 0,
            saboteur: Saboteur::default(),
            phase: Phase::Running,
            deadline: None,
            at_boundary: false,
            has_left_changes: false,
            source_halt: None,
            unwanted: LogLimit::new(UNWANTED_EVERY),
        }
    }

    /// Runs until the source is lost or `stop` is asked for and done.
    pub(super) async fn run(mut self, mut stop: Stop) -> End {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.publish();
        loop {
            let may_read = self.may_read();
            // When something that came back from a broker may be handed over again.
            let due = self.relay.outgoing.iter().filter_map(Outgoing::next_due).min();
            let due = due.filter(|_| self.is_connected());
            // In this order: what frees memory before what takes it.
            tokio::select! {
                biased;
                () = self.relay.bell.notified() => self.take_reports(),
                Some(answer) = Keeper::answer(&mut self.keeper) => self.keeper_answers(answer),
                Some(order) = Resender::order(&mut self.resender) => self.take_resend_order(order),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                () = stop.requested(), if matches!(self.phase, Phase::Running | Phase::Renewing) => {
                    self.drain(Phase::Stopping, self.relay.config.grace_period);
                }
                () = self.source.server_stops(SHUTDOWN_GRACE), if self.is_connected() => {
                    // It would wait for us. Nothing is confirmed that is not settled.
                    warn!("the server is shutting down; closing the connection");
                    let failure = Failure::transient("the server is shutting down").code("57P03");
                    (self.phase, self.deadline) = (Phase::Lost(failure), Some(Instant::now()));
                }
                Some(ask) = self.relay.asks.recv(), if self.asking.is_none() => self.begin_ask(ask),
                _ = tick.tick() => {
                    self.tend();
                    self.publish();
                    let mut outgoing = self.relay.outgoing.iter();
                    let has_new_lanes = outgoing.any(|outgoing| outgoing.sink.has_new_lanes());
                    let must_renew = has_new_lanes || self.source.health().needs_reopen;
                    if must_renew && matches!(self.phase, Phase::Running) {
                        self.drain(Phase::Renewing, RENEWAL_GRACE);
                    }
                    // What there is no room for is read again by the next session.
                    let rest = !self.changes.is_empty() && self.may_read();
                    if self.changes.is_closed() && !rest {
                        self.lost().await;
                    }
                }
                // Behind a backlog there is always one.
                batch = self.changes.recv(), if may_read => match batch {
                    Some(batch) => {
                        self.take_batches(batch);
                        // Signals are heard by the same task, and it would go on without a pause.
                        if !self.changes.is_empty() {
                            yield_now().await;
                        }
                    }
                    None => self.lost().await,
                },
            }
            if self.is_pressed() {
                self.tend();
            }
            if std::mem::take(&mut self.has_room) && matches!(self.phase, Phase::Running) {
                self.try_again(Instant::now());
            }
            self.dispatch();
            self.marks.advance();
            self.source.confirm(self.marks.confirmed());
            if self.is_done() {
                return self.end().await;
            }
            if let Some(failure) = self.exit_reason() {
                drop(self.changes);
                self.source.abandon().await;
                return End::Halted(failure);
            }
        }
    }

    fn may_read(&self) -> bool {
        let has_room = self.unsettled() < self.relay.config.source.window_events;
        let wants = match &self.phase {
            Phase::Running => self.source_halt.is_none(),
            // The open transaction is read to its end: confirmed, it need not be sent twice.
            Phase::Stopping | Phase::Renewing => self.marks.in_transaction(),
            Phase::Lost(_) => false,
        };
        wants && has_room
    }

    /// Events that are with the sinks, or wait in memory.
    fn unsettled(&self) -> usize {
        let sinks = self.relay.outgoing.iter().map(Outgoing::unsettled);
        sinks.sum::<usize>() + self.parking.waiting() + self.resending.held()
    }

    /// The window is filling up: what cannot go has to make way.
    fn is_pressed(&self) -> bool {
        self.tended.elapsed() >= PRESSED && self.is_half_full()
    }

    fn is_half_full(&self) -> bool {
        let source = &self.relay.config.source;
        self.unsettled() >= source.window_events / 2
            || self.relay.window.held() >= source.window_bytes / 2
    }

    /// Looks after the events that cannot go.
    fn tend(&mut self) {
        let now = Instant::now();
        self.tended = now;
        if self.is_connected() {
            self.call_back(now);
        }
        self.make_way(self.is_pressed_by_sink(), now);
        self.write_held(self.ripe(), now);
        if matches!(self.phase, Phase::Stopping) {
            self.remove_delivered();
        }
        self.make_sure();
        let late = self.resending.let_go(Some(now));
        self.send_live(late);
        self.go_on_with_ask(now);
        self.parking.forget();
        // What was dropped or buried has to leave the table as well, though nothing else may be due.
        self.has_room |=
            self.parking.has_delivered() || self.parking.next_due().is_some_and(|due| due <= now);
    }

    fn is_pressed_by_sink(&self) -> bool {
        matches!(self.phase, Phase::Running) && self.relay.outgoing.len() > 1 && self.is_half_full()
    }

    fn keeper_answers(&mut self, answer: KeeperAnswer) {
        let now = Instant::now();
        match answer {
            KeeperAnswer::Parked(Ok(ParkedWrite { position, missing })) => {
                let settled = self.parking.written(&missing, now);
                // The first one bounds the others.
                if let Some(first) = settled.iter().min() {
                    self.marks.depends(*first, position.into());
                }
                settled.into_iter().for_each(|number| self.marks.settle(number));
                self.write_held(self.ripe(), now);
            }
            KeeperAnswer::Parked(Err(failure)) => {
                if self.parking.why_not_written().is_none() {
                    warn!(%failure, "cannot write to `pgoutbox.parked`; undeliverable events stay in memory");
                }
                self.parking.not_written(failure, now);
            }
            KeeperAnswer::Loaded(Ok(pages)) => {
                let events = self.parking.loaded(pages);
                self.send_stored(events);
            }
            KeeperAnswer::Loaded(Err(failure)) => {
                warn!(%failure, "cannot read `pgoutbox.parked`");
                self.parking.not_loaded(now);
            }
            KeeperAnswer::Removed(events, position) => {
                let released = self.parking.removed(events);
                // What comes later of those keys may be confirmed only where a copy of the server has removed them too.
                match released.iter().map(|(_, event)| event.number).min() {
                    Some(first) => self.marks.depends(first, position.into()),
                    None => self.marks.depends_from_here(position.into()),
                }
                self.send_held(released);
            }
            KeeperAnswer::Asked(done) => self.end_ask(done),
            KeeperAnswer::Superseded(failure) => {
                // Nothing that an operator must fix: the next start finds out who has it, and stands by.
                let failure = Failure::transient(failure.to_string());
                (self.phase, self.deadline) = (Phase::Lost(failure), Some(Instant::now()));
            }
        }
        self.has_room = true;
        self.go_on_with_ask(now);
    }

    /// The relay has a slot, but no table for parked events until `init` migrates its state.
    fn awaits_migration(&self) -> bool {
        self.keeper.is_none() && self.relay.config.source.slot.is_some()
    }

    fn is_connected(&self) -> bool {
        !matches!(self.phase, Phase::Lost(_))
    }

    fn is_done(&self) -> bool {
        // The tick brings the loop here in time.
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return true;
        }
        match &self.phase {
            Phase::Running => false,
            Phase::Stopping | Phase::Renewing => {
                // The rest of a transaction that cannot be read does not come.
                let is_open = self.marks.in_transaction() && self.source_halt.is_none();
                !is_open && self.is_at_rest()
            }
            Phase::Lost(_) => self.is_at_rest(),
        }
    }

    /// Nothing is with the sinks, and what waits in memory will not be written either.
    fn is_at_rest(&self) -> bool {
        let is_out = self.relay.outgoing.iter().any(|outgoing| outgoing.unsettled() > 0);
        let writes = matches!(self.phase, Phase::Stopping)
            && self.keeper.is_some()
            && (self.parking.is_busy()
                || self.parking.has_delivered()
                || self.parking.has_unwritten(Instant::now()));
        !is_out && !writes
    }

    fn exit_reason(&self) -> Option<Failure> {
        if self.relay.config.on_halt != OnHalt::Exit {
            return None;
        }
        if let Some(failure) = &self.source_halt {
            return Some(failure.clone());
        }
        match self.state() {
            State::Halted { reason, fix } => {
                let failure = Failure::definite(reason);
                Some(match fix {
                    Some(fix) => failure.fix(fix),
                    None => failure,
                })
            }
            _ => None,
        }
    }

    fn dispatch(&mut self) {
        // Once the source is lost, what has not been handed over is read again by the next session.
        if self.is_connected() {
            self.relay.outgoing.iter_mut().for_each(Outgoing::dispatch);
        }
    }

    /// Takes no more changes, and gives events that are with the brokers some time to be acknowledged.
    fn drain(&mut self, phase: Phase, grace: Duration) {
        // The next session goes on with it.
        self.resender = None;
        let held = self.resending.let_go(None);
        self.send_live(held);
        let unsettled = self.unsettled();
        if unsettled > 0 {
            info!(unsettled, ?grace, "waiting for acknowledgements");
        }
        self.at_boundary = !self.marks.in_transaction();
        self.deadline = Some(Instant::now() + grace);
        self.phase = phase;
        self.publish();
    }

    /// The source has ended by itself.
    async fn lost(&mut self) {
        if self.is_connected() {
            let failure = self.source.ended().await;
            self.relay.metrics.active.set(0);
            self.relay.metrics.source_connected.set(0);
            self.drain(Phase::Lost(failure), LOST_SOURCE_GRACE);
        }
    }

    async fn end(self) -> End {
        self.relay.metrics.active.set(0);
        self.relay.metrics.source_connected.set(0);
        match self.phase {
            Phase::Lost(failure) => {
                drop(self.changes);
                let left = self.source.abandon().await;
                End::SourceLost(Lost { failure, position: self.marks.confirmed(), left })
            }
            Phase::Renewing => {
                self.finish().await;
                End::Renewed
            }
            Phase::Running | Phase::Stopping => {
                self.finish().await;
                End::Stopped
            }
        }
    }

    /// Confirms for the last time.
    async fn finish(mut self) {
        let has_gap = self.source.health().gap.is_some();
        let again = self.marks.again();
        let is_idle = again == 0 && !self.has_left_changes;
        if let Some(end) = self.source.close().await.filter(|_| is_idle) {
            // What comes meanwhile is left to the next relay.
            drop(timeout(IDLE_BOUND, self.confirm_idle(end)).await);
        }
        let Self { source, changes, marks, .. } = self;
        drop(changes);
        let confirmed = marks.confirmed();
        match source.finish().await {
            Ok(()) if marks.in_transaction() => {
                warn!(%confirmed, "stopped within a transaction; its events will be redelivered");
            }
            Ok(()) if has_gap => {
                warn!(
                    "stopped with a gap in the publication; events since the gap will be redelivered"
                );
            }
            Ok(()) if is_idle => info!(%confirmed, "stopped, everything confirmed"),
            Ok(()) if again == 0 => {
                info!(%confirmed, "stopped, everything confirmed that was read; later events remain for the next start");
            }
            Ok(()) => {
                warn!(%confirmed, again, "stopped; unacknowledged events will be redelivered")
            }
            Err(failure) => {
                warn!(%failure, "the last confirmed position may not have reached the server")
            }
        }
    }

    /// Confirms positions up to `end`, for as long as no event comes.
    async fn confirm_idle(&mut self, end: Position) {
        while self.marks.confirmed() < end
            && let Some(batch) = self.changes.recv().await
        {
            for change in batch.changes {
                match change {
                    Change::Progress(position) => self.marks.progress(position),
                    Change::Commit(position) if !self.marks.in_transaction() => {
                        self.marks.commit(position);
                    }
                    Change::Begin(..) | Change::Event(_) | Change::Commit(_) | Change::Halt(_) => {
                        return;
                    }
                }
                self.marks.advance();
                self.source.confirm(self.marks.confirmed());
            }
        }
    }
}
