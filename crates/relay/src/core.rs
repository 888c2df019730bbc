//! Implements the core: the relay's state machine for one session over one ordered stream.
//!
//! [`Core::step`] takes the time and one [`Input`], and records in [`Effects`] what the driver has
//! to do. Nothing here waits, reads a clock or uses unseeded randomness, so the same inputs always
//! give the same effects. Sink calls, counters and logs never block, and are made directly.
//!
//! ```text
//!  running ── stop, reopen or lost source ──▶ draining ── no work left, or grace period over ──▶ ended
//!     └────────────────────────── a halt under `on_halt: exit` ──────────────────────────────────▶ ended
//! ```
//!
//! A *draining* session stops reading, and waits for the work in flight. To *reopen* is to end the
//! session, so that the next one reads again from the confirmed position.
//!
//! The submodules share the following terms.
//!
//! - A *live* event comes straight from the source. Its `number` is its sequence number in the
//!   session, by which [`ack`] settles it. An event's [`unsettled::Origin`] says whether it is
//!   live, retried or resent.
//! - The *store* is the backend's storage for parked events, which are also called *stored*. A
//!   *copy* is the stored row of an event that also stays in memory, so that an operator can list
//!   it. The *replay* is the start of a session, while the source redelivers events that are
//!   already stored.
//! - A *queue* is the held and stored events of one ordering key in one sink. A key that has a
//!   queue is a *blocked key*. A *blocked destination* is one that its sink has reported as
//!   accepting no events, or that has rejected several in a row.
//! - A key is *deferred* if its table may have unread rows that are older than its stored events.
//!   This session does not retry those events, because they would overtake the rows.
//! - A *failure group* is the blocked keys that wait for one destination for the same reason, which
//!   is the group's *cause*.
//! - A *retry* is one attempt to deliver a key's held events, or one *page* of its stored events,
//!   which is first *loaded* from the store. A *catch-up* delivers a group's stored events after
//!   its destination has recovered.
//! - An event is *invalid* if it is itself at fault, rather than its destination. It is *in doubt*
//!   if a broker may have it without having acknowledged it. It is *halting* if it must stay in
//!   memory and hold back the confirmed position, as under `refused: halt`.
//! - An unsent event is *recalled* from its sink if its key or destination is blocked, and
//!   *evicted* if its sink is unreachable or paused, or its circuit breaker is open. To *withdraw*
//!   events is to make the sink's client give up those in flight. To *abort* them also closes the
//!   connections that carry them, which happens when the ownership of the stream ends. Both are a
//!   [`Recall`](pgoutbox_sink::Recall) to the sink.
//! - A *candidate* is an event that an earlier session may have delivered. It is *found*, and
//!   settled without being sent, if its sink shows that the broker has it.
//! - In a *total outage*, no destination accepts events. If the window fills, a *lookahead* reads
//!   on without keeping the events, and sends a few as *lookahead probes* to find a destination
//!   that works.
//! - The *resender* is the backend's task that reads the rows of a resend. Each attempt to resend
//!   an event has a *ticket*, the number under which its outcome is reported.
//! - An *exhausted* source reads nothing more until all its events are settled, as at the end of a
//!   backfill.
//! - A *setback* is a failure that ended an earlier session, and is expected to recur at the same
//!   position of the stream.
//!
//! The events of an outage normally stay in the WAL. Once the slot retains more than the configured
//! *WAL budget*, there is *WAL pressure*: they are parked instead, so that their position can be
//! confirmed and the WAL released.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`intake`] | Tracks the open transaction, and numbers and routes new events |
//! | [`dispatch`] | Holds the events that are queued for a sink or in flight, which [`order`] keeps in order per lane |
//! | [`parking`] | Keeps held and parked events in [`queues`], issues store jobs, and handles operator requests |
//! | [`overlap`] | Tracks the *repeated keys*, whose backfilled events must be sent again because an older event followed them in the stream |
//! | [`lookahead`] | Reads past a full window during an outage |
//! | [`pressure`] | Decides whether an outage parks events so that the source can release its WAL |
//! | [`resend_orders`] | Executes the resender's orders |
//! | [`resend_watch`] | Tracks the keys being resent, and the live events that wait for them |
//! | [`resend_outcomes`] | Reports the outcome of each resent event to the resender |
//! | [`shutdown`] | Records whether and why the session is draining, and until when |
//! | [`doubts`] | Remembers the unacknowledged events that a broker may have stored |
//! | [`ack`] | Computes the position up to which all events are settled |
//! | [`recorder`] | Delays the confirmation of that position until its receipts are stored |
//! | [`retry_limit`] | Limits the rate of retries with a token bucket |
//! | [`unconfirmed`] | Estimates the age of the oldest unconfirmed event |
//! | [`unsettled`] | Defines the type of a routed event that is queued or in flight |
//! | [`interface`] | Defines the inputs and effects that the driver and the core exchange |
//! | [`pipeline`] | Holds the state that outlives a session, such as the router and the sinks |
//! | [`context`] | Bundles the session's state that these modules share, as `cx` |
//! | [`saboteur`] | Reorders, alters or invents events if a test has enabled that sabotage |
//! | [`status`] | Derives the status that the core publishes |

