//! The relay's state machine for one session over one ordered stream.
//!
//! [`Core::step`] takes the time and one [`Input`], and records in [`Effects`] what the driver has to do. Nothing here
//! waits, reads a clock or uses unseeded randomness, so the same inputs always give the same effects. Sink calls, counters
//! and logs never block, and are made directly.
//!
//! | part | owns |
//! |---|---|
//! | [`intake`] | the open transaction; numbers and routes new events |
//! | [`dispatch`] | events queued for a sink or in flight, in [`order`] per lane |
//! | [`parking`] | events that must wait, in [`queues`]; store jobs and operator requests |
//! | [`overlap`] | the keys that the stream repeats after a backfill |
//! | [`lookahead`] | what was read past a full window during an outage |
//! | [`pressure`] | whether an outage parks events to release the source's log, and how many |
//! | [`resend`] | events being resent, and live events that wait for them |
//! | [`shutdown`] | the phase of the session and its deadline |
//! | [`doubts`] | unacknowledged events that a broker may have |
//! | [`ack`] | which position is settled |
//! | [`recorder`] | receipts that are not stored yet, which delay its confirmation |

mod ack;
mod budget;
mod doubts;
mod order;
mod overlap;
mod pressure;
mod queues;
mod unconfirmed;
mod unsettled;
mod interface;
mod recorder;
mod dispatch;
mod resending;
mod pipeline;
mod shutdown;
mod context;
mod resent;
mod parking;
mod resend;
mod saboteur;
mod lookahead;
mod intake;
mod status;

use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use self::context::Context;
pub use self::dispatch::Dispatch;
use self::dispatch::{Load, Outcomes};
use self::intake::Intake;
pub use self::interface::{Effects, End, Input, Now};
#[cfg(feature = "internals")]
pub use self::order::Order;
use self::parking::Parker;
pub use self::pipeline::Pipeline;
use self::shutdown::Drain;
use self::status::StatusView;
use self::unconfirmed::{StreamSample, UnconfirmedAge};
use super::backend::Storage;
use super::receipt::ReceiptBatch;
use super::report::state::State;
use super::source::{Batch, Health};
use super::store::{SessionStart, StoreAnswer};
use crate::config::OnHalt;
use crate::outbox::Position;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage::{self, Fault};

/// The interval at which the driver must send [`Input::Tick`].
pub const TICK: Duration = Duration::from_millis(250);
/// The interval between sweeps while the window is more than half full.
const HALF_FULL_SWEEP: Duration = Duration::from_millis(20);
/// How long to wait for acknowledgements after the source is lost. Each one avoids a duplicate.
const LOST_SOURCE_GRACE: Duration = Duration::from_secs(2);
/// How long to wait for acknowledgements before reopening. All other events wait too.
const REOPEN_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Core<'a> {
    cx: Context<'a>,
    intake: Intake,
    parker: Parker,
    /// As of the last tick.
    health: Health,
    /// A reused buffer.
    outcomes: Outcomes,
    swept_at: Instant,
    unconfirmed_age: UnconfirmedAge,
}

impl<'a> Core<'a> {
    /// Starts a session on a stream in which everything up to `start` is settled.
    pub fn new(
        pipeline: &'a mut Pipeline,
        start: Position,
        mut storage: Storage,
        now: Now,
    ) -> Self {
        let session = match &mut storage {
            Storage::Ready(content) => std::mem::take(&mut *content.start),
            Storage::Ephemeral(_) | Storage::Unavailable(_) => SessionStart::default(),
        };
        pipeline.dispatch.begin_session(&session.recoveries);
        pipeline.repeated.begin_session(&session);
        pipeline.pressure.begin_session(now.instant);
        pipeline.set_active(true);
        let takes_receipts = matches!(&storage, Storage::Ready(content) if content.takes_receipts);
        let mut cx = Context::new(pipeline, start, takes_receipts, now);
        Self {
            parker: Parker::new(&mut cx, start, storage, session.deferred_tables),
            cx,
            intake: Intake::default(),
            health: Health::default(),
            outcomes: Outcomes::default(),
            swept_at: now.instant,
            unconfirmed_age: UnconfirmedAge::new(now.instant),
        }
    }

