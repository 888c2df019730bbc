//! Tracks a RabbitMQ sink's connection, its channel and its unconfirmed messages, and decides what
//! to publish next.
//!
//! ```text
//!  Withdrawn ◀─── Recall ─── Open ── ChannelClosed ──▶ OpeningChannel
//!      │                     ▲ ▲ ▲                          │
//!      └─ all confirms ──────┘ │ └────── ChannelOpened ─────┘
//!                              └─ Connected ── Connecting ◀── ConnectionLost, in any phase
//! ```
//!
//! The relay asks `admit` before it adds a message to a batch, and then hands the batch to
//! `accept`.
//!
//! The broker keeps the order only within one channel. A lane therefore never has a publish probe
//! and another message in flight together. Other lanes do not wait for it.
//!
//! A returned message with a [`Delay`] counts as unconfirmed until its exchange has been inspected,
//! because a [delayed exchange](super::delayed) returns the messages that it stores. The
//! [`DelayGate`] decides whether such a message may be published at all.
//!
//! A closed channel ends its unconfirmed messages without an outcome, so each return to `Open`
//! reports a reset. The [`Mailbox`] is closed in every other phase.
//!
//! This module does no I/O and reads no clock. The [driver](super::driver) supplies each
//! [`BrokerEvent`], and carries out each [`Action`].

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_sink::{DeliveryId, Lane, Mailbox, NO_ROUTE, Outcome, Pace, Recall, SinkUpdate};
use tokio::time::Instant;

use super::delay_gate::{DelayDecision, DelayGate};
use super::delayed::ExchangeType;
use super::destinations::Destinations;
use super::error;
use super::message::{AmqpMessage, Delay, Envelope, MessageLimits};
use super::probe::PublishProbeResult;
use super::protocol::{Action, BrokerEvent, Command, Inspection};
use super::quarantine::PublishDecision;

/// The upper limit for messages in flight. Quorum queues are fastest with about this many. A higher
/// limit would also slow down lapin, which scans all unconfirmed messages for each cumulative ack.
pub(super) const MAX_MESSAGES_IN_FLIGHT: usize = 1000;

/// The part of the shutdown grace period that is reserved for closing the connection.
const CLOSE_TIME: Duration = Duration::from_millis(1200);

#[derive(Clone, Copy, Debug)]
pub(super) struct PublishSettings {
    pub(super) max_in_flight: usize,
    /// How long the oldest message may wait for its confirm before the connection counts as lost.
    pub(super) confirm_timeout: Duration,
}

#[derive(Debug)]
enum Phase {
    Open,
    /// The relay has withdrawn its deliveries. The sink awaits their confirms, but does not report
    /// them. Disconnecting instead could break the order, because the broker could still store
    /// those messages after later ones of the same key. Only [`Recall::LostStream`] accepts that.
    Withdrawn,
    OpeningChannel,
    /// There is no connection. The failure says why it was lost, or why the last attempt failed.
    Connecting(Failure),
}

/// A message that waits for its publisher confirm.
#[derive(Debug)]
pub(super) struct Unconfirmed {
    pub(super) id: DeliveryId,
    pub(super) lane: Lane,
    pub(super) envelope: Envelope,
    pub(super) delay: Option<Delay>,
    pub(super) published_at: Instant,
}

impl Unconfirmed {
    fn new(message: &AmqpMessage, now: Instant) -> Self {
        let AmqpMessage { id, lane, delay, .. } = *message;
        Self { id, lane, envelope: message.envelope.clone(), delay, published_at: now }
    }

    /// Whether a delayed exchange may have stored the message, although it was returned with
    /// `failure`.
    fn may_be_delayed(&self, failure: &Failure) -> bool {
        self.delay.is_some() && failure.error_code() == Some(NO_ROUTE)
    }
}