mod ack;
mod retry_limit;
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
mod resend_watch;
mod pipeline;
mod shutdown;
mod context;
mod resend_outcomes;
mod parking;
mod resend_orders;
mod saboteur;
mod lookahead;
mod intake;
mod status;

use std::time::Duration;

use pgoutbox_config::OnHalt;
use pgoutbox_outbox::{Place, Position};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::info;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_sink::SessionNews;
use tokio::time::Instant;

use self::context::Context;
pub use self::dispatch::Dispatch;
use self::dispatch::{Load, Outcomes};
use self::intake::Intake;
pub use self::interface::{Effects, Input, Now, SessionEnd};
#[cfg(feature = "internals")]
pub use self::order::DeliveryQueue;
use self::parking::Parker;
pub use self::pipeline::Pipeline;
use self::shutdown::Drain;
use self::status::StatusView;
use self::unconfirmed::{StreamSample, UnconfirmedAge};
use super::backend::Storage;
use super::control::RetryTimes;
use super::pause::PausedSink;
use super::receipt::ReceiptBatch;
use super::source::{Batch, Health};
use super::status::state::State;
use super::store::{SessionStart, StoreAnswer};

/// The interval at which the driver must send [`Input::Tick`], unless the session is
/// [quiet](Core::is_quiet).
pub const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the timeouts of waiting events are checked while the window is more than half full.
/// Otherwise, they are checked on each tick.
const FAST_TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for acknowledgements after the source is lost. Each one avoids a duplicate.
const LOST_SOURCE_GRACE: Duration = Duration::from_secs(2);
/// How long to wait for acknowledgements after the ownership of the stream has expired. A source
/// must let its ownership expire earlier than this before another instance can take over.
const EXPIRY_GRACE: Duration = Duration::from_secs(1);
/// How long to wait for acknowledgements before reopening or making way. It is short, because no
/// new events are read in the meantime.
const REOPEN_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Core<'a> {
    cx: Context<'a>,
    intake: Intake,
    parker: Parker,
    /// What the source reported about itself with the last tick.
    health: Health,
    /// The delivery outcomes that are collected from the sinks' updates. It is a field only to
    /// reuse its allocations.
    outcomes: Outcomes,
    timeouts_checked_at: Instant,
    /// Estimates the age of the oldest unconfirmed event. The sinks need it, because a destination
    /// does not count as idle while its events could be redelivered.
    unconfirmed_age: UnconfirmedAge,
}