    pub fn step(&mut self, now: Now, input: Input<'_>, effects: &mut Effects) {
        self.cx.now = now;
        match input {
            Input::SinkReports => self.on_sink_reports(),
            Input::Store(StoreAnswer::Fenced(failure)) => {
                // No operator has to act: the next `open` finds the new owner and stands by.
                self.disconnect(Failure::transient(failure.to_string()));
            }
            Input::Store(StoreAnswer::Recorded) => self.cx.receipts.on_recorded(),
            // This can arrive after the session has ended, so it must not send anything.
            Input::Store(StoreAnswer::Durable(position)) => {
                self.cx.marks.on_durable(position);
                return self.confirm(effects);
            }
            Input::Store(answer) => self.parker.on_store_answer(&mut self.cx, answer, effects),
            Input::Resend(order) => resend::execute(&mut self.cx, &mut self.parker, order),
            Input::Request(request) => self.parker.on_request(&mut self.cx, request, effects),
            Input::Batches(batches) => self.on_batches(batches),
            Input::Tick(health) => self.on_tick(health, effects),
            Input::Wake => {}
            Input::Stop => self.drain(Drain::Stop, self.cx.pipeline.limits.grace_period, effects),
            Input::SourceEnded(failure) => {
                self.cx.pipeline.set_active(false);
                self.drain(Drain::SourceLost(failure), LOST_SOURCE_GRACE, effects);
            }
            Input::Disconnect(failure) => self.disconnect(failure),
            Input::FinalBatch(batch) => {
                self.intake.accept_positions(&mut self.cx, batch);
                return self.confirm(effects);
            }
        }
        self.advance(effects);
    }

    /// See [`Source::owned_until`](super::source::Source::owned_until).
    pub fn set_owned_until(&mut self, deadline: Option<Now>) {
        self.cx.owned_until = deadline;
    }

    pub fn accepts_batch(&self) -> bool {
        self.intake.wants_changes(&self.cx)
            && !self.cx.receipts.is_full()
            && (self.is_looking_ahead() || !self.parker.is_at_event_limit(&self.cx))
    }

    /// Whether batches are only searched for a healthy destination, and left for the next session.
    pub fn is_looking_ahead(&self) -> bool {
        self.intake.is_looking_ahead()
    }

    pub fn accepts_request(&self) -> bool {
        !self.parker.has_request()
    }

    pub fn accepts_stop(&self) -> bool {
        self.is_connected() && !self.cx.shutdown.is_stopping()
    }

    /// Whether the session has not begun to drain.
    pub fn is_running(&self) -> bool {
        self.cx.shutdown.is_running()
    }

    pub fn is_connected(&self) -> bool {
        self.cx.shutdown.is_connected()
    }

    pub fn in_transaction(&self) -> bool {
        self.cx.marks.in_transaction()
    }

    /// Events held in memory.
    pub fn unsettled(&self) -> usize {
        self.parker.unsettled(&self.cx)
    }

    /// How many events a restart would read again.
    pub fn redeliveries(&self) -> u64 {
        self.cx.marks.again()
    }

    /// Whether everything that the source has sent so far is settled.
    pub fn is_idle(&self) -> bool {
        self.redeliveries() == 0 && !self.intake.has_discarded()
    }

    /// Whether parked events are stored, but may be confirmed only after a further [`Input::FinalBatch`] or
    /// [`StoreAnswer::Durable`].
    pub fn awaits_barrier(&self) -> bool {
        self.cx.marks.awaits_barrier()
    }

    /// The settled position, and the receipts that must be stored before the next session may start there.
    pub fn resume_point(&self) -> (Position, Vec<ReceiptBatch>) {
        (self.settled(), self.cx.receipts.unrecorded().cloned().collect())
    }

    /// Recomputes every counter and index of parking and resending, and panics at a difference.
    #[cfg(feature = "internals")]
    pub fn check_invariants(&self) {
        let origins = self.cx.pipeline.dispatch.sinks().flat_map(dispatch::Outgoing::origins);
        let origins: Vec<_> = origins.collect();
        self.parker.queues().check_invariants(&origins);
        self.cx.resending.check_invariants(&origins);
    }

