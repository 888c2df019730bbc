//! Takes the source's changes in order, and numbers and routes each event.
//!
//! The core passes every batch to [`Intake::accept`]. An event then goes to its sink, or to the
//! [`Parker`] if it cannot be routed or must wait behind an earlier event.
//!
//! During an outage, a [`Lookahead`] can take over the rest of the session. It only searches the
//! changes for a destination that accepts events. Changes that it sees, or that arrive after intake
//! has stopped, are left for the next session, so no later position is confirmed.
//!
//! While an operator's resend repeats the old events of a key, consumers must still receive its
//! newest event last. Each live event of that key therefore passes through
//! [`resend_watch`](super::resend_watch), which notes it or briefly delays it.
//!
//! A batch's `share` is its reservation of window memory.

use std::time::Duration;

use pgoutbox_outbox::{OutboxEvent, Place, Position, Transaction};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{error, info};
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::window::WindowReservation;
use pgoutbox_routing::{RouteIndex, Routed, RoutedEvent};
use tokio::time::Instant;

use super::context::Context;
use super::lookahead::Lookahead;
use super::parking::Parker;
use super::recorder::dropped_by;
use super::saboteur::Saboteur;
use super::unsettled::{Origin, Unsettled};
use crate::source::{Batch, Change};
use crate::status::journal::SampledOutcome;

/// A transaction that arrives this long after its commit shows a backlog. The backlog counts as
/// over when a transaction arrives in time, or when none has arrived for this long.
const BACKLOG_THRESHOLD: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Intake {
    transaction: Transaction,
    /// The index of the next event within that transaction.
    ordinal: u32,
    /// Why the source cannot read any further, if it has halted.
    halt_reason: Option<Failure>,
    /// Changes were left for the next session, so no later position may be confirmed.
    has_left_changes: bool,
    /// The session must be replaced by a new one. Intake was about to repeat a backfilled event
    /// that an operator may have skipped, and only a new session can tell whether to send it.
    needs_reopen: bool,
    /// Once a lookahead has started, it takes all further changes of the session.
    lookahead: Option<Lookahead>,
    /// When the latest transaction arrived, if it was late by more than [`BACKLOG_THRESHOLD`].
    late_at: Option<Instant>,
    saboteur: Saboteur,
}

impl Intake {
    pub(super) fn halt_reason(&self) -> Option<&Failure> {
        self.halt_reason.as_ref()
    }

    pub(super) fn has_backlog(&self, now: Instant) -> bool {
        self.late_at.is_some_and(|at| now < at + BACKLOG_THRESHOLD)
    }

    pub(super) fn has_left_changes(&self) -> bool {
        self.has_left_changes
    }

    pub(super) fn needs_reopen(&self) -> bool {
        self.needs_reopen
    }

    pub(super) fn is_looking_ahead(&self) -> bool {
        self.lookahead.is_some()
    }

    /// Hands the rest of the session's changes to a lookahead, unless there already is one or
    /// intake has stopped.
    pub(super) fn start_lookahead(&mut self, cx: &Context<'_>) {
        if self.lookahead.is_none() && self.halt_reason.is_none() && !self.needs_reopen {
            info!(
                "the event buffer is full during an outage; reading ahead for other destinations"
            );
            self.lookahead = Some(Lookahead::new(cx));
            self.has_left_changes = true;
        }
    }

    /// Runs the lookahead's periodic work, if there is a lookahead. Returns whether it cannot read
    /// on for lack of window memory.
    pub(super) fn tick_lookahead(&mut self, cx: &mut Context<'_>, parker: &mut Parker) -> bool {
        let rejected = parker.take_rejected_probes();
        let Some(lookahead) = &mut self.lookahead else { return false };
        lookahead.on_tick(cx, parker, rejected);
        lookahead.is_starved(cx)
    }

    /// Whether more changes should be read. A session that is about to end still reads the open
    /// transaction to its commit, so that the transaction can be confirmed and is not
    /// redelivered.
    pub(super) fn wants_changes(&self, cx: &Context<'_>) -> bool {
        if let Some(lookahead) = &self.lookahead {
            return cx.shutdown.is_running() && lookahead.wants_changes();
        }
        let finishes_transaction = cx.shutdown.is_connected() && cx.acks.in_transaction();
        self.halt_reason.is_none()
            && !self.needs_reopen
            && (cx.shutdown.is_running() || finishes_transaction)
    }