impl<'a> Core<'a> {
    /// Starts a session on a stream in which everything up to `start` is settled.
    ///
    /// `storage` says whether events can be parked, and what the store already holds.
    pub fn new(
        pipeline: &'a mut Pipeline,
        start: Position,
        mut storage: Storage,
        now: Now,
    ) -> Self {
        // The store provides the state that carries over from earlier sessions.
        let session_start = match &mut storage {
            Storage::Ready(content) => std::mem::take(&mut *content.start),
            Storage::Ephemeral(_) => SessionStart::default(),
        };
        pipeline.dispatch.begin_session(&session_start, now.instant);
        pipeline.repeated_keys.begin_session(&session_start);
        pipeline.pressure.begin_session(now.instant);
        // The metrics now show that this instance is reading the source.
        pipeline.set_source_connected(true);

        let stores_receipts = matches!(&storage, Storage::Ready(content) if content.takes_receipts);
        let mut cx = Context::new(pipeline, start, stores_receipts, now);
        Self {
            parker: Parker::new(&mut cx, start, storage, session_start.deferred_tables),
            cx,
            intake: Intake::default(),
            health: Health::default(),
            outcomes: Outcomes::default(),
            timeouts_checked_at: now.instant,
            unconfirmed_age: UnconfirmedAge::new(now.instant),
        }
    }

    /// Handles one input at the time `now`, and records in `effects` what the driver must do next.
    pub fn step(&mut self, now: Now, input: Input<'_>, effects: &mut Effects) {
        self.cx.now = now;
        match input {
            Input::SinkUpdates => self.on_sink_updates(),
            Input::Store(StoreAnswer::Fenced(failure)) => {
                // Another instance has taken over. The failure is transient, because the next
                // session simply stands by.
                self.disconnect(Failure::transient(failure.to_string()));
            }
            Input::Store(StoreAnswer::ReceiptsWritten) => self.cx.receipts.on_written(),
            Input::Store(StoreAnswer::LatestRecords(records)) => {
                self.cx.pipeline.dispatch.inform(SessionNews::LatestRecords(&records));
            }
            // The store's writes up to `position` are durable, so the events that they parked can
            // be confirmed. This answer can arrive after the session has ended, so
            // return before `advance`, which would send events.
            Input::Store(StoreAnswer::Durable(position)) => {
                self.cx.acks.on_durable(position);
                self.confirm(effects);
                return;
            }
            Input::Store(answer) => self.parker.on_store_answer(&mut self.cx, answer, effects),
            Input::Resend(order) => resend_orders::execute(&mut self.cx, &mut self.parker, order),
            Input::Request(request) => self.parker.on_request(&mut self.cx, request, effects),
            Input::Batches(batches) => self.on_batches(batches),
            Input::Tick(health) => self.on_tick(health, effects),
            // The time in `effects.wake_at` has come, and `advance` does the work that is due.
            Input::Wake => {}
            Input::Stop => self.drain(Drain::Stop, self.cx.pipeline.limits.grace_period, effects),
            Input::MakeWay(reason) => {
                // The grace period spares the sinks that work their duplicates.
                let is_any_reachable = self.cx.pipeline.dispatch.is_any_reachable();
                let grace = if is_any_reachable { REOPEN_GRACE } else { Duration::ZERO };
                self.drain(Drain::MakeWay(reason), grace, effects);
            }
            Input::SourceEnded(failure) => {
                self.cx.pipeline.set_source_connected(false);
                self.drain(Drain::SourceLost(failure), LOST_SOURCE_GRACE, effects);
            }
            Input::Disconnect(failure) => self.disconnect(failure),
            // This batch arrives after the session has ended. Its events are left for the next
            // session, but the positions before its first event can still be confirmed.
            Input::FinalBatch(batch) => {
                self.intake.accept_positions(&mut self.cx, batch);
                self.confirm(effects);
                return;
            }
        }
        self.advance(effects);
    }