#[derive(Debug)]
pub(super) struct PublishState {
    settings: PublishSettings,
    /// The limits on a message's size on the current connection.
    limits: MessageLimits,
    phase: Phase,
    mailbox: Mailbox,
    /// The messages from the relay that are not published yet, oldest first. They are new, or wait
    /// for a probe or an inspection.
    accepted: Vec<AmqpMessage>,
    /// The message of the running probe, if there is one.
    probe: Option<Unconfirmed>,
    /// Whether a probe has timed out on this connection, so that its message may still be in the
    /// socket.
    has_abandoned_probe: bool,
    /// The published messages by tag, so the oldest is first. The failure is set if the broker has
    /// returned the message as unroutable, which it does before it sends the confirm.
    unconfirmed: BTreeMap<u64, (Unconfirmed, Option<Failure>)>,
    /// The tag of the last published message. Tags count up, and match each confirm to its
    /// message.
    last_tag: u64,
    /// Knows which destinations fail or need a probe.
    destinations: Destinations,
    delay_gate: DelayGate,
    /// When the confirm timeout last restarted, because the broker confirmed the oldest message or
    /// unblocked the connection. It is `None` while the broker blocks the connection, and
    /// after a failed attempt to connect.
    progress_at: Option<Instant>,
    /// The number of closed channels and connection attempts since the last acknowledgement. It
    /// determines the backoff.
    retries: u32,
    stop_deadline: Option<Instant>,
    actions: Vec<Action>,
    updates: Vec<SinkUpdate>,
}

impl PublishState {
    pub(super) fn new(
        settings: PublishSettings,
        limits: MessageLimits,
        destinations: Destinations,
        mailbox: Mailbox,
        now: Instant,
    ) -> Self {
        Self {
            settings,
            limits,
            phase: Phase::Open,
            mailbox,
            accepted: Vec::new(),
            probe: None,
            has_abandoned_probe: false,
            unconfirmed: BTreeMap::new(),
            last_tag: 0,
            destinations,
            delay_gate: DelayGate::default(),
            progress_at: Some(now),
            retries: 0,
            stop_deadline: None,
            actions: Vec::new(),
            updates: Vec::new(),
        }
    }

    pub(super) fn limits(&self) -> MessageLimits {
        self.limits
    }

    /// Returns when the sink stops waiting for confirms, or `None` if it was not told to stop.
    pub(super) fn stop_deadline(&self) -> Option<Instant> {
        self.stop_deadline
    }

    /// Decides whether the relay may add a message to its batch, and if so returns the size limits
    /// for that message. If it returns `None`, a later `SinkUpdate::Room` or reset tells the relay
    /// to try again.
    pub(super) fn admit(&self, batch_len: usize) -> Option<MessageLimits> {
        let has_room = self.in_flight() + batch_len < self.settings.max_in_flight;
        self.mailbox.admit_if(has_room).then_some(self.limits)
    }

    /// Takes the admitted messages out of `batch` to publish them. If the channel has closed since
    /// their admission, they are discarded, because the next reset makes the relay enqueue them
    /// again.
    pub(super) fn accept(&mut self, batch: &mut Vec<AmqpMessage>) {
        if self.mailbox.admit() {
            self.accepted.append(batch);
        }
        batch.clear();
    }

    pub(super) fn on_command(&mut self, command: Command, now: Instant) {
        match command {
            Command::Recall(reason) if self.mailbox.begin_recall(reason) => self.on_recall(reason),
            Command::Recall(_) => {}
            Command::RetryNow => {
                self.destinations.end_backoffs(now);
                self.delay_gate.on_retry_requested();
            }
            Command::Stop(at) => {
                self.stop_deadline.get_or_insert(at.checked_sub(CLOSE_TIME).unwrap_or(now));
            }
        }
    }

    fn on_recall(&mut self, reason: Recall) {
        let is_open = matches!(self.phase, Phase::Open);
        if reason == Recall::Outage || self.may_transmit() || !is_open {
            if is_open {
                self.stop_accepting(Phase::Withdrawn);
            }
            self.updates.push(SinkUpdate::Reset(Pace::Normal));
        }
        // Otherwise `next_actions` drops the connection. It cannot happen here, because the driver
        // may have events of this connection that it has not passed on yet.
        if reason == Recall::Outage || !self.may_transmit() {
            self.mailbox.end_recall();
        }
    }