    /// Handles the changes of a batch in order. If intake stops partway, the rest of the batch is
    /// left for the next session.
    pub(super) fn accept(&mut self, cx: &mut Context<'_>, parker: &mut Parker, batch: Batch) {
        if self.is_looking_ahead() {
            return self.feed_lookahead(cx, parker, batch);
        }
        for change in batch.changes {
            if !self.wants_changes(cx) {
                self.has_left_changes = true;
                return;
            }
            match change {
                // `ordinal` is the index of the first event that follows. `read_from` says whether
                // the transaction comes from the WAL or a table.
                Change::Begin(transaction, ordinal, read_from) => {
                    self.transaction = transaction;
                    self.ordinal = ordinal;
                    let committed = Timestamp::from_micros(transaction.commit_time_micros);
                    let is_late =
                        cx.now.wall.seconds_since(committed) > BACKLOG_THRESHOLD.as_secs_f64();
                    self.late_at = is_late.then_some(cx.now.instant);
                    // A resend reads from the table, so it may have to wait until this transaction
                    // is visible to queries.
                    cx.resend_watch.on_transaction(transaction.id(), read_from);
                    cx.acks.begin_transaction();
                }
                Change::Event(event) => self.route(cx, parker, event, &batch.share),
                // A backfill has read this part of the stream from the table. An event that it has
                // settled is left out, unless its key is repeated (see `core::overlap`).
                Change::Overlap { event, is_backfilled } => {
                    let key = cx.pipeline.router.ordering_key(&event);
                    if is_backfilled && !cx.pipeline.repeated_keys.contains(key) {
                        // Count the event, so that later events keep their places.
                        self.ordinal += 1;
                    } else if is_backfilled && parker.has_skipped() {
                        // An operator may have skipped events in this session. If this event is
                        // among them, repeating it would deliver it
                        // after all. Leave it to a new session, which reads the skipped events from
                        // the store.
                        self.needs_reopen = true;
                        self.has_left_changes = true;
                    } else {
                        // The backfill may have sent newer events of this key, so they must be sent
                        // again after this one.
                        cx.pipeline.repeated_keys.insert(key);
                        self.route(cx, parker, event, &batch.share);
                    }
                }
                Change::Commit(position) => {
                    cx.acks.commit(position);
                    on_position_reached(cx, parker, position);
                }
                Change::Progress(position) => {
                    cx.acks.on_position(position);
                    on_position_reached(cx, parker, position);
                }
                Change::Halt(failure) => {
                    let fix = failure.known_fix().unwrap_or("");
                    error!(%failure, fix, "halted: cannot read the next change");
                    self.halt_reason = Some(failure);
                }
            }
        }
    }

    /// Shows the events to the lookahead, and ignores the positions.
    fn feed_lookahead(&mut self, cx: &mut Context<'_>, parker: &Parker, batch: Batch) {
        let Some(lookahead) = &mut self.lookahead else { return };
        for change in batch.changes {
            match change {
                Change::Begin(transaction, ordinal, _) => {
                    self.transaction = transaction;
                    self.ordinal = ordinal;
                }
                // A backfill has already settled this event, so it is only counted.
                Change::Overlap { is_backfilled: true, .. } => self.ordinal += 1,
                Change::Event(event) | Change::Overlap { event, .. } => {
                    let place = Place::new(&self.transaction, self.ordinal);
                    self.ordinal += 1;
                    let routed = cx.pipeline.router.route(event, &self.transaction);
                    lookahead.on_event(cx, parker, routed, place, &batch.share);
                }
                Change::Commit(_) | Change::Progress(_) => {}
                Change::Halt(_) => return lookahead.stop_reading(),
            }
        }
    }

    /// Handles a batch that arrives after the session has ended, and leaves its events for the next
    /// one. Only the positions before the first such event may be confirmed. Later positions
    /// are still useful: the stream reaching a position shows that it is durable, which can
    /// meet the barrier of an event that was parked earlier.
    pub(super) fn accept_positions(&mut self, cx: &mut Context<'_>, batch: Batch) {
        for change in batch.changes {
            match change {
                Change::Progress(position) | Change::Commit(position)
                    if !self.has_left_changes && !cx.acks.in_transaction() =>
                {
                    cx.acks.on_position(position);
                }
                Change::Progress(position) | Change::Commit(position) => {
                    self.has_left_changes = true;
                    cx.acks.on_durable(position);
                }
                _ => self.has_left_changes = true,
            }
        }
    }