    /// Estimates when the waiting events at `places`, which must be sorted, are retried next. Only
    /// the first waiting event of a key gets a time.
    pub fn retry_times(&self, places: &[Place]) -> RetryTimes {
        self.parker.queues().retry_times(places, self.cx.now)
    }

    /// Sets the time at which this instance's ownership of the stream expires. Nothing is sent from
    /// then on, and the events in flight are aborted shortly afterwards, because another instance
    /// may take over. `None` sets no limit.
    pub fn set_owned_until(&mut self, deadline: Option<Now>) {
        self.cx.owned_until = deadline;
    }

    /// Returns the sinks, so that the driver can recall their events after the session has ended.
    pub fn dispatch(&mut self) -> &mut Dispatch {
        &mut self.cx.pipeline.dispatch
    }

    /// Pauses the listed sinks and resumes all others, from the next step on. The driver must also
    /// call this before a session's first step.
    pub fn set_pauses(&mut self, pauses: &[PausedSink]) {
        self.parker.set_pauses(&mut self.cx, pauses);
    }

    /// Returns whether no paused sink has an event in flight.
    pub fn are_paused_sinks_drained(&self) -> bool {
        self.cx.pipeline.dispatch.paused_sinks().all(dispatch::SinkDispatcher::is_drained)
    }

    /// Returns whether the core can take another batch. It cannot while too many receipts await
    /// storing, or while the window has its maximum number of events. The second limit does not
    /// apply to a lookahead, which keeps no events.
    pub fn accepts_batch(&self) -> bool {
        self.intake.wants_changes(&self.cx)
            && !self.cx.receipts.is_full()
            && (self.is_looking_ahead() || !self.parker.is_at_event_limit(&self.cx))
    }

    /// Returns whether a lookahead is under way. It settles none of the batches that it reads, so
    /// the next session must read them again.
    pub fn is_looking_ahead(&self) -> bool {
        self.intake.is_looking_ahead()
    }

    /// Returns whether the core can take an operator's request. It handles one at a time.
    pub fn accepts_request(&self) -> bool {
        !self.parker.has_request()
    }

    /// Returns whether the driver may send [`Input::Stop`].
    pub fn accepts_stop(&self) -> bool {
        self.is_connected() && !self.cx.shutdown.is_stopping()
    }

    /// Whether the session has not begun to drain.
    pub fn is_running(&self) -> bool {
        self.cx.shutdown.is_running()
    }

    /// Returns whether the session still has its source.
    pub fn is_connected(&self) -> bool {
        self.cx.shutdown.is_connected()
    }

    /// Returns whether the core has read the beginning of a transaction, but not yet its commit.
    pub fn in_transaction(&self) -> bool {
        self.cx.acks.in_transaction()
    }

    /// Returns the number of events in memory, whether they are queued, in flight or held.
    pub fn unsettled(&self) -> usize {
        self.parker.unsettled_count(&self.cx)
    }

    /// Returns how many events a restart would read again.
    pub fn redeliveries(&self) -> u64 {
        self.cx.acks.events_since_oldest_unsettled()
    }

    /// Returns whether everything that the source has sent is settled. That is not so if events
    /// were left for the next session to read, as by a lookahead.
    pub fn is_idle(&self) -> bool {
        self.redeliveries() == 0 && !self.intake.has_left_changes()
    }

    /// Returns whether the core has no work in progress. If its status is quiet too, it needs no
    /// tick until another input arrives or the source's health changes.
    pub fn is_quiet(&self) -> bool {
        self.is_running()
            && self.is_idle()
            && !self.in_transaction()
            && !self.awaits_barrier()
            && self.cx.receipts.is_idle()
            && !self.parker.has_request()
            && !self.parker.has_pending_writes(&self.cx)
            // A client may still have events that were skipped, or are from an earlier session.
            // Those must be aborted when the ownership expires.
            && self.cx.pipeline.dispatch.sinks().all(dispatch::SinkDispatcher::is_drained)
    }