    fn on_batches(&mut self, batches: &mut dyn Iterator<Item = Batch>) {
        while self.accepts_batch()
            && let Some(batch) = batches.next()
        {
            self.intake.accept(&mut self.cx, &mut self.parker, batch);
        }
    }

    fn on_sink_reports(&mut self) {
        let Self { cx, parker, outcomes, .. } = self;
        outcomes.lists_acks = cx.resending.reporter.needs_acks();
        outcomes.counts_refusals = parker.queues().groups.has_rejections();
        cx.pipeline.dispatch.collect_reports(
            &cx.pipeline.router,
            outcomes,
            &mut cx.receipts,
            cx.now,
        );
        cx.pipeline.metrics.events_unroutable.inc_by(std::mem::take(&mut outcomes.unroutable));
        parker.on_outcomes(cx, outcomes);
    }

    fn on_tick(&mut self, health: Health, effects: &mut Effects) {
        self.parker.set_source_exhausted(health.is_exhausted);
        self.health = health;
        self.parker.update_pressure(&mut self.cx, self.health.log);
        let Pipeline { pressure, startup_failure, dispatch, .. } = &mut *self.cx.pipeline;
        if self.intake.is_looking_ahead() {
            pressure.allowance = 0;
        }
        startup_failure.take_if(|_| dispatch.sinks().all(|it| it.is_away() || it.is_connected()));
        self.sweep();
        self.parker.observe_catch_up(self.cx.now.instant);
        let must_reread = self.look_ahead();
        effects.status = Some(self.status().snapshot());
        self.cx.pipeline.dispatch.publish_traffic(self.cx.now.instant);
        let unconfirmed_age = self.unconfirmed_age.upper_bound(self.cx.now.instant);
        self.cx.pipeline.dispatch.set_unconfirmed_age(unconfirmed_age);
        if sabotage::active(Fault::SwitchLanesEarly) {
            self.cx.pipeline.dispatch.take_new_lanes();
        }
        if self.is_running()
            && (must_reread
                || self.intake.needs_reopen()
                || self.health.needs_reopen
                || self.cx.pipeline.dispatch.has_new_lanes())
        {
            self.drain(Drain::Reopen, REOPEN_GRACE, effects);
        }
    }

    /// Starts or continues the lookahead. Returns whether the stream must be read again: its outage is over, or events must be parked.
    fn look_ahead(&mut self) -> bool {
        let Self { cx, intake, parker, health, .. } = self;
        if !parker.is_outage(cx) {
            parker.set_starved(false);
            return intake.is_looking_ahead();
        }
        if intake.is_looking_ahead()
            && health.log.is_some_and(|log| cx.pipeline.pressure.abandons_lookahead(log))
        {
            return true;
        }
        let may_probe = cx.shutdown.is_running() && cx.pipeline.dispatch.is_any_reachable();
        if may_probe
            && !cx.pipeline.pressure.fits_cap
            && parker.is_window_full(cx)
            && parker.can_make_room()
            && !parker.will_park_letters(cx)
        {
            intake.start_lookahead(cx);
        }
        let is_starved = intake.tick_lookahead(cx, parker);
        // Only the next session can read an event for a healthy destination.
        let holds_source = may_probe && health.is_exhausted && !intake.is_looking_ahead();
        parker.set_starved(is_starved || holds_source);
        false
    }

    /// Handles the timeouts of events that wait.
    fn sweep(&mut self) {
        self.swept_at = self.cx.now.instant;
        self.parker.sweep(&mut self.cx);
        let overdue = self.cx.resending.release_overdue(self.cx.now.instant);
        self.parker.release_live(&mut self.cx, overdue);
    }