    pub(super) fn on_event(&mut self, event: BrokerEvent, now: Instant) {
        match event {
            BrokerEvent::Returned(envelope, failure) => {
                // AMQP's `basic.return` has no tag, so the message is found by its envelope. If
                // several messages match, all are marked as returned, and the relay
                // retries them all.
                for (sent, returned) in self.unconfirmed.values_mut() {
                    if sent.envelope == envelope {
                        *returned = Some(failure.clone());
                    }
                }
            }
            BrokerEvent::Confirmed { tag, is_ack } => self.on_confirm(tag, is_ack, now),
            BrokerEvent::Inspected(inspection, exchange_type) => {
                self.on_inspected(inspection, exchange_type, now);
            }
            BrokerEvent::Probed(probed) => self.on_probed(probed, now),
            BrokerEvent::Blocked(failure) => {
                self.progress_at = None;
                self.updates.push(SinkUpdate::Blocked { destination: None, failure });
            }
            BrokerEvent::Unblocked => {
                self.progress_at = Some(now);
                self.updates.push(SinkUpdate::Unblocked { destination: None });
            }
            BrokerEvent::Tick(server) => self.on_tick(&server, now),
            BrokerEvent::ChannelClosed { is_about_message } => {
                let unconfirmed = self.close_channel(Phase::OpeningChannel);
                self.destinations.on_channel_closed(is_about_message, &unconfirmed, now);
                let delay = if self.retries > 0 {
                    backoff(self.retries, FailureClass::Transient)
                } else {
                    Duration::ZERO
                };
                self.retries = self.retries.saturating_add(1);
                self.actions.push(Action::OpenChannel(delay));
            }
            BrokerEvent::ChannelOpened => self.open(),
            BrokerEvent::ConnectionLost(failure) => {
                self.actions.push(Action::Disconnect(failure.clone()));
                self.schedule_reconnect(failure);
            }
            BrokerEvent::ConnectIsSlow => {
                let Phase::Connecting(failure) = &self.phase else { return };
                self.updates
                    .push(SinkUpdate::Blocked { destination: None, failure: failure.clone() });
            }
            BrokerEvent::ConnectFailed(failure) => {
                self.on_event(BrokerEvent::Blocked(failure.clone()), now);
                self.schedule_reconnect(failure);
            }
            BrokerEvent::Connected(limits) => {
                self.limits = limits;
                self.on_event(BrokerEvent::Unblocked, now);
                self.open();
            }
        }
    }

    /// Appends what the driver must do now.
    pub(super) fn next_actions(&mut self, now: Instant, actions: &mut Vec<Action>) {
        if self.mailbox.pending_recall().is_some() && self.may_transmit() {
            // The driver ends the recall when it has dropped the connection.
            let reason = "RabbitMQ had not confirmed all events when the relay had to stop sending";
            let failure = Failure::transient(reason).unacknowledged();
            self.on_event(BrokerEvent::ConnectionLost(failure), now);
        } else {
            self.mailbox.end_recall();
        }

        self.dispatch(now);
        let is_idle = self.in_flight() == 0;
        let is_blocked = self.progress_at.is_none();
        // A withdrawal ends once nothing is in flight, unless the broker blocks the connection.
        if matches!(self.phase, Phase::Withdrawn) && is_idle && !is_blocked {
            self.open();
        }
        if self.stop_deadline.is_some_and(|at| is_idle || now >= at) {
            // A sink that exits starts no more probes, channels or connections.
            self.actions.retain(|it| matches!(it, Action::Publish(..) | Action::Disconnect(_)));
            self.actions.push(Action::Exit);
        }
        actions.append(&mut self.actions);
    }

    /// Moves the pending updates to the mailbox.
    pub(super) fn flush(&mut self) {
        self.mailbox.put_all(self.updates.drain(..));
    }

    /// Counts the accepted messages that have no outcome yet.
    fn in_flight(&self) -> usize {
        let probing = usize::from(self.probe.is_some());
        self.accepted.len() + self.unconfirmed.len() + probing
    }

    /// Whether a message could still reach the broker on this connection.
    fn may_transmit(&self) -> bool {
        self.in_flight() > 0 || self.has_abandoned_probe
    }

    /// Publishes as many of the accepted messages as possible. If one must wait, so do the later
    /// ones of its lane.
    fn dispatch(&mut self, now: Instant) {
        let mut waiting = Vec::new();
        let mut waiting_lanes = BTreeSet::new();
        let mut accepted = mem::take(&mut self.accepted);
        for message in accepted.drain(..) {
            if waiting_lanes.contains(&message.lane) {
                waiting.push(message);
            } else if let Some(message) = self.route(message, now) {
                waiting_lanes.insert(message.lane);
                waiting.push(message);
            }
        }

        // Keep the allocation for the next batch.
        accepted.append(&mut waiting);
        self.accepted = accepted;
    }

    /// Whether a message of `lane` awaits its confirm on the shared channel.
    fn has_unconfirmed(&self, lane: Lane) -> bool {
        self.unconfirmed.values().any(|(sent, _)| sent.lane == lane)
    }