    /// Returns whether a confirmation waits only for its barrier, that is, for the write that
    /// parked its events to be durable.
    ///
    /// The wait ends with [`StoreAnswer::Durable`], or when the stream passes the write's position.
    /// After the session has ended, the stream advances only through [`Input::FinalBatch`].
    pub fn awaits_barrier(&self) -> bool {
        self.cx.acks.awaits_barrier()
    }

    /// Returns the settled position, and the receipts that must be stored before the next session
    /// may start there.
    pub fn resume_point(&self) -> (Position, Vec<ReceiptBatch>) {
        (self.settled_position(), self.cx.receipts.unrecorded().cloned().collect())
    }

    /// Recomputes every counter and index of parking and resending, and panics at a difference.
    #[cfg(feature = "internals")]
    pub fn check_invariants(&self) {
        let origins = self.cx.pipeline.dispatch.sinks().flat_map(dispatch::SinkDispatcher::origins);
        let origins: Vec<_> = origins.collect();
        self.parker.queues().check_invariants(&origins);
        self.cx.resend_watch.check_invariants(&origins);
    }

    fn on_batches(&mut self, batches: &mut dyn Iterator<Item = Batch>) {
        while self.accepts_batch()
            && let Some(batch) = batches.next()
        {
            self.intake.accept(&mut self.cx, &mut self.parker, batch);
        }
    }

    /// Collects the sinks' updates, and settles or holds their events.
    fn on_sink_updates(&mut self) {
        let Self { cx, parker, outcomes, .. } = self;
        // `outcomes` has two lists that are filled only on demand. A resend needs the individual
        // acknowledgements, to report on its events.
        outcomes.collects_acks = cx.resend_watch.notifier.needs_acks();
        // The destinations that have accepted an event are needed only to reset their counts of
        // consecutive rejections.
        outcomes.collects_accepting_destinations = parker.queues().groups.has_rejections();
        cx.pipeline.dispatch.collect_updates(
            &cx.pipeline.router,
            outcomes,
            &mut cx.receipts,
            cx.now,
        );
        let dropped_as_unroutable = std::mem::take(&mut outcomes.unroutable);
        cx.pipeline.metrics.events_unroutable.inc_by(dropped_as_unroutable);
        parker.on_outcomes(cx, outcomes);
    }

    /// Does the periodic work: checks the WAL budget and the timeouts, updates the status, and
    /// reopens the session if necessary.
    fn on_tick(&mut self, health: Health, effects: &mut Effects) {
        self.parker.set_source_exhausted(health.is_exhausted);
        self.health = health;
        self.parker.update_pressure(&mut self.cx, self.health.log);
        let Pipeline { pressure, startup_failure, dispatch, .. } = &mut *self.cx.pipeline;
        if self.intake.is_looking_ahead() {
            // A session that looks ahead cannot confirm, so parking would release no WAL.
            pressure.allows_parking = false;
        }
        // `startup_failure` says why a sink could not connect at startup. It is obsolete once every
        // sink has found out for itself whether its broker is reachable.
        if startup_failure.is_some()
            && dispatch.sinks().all(|sink| sink.is_unreachable() || sink.is_connected())
        {
            *startup_failure = None;
        }

        self.check_timeouts();
        self.parker.observe_catch_up(self.cx.now.instant);
        let must_reread = self.look_ahead();

        effects.status = Some(self.status().snapshot());
        self.cx.pipeline.dispatch.update_traffic_statistics(self.cx.now.instant);
        let unconfirmed_age = self.unconfirmed_age.upper_bound(self.cx.now.instant);
        self.cx.pipeline.dispatch.inform(SessionNews::UnconfirmedAge(unconfirmed_age));

        // When a topic gains partitions, keys move to other lanes. To keep their order, the new
        // lanes are used only after the session has drained, which `has_new_lanes` triggers
        // below. This sabotage switches to them at once.
        if sabotage::active(Fault::SwitchLanesEarly) {
            self.cx.pipeline.dispatch.apply_new_lanes();
        }
        // There are four reasons for a new session:
        // - A lookahead has passed over events that must now be read again.
        // - Intake needs a fresh list of the skipped events from the store.
        // - The source asks for it, for example because a backfill starts or ends.
        // - A topic's partition count has changed.
        if self.is_running()
            && (must_reread
                || self.intake.needs_reopen()
                || self.health.needs_reopen
                || self.cx.pipeline.dispatch.has_new_lanes())
        {
            self.drain(Drain::Reopen, REOPEN_GRACE, effects);
        }
    }