    /// Stops reading, and gives events in flight up to `grace` to be acknowledged.
    fn drain(&mut self, reason: Drain, grace: Duration, effects: &mut Effects) {
        let held = self.cx.resending.release_all();
        self.parker.release_live(&mut self.cx, held);
        let unsettled = self.unsettled();
        if unsettled > 0 {
            info!(unsettled, ?grace, "waiting for acknowledgements");
        }
        self.cx.shutdown.begin(reason, self.cx.now.instant + grace);
        effects.status = Some(self.status().snapshot());
    }

    fn disconnect(&mut self, failure: Failure) {
        self.cx.shutdown.begin(Drain::SourceLost(failure), self.cx.now.instant);
    }

    /// The work that follows every input.
    fn advance(&mut self, effects: &mut Effects) {
        let now = self.cx.now.instant;
        if now >= self.swept_at + HALF_FULL_SWEEP && self.parker.is_half_full(&self.cx) {
            self.sweep();
        }
        self.parker.retry_due(&mut self.cx);
        self.parker.take_jobs(&mut effects.store_jobs);
        // Once the source is lost, the next session reads again what has not been sent.
        let load = self.load();
        let flush_at =
            if self.cx.may_send() { self.cx.pipeline.dispatch.flush(load, now) } else { None };
        self.confirm(effects);
        effects.wake_at = flush_at.into_iter().chain(self.cx.receipts.next_due()).min();
        effects.end = self
            .cx
            .shutdown
            .end(now, || self.is_drained())
            .or_else(|| self.exit_reason().map(End::Exit));
        if matches!(effects.end, Some(End::Stopped)) {
            effects.status = Some(self.status().snapshot());
        }
        if effects.end.is_some() {
            self.cx.pipeline.set_active(false);
        }
    }

    fn load(&self) -> Load {
        if !self.is_running() || self.parker.is_half_full(&self.cx) {
            Load::Urgent
        } else if self.intake.has_backlog(self.cx.now.instant) {
            Load::Backlog
        } else {
            Load::Live
        }
    }

    fn confirm(&mut self, effects: &mut Effects) {
        self.cx.marks.advance();
        let settled = self.settled();
        let is_draining = !self.is_running();
        let now = self.cx.now.instant;
        effects.confirm =
            self.cx.receipts.advance(settled, is_draining, now, &mut effects.store_jobs);

        let marks = &self.cx.marks;
        let sample = StreamSample {
            taken_at: now,
            position: marks.received(),
            in_transaction: marks.in_transaction(),
        };
        self.unconfirmed_age.observe(sample, effects.confirm);
    }

    fn settled(&self) -> Position {
        match sabotage::active(Fault::ConfirmEarly) {
            true => self.cx.marks.received(),
            false => self.cx.marks.confirmed(),
        }
    }

    fn is_drained(&self) -> bool {
        let is_reading = self.intake.wants_changes(&self.cx);
        let is_writing = match self.cx.shutdown.is_stopping() {
            true => self.parker.has_pending_writes(&self.cx),
            // The next session would repeat the delivered events that are still stored.
            false => self.is_connected() && self.parker.queues().has_pending_removal(),
        };
        let is_recording = self.is_connected() && !self.cx.receipts.is_idle();
        // A stop also waits for probes, so that they can be parked.
        let is_sending = |sink: &dispatch::Outgoing| {
            sink.unsettled() > 0 && (self.cx.shutdown.is_stopping() || !sink.has_only_probes())
        };
        let awaits_schemas = self.is_connected() && self.parker.queues().has_schema_wait();
        !is_reading
            && !awaits_schemas
            && !is_writing
            && !is_recording
            && !self.cx.pipeline.dispatch.sinks().any(is_sending)
    }

    fn exit_reason(&self) -> Option<Failure> {
        if self.cx.pipeline.limits.on_halt != OnHalt::Exit {
            return None;
        }
        if let Some(failure) = self.intake.halt() {
            return Some(failure.clone());
        }
        let State::Halted { reason, fix } = self.status().state() else { return None };
        Some(fix.into_iter().fold(Failure::definite(reason), Failure::fix))
    }

    fn status(&self) -> StatusView<'_> {
        StatusView {
            cx: &self.cx,
            parker: &self.parker,
            health: &self.health,
            source_halt: self.intake.halt(),
        }
    }
}