    /// Publishes the message, probes with it or reports it as failed. Returns it instead if it must
    /// wait.
    fn route(&mut self, message: AmqpMessage, now: Instant) -> Option<AmqpMessage> {
        let id = message.id;
        let lane = message.lane;
        // On the shared channel, this message could overtake the probe of its lane.
        if self.probe.as_ref().is_some_and(|probe| probe.lane == lane) {
            return Some(message);
        }

        let envelope = &message.envelope;
        if message.delay.is_some_and(|delay| !delay.is_droppable) {
            if self.delay_gate.start_inspection(&envelope.exchange) {
                let inspection = Inspection { exchange: Arc::clone(&envelope.exchange), tag: None };
                self.actions.push(Action::InspectExchange(inspection));
            }
            match self.delay_gate.decide(envelope) {
                DelayDecision::Publish => {}
                DelayDecision::WaitForType => return Some(message),
                DelayDecision::Withhold(failure) => {
                    self.report(id, Outcome::Returned(failure));
                    return None;
                }
            }
        }

        let may_probe = self.probe.is_none();
        match self.destinations.decide(id, envelope, may_probe, now) {
            PublishDecision::Publish if self.destinations.admit(envelope, now) => {
                let sent = Unconfirmed::new(&message, now);
                self.last_tag += 1;
                self.unconfirmed.insert(self.last_tag, (sent, None));
                self.actions.push(Action::Publish(self.last_tag, message));
            }
            // After a nack, a destination gets only one message per backoff interval (see `nacks`).
            // This message exceeds that limit, so it is reported as nacked without being published.
            PublishDecision::Publish => {
                self.report(id, Outcome::Returned(error::nack_failure(envelope)));
            }
            // As a probe, this message could overtake the earlier ones of its lane.
            PublishDecision::Probe(_) if self.has_unconfirmed(lane) => return Some(message),
            PublishDecision::Probe(failed_probes) => {
                let sent = Unconfirmed::new(&message, now);
                self.probe = Some(sent);
                self.actions.push(Action::Probe(message, failed_probes));
            }
            PublishDecision::WaitForProbe => return Some(message),
            // The destination is known to fail, so the message is not published.
            PublishDecision::ReturnToRelay(failure) => self.report(id, Outcome::Returned(failure)),
        }
        None
    }

    fn on_probed(&mut self, probed: PublishProbeResult, now: Instant) {
        let Some(sent) = self.probe.take() else { return };
        if matches!(probed, PublishProbeResult::TimedOut(_)) {
            self.has_abandoned_probe = true;
        }

        match probed {
            PublishProbeResult::ExchangeAccepts(Outcome::Returned(failure))
                if sent.may_be_delayed(&failure) =>
            {
                // The destination has passed its probe, but the message's outcome is still open.
                let passed = PublishProbeResult::ExchangeAccepts(Outcome::Acknowledged);
                self.destinations.on_probed(sent.id, &sent.envelope, passed, now);
                self.last_tag += 1;
                self.unconfirmed.insert(self.last_tag, (sent, Some(failure)));
                self.on_confirm(self.last_tag, /* is_ack */ true, now);
            }
            probed => {
                let outcome = self.destinations.on_probed(sent.id, &sent.envelope, probed, now);
                self.report(sent.id, outcome);
            }
        }
    }

    fn on_confirm(&mut self, tag: u64, is_ack: bool, now: Instant) {
        if is_ack
            && let Some((sent, Some(failure))) = self.unconfirmed.get(&tag)
            && sent.may_be_delayed(failure)
        {
            let exchange = Arc::clone(&sent.envelope.exchange);
            self.actions.push(Action::InspectExchange(Inspection { exchange, tag: Some(tag) }));
            return;
        }

        let Some((sent, returned)) = self.take_unconfirmed(tag, now) else { return };
        // A returned message has failed even if it is acked.
        let outcome = error::confirm_outcome(&sent.envelope, returned, is_ack);
        let outcome = self.destinations.on_confirmed(&sent.envelope, outcome, now);
        self.report(sent.id, outcome);
    }