    /// Starts or continues the lookahead. Returns whether the session must be reopened to read
    /// again the events that it has passed over, because the outage is over, or because the WAL
    /// budget now requires them to be parked.
    ///
    /// It also tells the parker whether the session is *starved*: unable to read on until the held
    /// events are parked.
    fn look_ahead(&mut self) -> bool {
        let Self { cx, intake, parker, health, .. } = self;
        if !parker.is_outage(cx) {
            parker.set_starved(false);
            return intake.is_looking_ahead();
        }

        // A lookahead confirms nothing, and so releases no WAL. Abandon it if the WAL budget now
        // calls for parking all events in memory. `pressure` limits how often that happens,
        // because each new session decodes the WAL again.
        if intake.is_looking_ahead()
            && health.log.is_some_and(|log| cx.pipeline.pressure.try_abandon_lookahead(log))
        {
            return true;
        }

        // Start a lookahead only if the held events can be parked, because a probe that finds a
        // working destination needs their room in the window. Do not start one if parking is about
        // to free the window anyway. That happens when WAL pressure parks all events, or when
        // there are dead letters, which are parked even during an outage.
        let may_probe = cx.shutdown.is_running() && cx.pipeline.dispatch.is_any_reachable();
        let wal_budget_parks_all = cx.pipeline.pressure.can_free_window;
        if may_probe
            && !wal_budget_parks_all
            && parker.is_window_full(cx)
            && parker.can_make_room()
            && !parker.will_park_dead_letters(cx)
        {
            intake.start_lookahead(cx);
        }

        let lookahead_needs_memory = intake.tick_lookahead(cx, parker);
        // An exhausted source sends nothing until the held events are settled, so no event for a
        // healthy destination can arrive.
        let held_events_block_source =
            may_probe && health.is_exhausted && !intake.is_looking_ahead();
        parker.set_starved(lookahead_needs_memory || held_events_block_source);
        false
    }

    /// Handles the timeouts of held events, and releases the live events that have waited too long
    /// for a resend of their key.
    fn check_timeouts(&mut self) {
        self.timeouts_checked_at = self.cx.now.instant;
        self.parker.sweep(&mut self.cx);
        let overdue = self.cx.resend_watch.release_overdue(self.cx.now.instant);
        self.parker.release_live(&mut self.cx, overdue);
    }

    /// Stops reading, and gives events in flight up to `grace` to be acknowledged.
    fn drain(&mut self, reason: Drain, grace: Duration, effects: &mut Effects) {
        // Live events no longer wait for resends, so that they can be delivered before the session
        // ends.
        let delayed = self.cx.resend_watch.release_all();
        self.parker.release_live(&mut self.cx, delayed);
        let unsettled = self.unsettled();
        if unsettled > 0 && !grace.is_zero() {
            info!(events = unsettled, ?grace, "waiting for acknowledgements");
        }
        self.cx.shutdown.begin(reason, self.cx.now.instant + grace);
        effects.status = Some(self.status().snapshot());
    }

    /// Treats the source as lost, and ends the session without a grace period.
    fn disconnect(&mut self, failure: Failure) {
        self.cx.shutdown.begin(Drain::SourceLost(failure), self.cx.now.instant);
    }