    /// Routes one event, and sends, holds or drops it. `reservation` is the window memory of its
    /// batch.
    fn route(
        &mut self,
        cx: &mut Context<'_>,
        parker: &mut Parker,
        event: OutboxEvent,
        reservation: &WindowReservation,
    ) {
        let pipeline = &mut *cx.pipeline;
        pipeline.metrics.events_received.inc();
        let place = Place::new(&self.transaction, self.ordinal);
        self.ordinal += 1;
        match pipeline.router.route(event, &self.transaction) {
            Routed::Deliver(event) if sabotage::IS_COMPILED_IN => {
                // A deliberate bug may replace the event with any number of events.
                for event in self.saboteur.tamper_with(event) {
                    send_or_hold(cx, parker, event, place, reservation);
                }
            }
            Routed::Deliver(event) => send_or_hold(cx, parker, event, place, reservation),
            Routed::Dropped(event, route) => {
                pipeline.metrics.events_dropped.inc();
                settle_dropped(cx, &event, Some(route));
            }
            Routed::Unmatched(event) => {
                pipeline.metrics.events_unmatched.inc();
                settle_dropped(cx, &event, /* route */ None);
            }
            Routed::Undeliverable(event) => {
                let number = cx.acks.register_event();
                // An earlier session may have parked the event without confirming it. If so, this
                // call settles it and returns true.
                if parker.settle_if_stored(cx, number, place, event.id.as_bytes()) {
                    return;
                }
                // `provisional` is set if the loaded schemas reject the event, but the registry may
                // have a newer version that accepts it.
                let may_match_new_schema = event.provisional.is_some();
                if may_match_new_schema {
                    // Parking may deliver this event later. If its key is being resent, release the
                    // earlier events that the resend delays, so that this one cannot overtake
                    // them. Also note this one, so that the resend repeats it.
                    let earlier = cx.resend_watch.release_key(event.ordering_key);
                    parker.release_live(cx, earlier);
                    cx.resend_watch.note_id(
                        event.ordering_key,
                        event.id.as_bytes(),
                        &self.transaction,
                    );
                } else {
                    // An operator's retry may deliver this event before a resend reaches its key,
                    // and the resend's list of rows may be older than the event.
                    let id = event.id.as_bytes();
                    cx.resend_watch.log_id(event.ordering_key, id, &self.transaction);
                }
                parker.on_unroutable(cx, event, self.transaction, number, place, reservation);
            }
        }
    }
}

/// Records that the source has sent everything up to `position`.
fn on_position_reached(cx: &mut Context<'_>, parker: &mut Parker, position: Position) {
    // A setback is over once the stream has passed its position.
    cx.pipeline.setback.take_if(|setback| setback.position < position);
    parker.on_position(position);
}

/// Numbers a routed event and queues it for its sink, unless it is already parked or has to wait.
fn send_or_hold(
    cx: &mut Context<'_>,
    parker: &mut Parker,
    event: RoutedEvent,
    place: Place,
    reservation: &WindowReservation,
) {
    let number = cx.acks.register_event();
    if parker.settle_if_stored(cx, number, place, &event.id) {
        return;
    }
    let event = Unsettled::new(event, place, Origin::Live { number }, reservation.clone());
    let is_key_or_destination_blocked = parker.blocking_group(&event.event, place).is_some();
    if is_key_or_destination_blocked {
        // The event must wait in parking, which may send it while its key is still being resent. It
        // would then overtake the earlier events that the resend delays, so those are
        // handed to the parker too, ahead of this one.
        let mut events = cx.resend_watch.release_key(event.event.ordering_key);
        cx.resend_watch.note(&event.event);
        events.push(event);
        parker.release_live(cx, events);
    } else if let Some(event) = cx.resend_watch.delay_or_note(event) {
        cx.send(event);
    }
}

/// Settles an event that the configuration drops. `route` is `None` if no route matches it.
fn settle_dropped(cx: &mut Context<'_>, event: &OutboxEvent, route: Option<RouteIndex>) {
    let why = if route.is_some() { "by its route" } else { "no route matches it" };
    // Nothing has failed, so the receipt has no error code.
    let error_code = None;
    cx.receipts.add_discarded(event, cx.now, || dropped_by(route, error_code));
    let no_destination = "";
    cx.pipeline.journal.sample_event(event, no_destination, SampledOutcome::Dropped, why);
    let number = cx.acks.register_event();
    cx.acks.settle(number);
}