    fn on_inspected(&mut self, inspection: Inspection, exchange_type: ExchangeType, now: Instant) {
        self.delay_gate.on_inspected(inspection.exchange, exchange_type.clone());
        let Some(tag) = inspection.tag else { return };
        let Some((sent, Some(unroutable))) = self.take_unconfirmed(tag, now) else { return };

        let is_droppable = sent.delay.is_some_and(|delay| delay.is_droppable);
        let is_ambiguous = !is_droppable && matches!(exchange_type, ExchangeType::Ordinary);
        let outcome = match exchange_type {
            ExchangeType::Delayed => Outcome::Acknowledged,
            ExchangeType::Unknown(failure) if !is_droppable => {
                Outcome::Returned(failure.in_doubt())
            }
            _ => Outcome::Returned(unroutable),
        };
        let outcome = match self.destinations.on_confirmed(&sent.envelope, outcome, now) {
            // The failure is transient if the sink will declare a queue that takes the retry.
            Outcome::Returned(failure)
                if is_ambiguous && failure.class() != FailureClass::Transient =>
            {
                Outcome::Returned(self.delay_gate.on_ambiguous_return(&sent.envelope))
            }
            outcome => outcome,
        };
        self.report(sent.id, outcome);
    }

    /// Removes a message that the broker has answered, with the reason for its return. If it was
    /// the oldest, the confirm timeout restarts.
    fn take_unconfirmed(
        &mut self,
        tag: u64,
        now: Instant,
    ) -> Option<(Unconfirmed, Option<Failure>)> {
        let is_oldest = self.unconfirmed.keys().next() == Some(&tag);
        let is_blocked = self.progress_at.is_none();
        if is_oldest && !is_blocked {
            self.progress_at = Some(now);
        }
        self.unconfirmed.remove(&tag)
    }

    /// Queues a delivery's outcome for the relay, unless the relay has withdrawn the delivery.
    fn report(&mut self, id: DeliveryId, outcome: Outcome) {
        if matches!(self.phase, Phase::Withdrawn) {
            return;
        }
        if matches!(outcome, Outcome::Acknowledged) {
            self.retries = 0;
        }
        self.updates.push(SinkUpdate::Outcome(id, outcome));
        self.updates.extend(self.mailbox.owed_room());
    }

    /// Drops the connection if the oldest confirm is overdue. Also forgets the messages that were
    /// suspected of closing the channel, if the relay no longer retries them. `server` is the
    /// broker's address, for the error message.
    fn on_tick(&mut self, server: &str, now: Instant) {
        self.destinations.expire_suspects(now);

        let Some((oldest, _)) = self.unconfirmed.values().next() else { return };
        // The timeout does not run while the broker blocks the connection.
        let Some(progress_at) = self.progress_at else { return };
        let waited = now.duration_since(oldest.published_at.max(progress_at));
        if waited >= self.settings.confirm_timeout {
            // Any of these destinations may have stalled the channel, so each must pass a probe.
            for (sent, _) in self.unconfirmed.values() {
                self.destinations.on_confirm_timeout(&sent.envelope);
            }
            let message = format!("RabbitMQ at `{server}` is not sending publisher confirms");
            self.on_event(
                BrokerEvent::ConnectionLost(Failure::transient(message).unacknowledged()),
                now,
            );
        }
    }

    /// Enters `phase`, and discards the messages that were not yet published.
    fn stop_accepting(&mut self, phase: Phase) {
        self.phase = phase;
        self.mailbox.close();
        self.accepted.clear();
    }

    /// Enters `phase` and forgets all messages. Returns those that were unconfirmed on the shared
    /// channel.
    fn close_channel(&mut self, phase: Phase) -> Vec<Unconfirmed> {
        self.stop_accepting(phase);
        self.probe = None;
        mem::take(&mut self.unconfirmed).into_values().map(|(sent, _)| sent).collect()
    }

    fn schedule_reconnect(&mut self, failure: Failure) {
        self.retries = self.retries.saturating_add(1);
        self.actions.push(Action::Connect(backoff(self.retries, failure.class())));
        self.close_channel(Phase::Connecting(failure));
        self.has_abandoned_probe = false;
        self.delay_gate.on_disconnected();
    }

    /// Enters `Phase::Open`, and tells the relay to enqueue its unfinished deliveries again.
    fn open(&mut self) {
        self.phase = Phase::Open;
        self.updates.extend([SinkUpdate::Reset(Pace::Normal), SinkUpdate::Room]);
        self.mailbox.open(self.updates.drain(..));
    }
}

/// Returns the delay before the next attempt to open a channel or connection. `retries` is 1 for
/// the shortest delay.
fn backoff(retries: u32, class: FailureClass) -> Duration {
    // A failure that is not transient needs an operator, so it is retried less often.
    let longest = Duration::from_secs(if class == FailureClass::Transient { 5 } else { 30 });
    BackoffPolicy { first: Duration::from_millis(100), longest }
        .jittered_delay(retries.saturating_sub(1))
}