    /// Does the work that follows an input: starts the due retries, sends queued events, confirms,
    /// and decides when to wake up and whether the session is over.
    fn advance(&mut self, effects: &mut Effects) {
        let now = self.cx.now.instant;
        if now >= self.timeouts_checked_at + FAST_TIMEOUT_CHECK_INTERVAL
            && self.parker.is_half_full(&self.cx)
        {
            self.check_timeouts();
        }
        self.parker.retry_due(&mut self.cx);
        self.parker.take_jobs(&mut effects.store_jobs);

        // Send nothing once the source is lost or the ownership has expired. The next session reads
        // the unsent events again.
        let next_flush_at = if self.cx.may_send() { self.flush() } else { None };

        self.confirm(effects);
        effects.wake_at = next_flush_at.into_iter().chain(self.cx.receipts.next_due()).min();

        let end_of_drain = self.cx.shutdown.end(now, || self.is_drained());
        effects.end = end_of_drain.or_else(|| self.exit_reason().map(SessionEnd::Exit));
        if matches!(effects.end, Some(SessionEnd::Stopped | SessionEnd::MadeWay)) {
            effects.status = Some(self.status().snapshot());
        }
        if effects.end.is_some() {
            self.cx.pipeline.dispatch.end_lookups(now);
            self.cx.pipeline.set_source_connected(false);
        }
        self.abort_unowned_deliveries(effects);
    }

    /// Sends the queued events, or settles them if their broker already has them. Returns when to
    /// do that again, if anything waits for a time.
    fn flush(&mut self) -> Option<Instant> {
        let load = self.current_load();
        let Self { cx, parker, outcomes, .. } = self;
        let now = cx.now.instant;
        let dispatch = &mut cx.pipeline.dispatch;
        dispatch.end_lookups_if_caught_up(cx.acks.confirmable_position(), now);
        let next_flush_at = dispatch.flush(load, now);
        dispatch.settle_found(outcomes, &mut cx.receipts, cx.now);
        if outcomes.settled.is_empty() {
            return next_flush_at;
        }
        parker.on_outcomes(cx, outcomes);
        // A found event can end a retry, and no update of a sink would start the next one.
        Some(now)
    }

    /// Empties the sinks' clients unless this instance owns the stream. A client would otherwise
    /// transmit its events whenever its broker answers again, behind the newer events of the
    /// instance that has taken over.
    fn abort_unowned_deliveries(&mut self, effects: &Effects) {
        let Context { now, owned_until, pipeline, shutdown, .. } = &mut self.cx;
        let has_expired = owned_until.is_some_and(|at| now.has_reached(at + EXPIRY_GRACE));
        let has_ended = match effects.end {
            None => false,
            // A session that reopens keeps the stream, unless its driver finds otherwise. If its
            // ownership has lapsed, no later step would end the grace period.
            Some(SessionEnd::Reopen) => owned_until.is_some_and(|at| now.has_reached(at)),
            Some(_) => true,
        };
        let is_over = has_expired || has_ended;
        for dispatcher in pipeline.dispatch.sinks_mut() {
            // The grace period after a lost source is of no use to a sink that is down.
            if is_over || (!shutdown.is_connected() && dispatcher.is_down()) {
                dispatcher.abort_deliveries();
            }
        }
    }

    /// Classifies the current load, by which the dispatcher decides how long events may wait to
    /// form larger batches.
    fn current_load(&self) -> Load {
        // Waiting would stall the shutdown, or the source if the window is filling up.
        let may_wait = self.is_running() && !self.parker.is_half_full(&self.cx);
        if may_wait && self.intake.has_backlog(self.cx.now.instant) {
            Load::Backlog
        } else {
            Load::Urgent
        }
    }

    /// Advances the settled position, and confirms it as far as the receipts are stored. It may add
    /// a store job that writes further receipts.
    fn confirm(&mut self, effects: &mut Effects) {
        self.cx.acks.advance();
        let settled = self.settled_position();
        let is_draining = !self.is_running();
        let now = self.cx.now.instant;
        effects.confirm =
            self.cx.receipts.advance(settled, is_draining, now, &mut effects.store_jobs);

        // Record how far the stream has been read by now. Such samples later show how long ago an
        // unconfirmed event was read.
        let acks = &self.cx.acks;
        let sample = StreamSample {
            taken_at: now,
            position: acks.received(),
            in_transaction: acks.in_transaction(),
        };
        self.unconfirmed_age.observe(sample, effects.confirm);
    }

    /// Returns the position up to which all events are settled.
    fn settled_position(&self) -> Position {
        if sabotage::active(Fault::ConfirmEarly) {
            self.cx.acks.received()
        } else {
            self.cx.acks.confirmable_position()
        }
    }

    /// Returns whether a draining session has no work left to wait for.
    fn is_drained(&self) -> bool {
        let has_pause = self.cx.pipeline.dispatch.paused_sinks().next().is_some();
        // A draining session normally reads the open transaction to its end. It does not wait for
        // that if a paused sink's events may be filling the window, because the rest might never
        // fit. The conditions below still wait for the events that can be sent or parked.
        let is_stuck = has_pause && self.unsettled() > 0 && self.parker.is_window_full(&self.cx);
        let is_reading = self.intake.wants_changes(&self.cx) && !is_stuck;
        // Wait until a paused sink's events are parked. An event that stayed in memory would hold
        // back the confirmed position, so the next session would send the other sinks' later events
        // again.
        let parks_paused_events = has_pause && self.parker.evicts_paused_events(&self.cx);
        let is_writing = if self.cx.shutdown.is_stopping() || parks_paused_events {
            self.parker.has_pending_writes(&self.cx)
        } else {
            // A new session follows, so wait only until the delivered events are removed from the
            // store. That session would otherwise find them still parked, and send them
            // again.
            self.is_connected() && self.parker.queues().has_pending_removal()
        };
        let is_storing_receipts = self.is_connected() && !self.cx.receipts.is_idle();
        // While a circuit breaker is open, its *test events* are sent only to detect a recovery.
        // They are unlikely to be acknowledged, so only a stop waits for them, in order to park
        // them.
        let is_sending = |sink: &dispatch::SinkDispatcher| {
            if sink.is_paused() {
                return !sink.is_drained() || (parks_paused_events && sink.outstanding_count() > 0);
            }
            sink.outstanding_count() > 0
                && (self.cx.shutdown.is_stopping() || !sink.has_only_test_events())
        };
        // Also wait for the held events that are retried once newer schemas have been loaded.
        let awaits_schemas = self.is_connected() && self.parker.queues().has_schema_wait();
        // Without an answer, the operator could not tell whether a skip has taken effect.
        let owes_answer = self.is_connected() && self.parker.has_changing_request();
        !is_reading
            && !owes_answer
            && !awaits_schemas
            && !is_writing
            && !is_storing_receipts
            && !self.cx.pipeline.dispatch.sinks().any(is_sending)
    }

    /// Returns the failure to exit with, if the relay is halted and configured with `on_halt:
    /// exit`.
    fn exit_reason(&self) -> Option<Failure> {
        if self.cx.pipeline.limits.on_halt != OnHalt::Exit {
            return None;
        }
        // `halt_reason` is set if the source itself has halted. Any other halt shows in the relay's
        // state.
        if let Some(failure) = self.intake.halt_reason() {
            return Some(failure.clone());
        }
        let State::Halted { reason, fix } = self.status().state() else { return None };
        let mut failure = Failure::definite(reason);
        if let Some(fix) = fix {
            failure = failure.fix(fix);
        }
        Some(failure)
    }

    fn status(&self) -> StatusView<'_> {
        StatusView {
            cx: &self.cx,
            parker: &self.parker,
            health: &self.health,
            source_halt: self.intake.halt_reason(),
        }
    }
}
