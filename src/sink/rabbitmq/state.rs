//! The state of a sink's connection, its channel and its unconfirmed messages.
//!
//! ```text
//!  Withdrawn ◀── Withdraw ── Open ── ChannelClosed ──▶ OpeningChannel
//!      │                     ▲ ▲ ▲                          │
//!      └─ all confirms ──────┘ │ └────── ChannelOpened ─────┘
//!                              └─ Connected ── Connecting ◀── ConnectionLost, in any phase
//! ```
//!
//! A closed channel ends its unconfirmed messages without an outcome. Each return to `Open` therefore reports a reset, and no
//! message is accepted until the relay has taken it: the relay would hand over later events before the earlier ones.
//!
//! Pure: the time is an argument. The [driver](super::driver) supplies the events and carries out the actions.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use tokio::time::Instant;

use super::destinations::Destinations;
use super::error;
use super::gates::Way;
use super::message::{AmqpMessage, Envelope, MessageLimits};
use super::protocol::{Action, BrokerEvent, Command};
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{Class, Failure};
use crate::sink::{DeliveryId, Outcome, Pace, Report};

/// The most messages in flight. Quorum queues are fastest with about this many, and lapin scans all unconfirmed messages for
/// each cumulative ack.
pub(super) const WINDOW: usize = 1000;

/// The part of a grace period that is kept for closing the connection.
const CLOSE_TIME: Duration = Duration::from_millis(1200);

#[derive(Clone, Copy, Debug)]
pub(super) struct PublishSettings {
    pub(super) window: usize,
    pub(super) confirm_timeout: Duration,
    /// A key may have several messages in flight, so none may overtake a message that waits for a probe.
    pub(super) is_pipelined: bool,
}

#[derive(Debug)]
enum Phase {
    Open,
    /// Confirms are awaited and ignored. After a disconnect, the broker could store those messages behind their successors.
    Withdrawn,
    OpeningChannel,
    /// With the last failure.
    Connecting(Failure),
}

#[derive(Debug)]
pub(super) struct Unconfirmed {
    pub(super) id: DeliveryId,
    pub(super) envelope: Envelope,
    pub(super) at: Instant,
}

#[derive(Debug)]
pub(super) struct PublishState {
    settings: PublishSettings,
    limits: MessageLimits,
    phase: Phase,
    /// The number of the report that the relay must take before it may send. `None` until that report is delivered.
    opened_by: Option<u64>,
    /// Nothing was accepted since the last withdrawal.
    is_withdrawn: bool,
    /// The relay was refused because the window was full.
    awaits_room: bool,
    /// Accepted, and not yet examined.
    accepted: Vec<AmqpMessage>,
    awaiting_probe: VecDeque<AmqpMessage>,
    probe: Option<(DeliveryId, Envelope)>,
    /// By tag, so the oldest is first. A returned message has its failure.
    unconfirmed: BTreeMap<u64, (Unconfirmed, Option<Failure>)>,
    next_tag: u64,
    destinations: Destinations,
    /// When the broker last confirmed the oldest message, or resumed. `None` while it blocks the connection.
    progress_at: Option<Instant>,
    /// Closed channels and connection attempts since the last acknowledgement.
    retries: u32,
    deadline: Option<Instant>,
    actions: Vec<Action>,
    reports: Vec<Report>,
}

impl PublishState {
    pub(super) fn new(
        settings: PublishSettings,
        limits: MessageLimits,
        destinations: Destinations,
        now: Instant,
    ) -> Self {
        Self {
            settings,
            limits,
            phase: Phase::Open,
            opened_by: Some(0),
            is_withdrawn: false,
            awaits_room: false,
            accepted: Vec::new(),
            awaiting_probe: VecDeque::new(),
            probe: None,
            unconfirmed: BTreeMap::new(),
            next_tag: 0,
            destinations,
            progress_at: Some(now),
            retries: 0,
            deadline: None,
            actions: Vec::new(),
            reports: Vec::new(),
        }
    }

    pub(super) fn limits(&self) -> MessageLimits {
        self.limits
    }

    /// When a stop gives up waiting for confirms.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// The limits of a message, if there is room for one beside the relay's `batch`. Otherwise, `Room` or a reset follows.
    pub(super) fn admit(&mut self, batch: usize, reports_taken: u64) -> Option<MessageLimits> {
        if reports_taken < self.opened_by? {
            return None;
        }
        self.is_withdrawn = false;
        let has_room = self.in_flight() + batch < self.settings.window;
        self.awaits_room |= !has_room;
        has_room.then_some(self.limits)
    }

    /// Empties `batch`. If the channel has closed since its admission, the next reset covers it.
    pub(super) fn accept(&mut self, batch: &mut Vec<AmqpMessage>, reports_taken: u64) {
        if self.opened_by.is_some_and(|number| reports_taken >= number) {
            self.accepted.append(batch);
        }
        batch.clear();
    }

    pub(super) fn on_command(&mut self, command: Command, now: Instant) {
        match command {
            Command::Withdraw if mem::replace(&mut self.is_withdrawn, true) => {}
            Command::Withdraw => {
                if matches!(self.phase, Phase::Open) {
                    self.stop_accepting(Phase::Withdrawn);
                }
                self.reports.push(Report::Reset(Pace::SlowStart));
            }
            Command::RetryNow => self.destinations.hurry(now),
            Command::Stop(at) => {
                self.deadline.get_or_insert(at.checked_sub(CLOSE_TIME).unwrap_or(now));
            }
        }
    }

    pub(super) fn on_event(&mut self, event: BrokerEvent, now: Instant) {
        match event {
            BrokerEvent::Returned(envelope, failure) => {
                // A return has no tag. If several messages match it, all are retried.
                let matching = self.unconfirmed.values_mut().filter(|it| it.0.envelope == envelope);
                matching.for_each(|(_, returned)| *returned = Some(failure.clone()));
            }
            BrokerEvent::Confirmed { tag, is_ack } => self.on_confirm(tag, is_ack, now),
            BrokerEvent::Probed(probed) => {
                let Some((id, envelope)) = self.probe.take() else { return };
                let outcome = self.destinations.tried(id, &envelope, probed, now);
                self.report(id, outcome);
            }
            BrokerEvent::Blocked(failure) => {
                self.progress_at = None;
                self.reports.push(Report::Blocked { destination: None, failure });
            }
            BrokerEvent::Unblocked => {
                self.progress_at = Some(now);
                self.reports.push(Report::Unblocked { destination: None });
            }
            BrokerEvent::Tick(server) => self.on_tick(&server, now),
            BrokerEvent::ChannelClosed { is_about_message } => {
                let unconfirmed = self.close_channel(Phase::OpeningChannel);
                self.destinations.suspect(is_about_message, &unconfirmed, now);
                let delay = (self.retries > 0).then(|| backoff(self.retries, Class::Transient));
                self.retries = self.retries.saturating_add(1);
                self.actions.push(Action::OpenChannel(delay.unwrap_or_default()));
            }
            BrokerEvent::ChannelOpened => self.open(),
            BrokerEvent::ConnectionLost(failure) => {
                self.actions.push(Action::Disconnect(failure.clone()));
                self.connect(failure);
            }
            BrokerEvent::ConnectIsSlow => {
                let Phase::Connecting(failure) = &self.phase else { return };
                self.reports.push(Report::Blocked { destination: None, failure: failure.clone() });
            }
            BrokerEvent::ConnectFailed(failure) => {
                self.on_event(BrokerEvent::Blocked(failure.clone()), now);
                self.connect(failure);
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
        self.dispatch(now);
        let is_idle = self.in_flight() == 0;
        if matches!(self.phase, Phase::Withdrawn) && is_idle && self.progress_at.is_some() {
            self.open();
        }
        if self.deadline.is_some_and(|at| is_idle || now >= at) {
            self.actions.retain(|it| matches!(it, Action::Publish(..)));
            self.actions.push(Action::Exit);
        }
        actions.append(&mut self.actions);
    }

    /// `deliver` puts the reports in the mailbox, and returns the number of the last one.
    pub(super) fn flush(&mut self, deliver: impl FnOnce(&mut Vec<Report>) -> u64) {
        if self.reports.is_empty() {
            return;
        }
        let number = deliver(&mut self.reports);
        if matches!(self.phase, Phase::Open) {
            self.opened_by.get_or_insert(number);
        }
    }

    fn in_flight(&self) -> usize {
        let unpublished = self.accepted.len() + self.awaiting_probe.len();
        unpublished + self.unconfirmed.len() + usize::from(self.probe.is_some())
    }

    fn dispatch(&mut self, now: Instant) {
        while let Some(message) = self.awaiting_probe.pop_front() {
            if let Some(message) = self.route(message, now) {
                self.awaiting_probe.push_front(message);
                break;
            }
        }
        let mut accepted = mem::take(&mut self.accepted);
        for message in accepted.drain(..) {
            let must_wait = self.settings.is_pipelined && !self.awaiting_probe.is_empty();
            let waiting = if must_wait { Some(message) } else { self.route(message, now) };
            self.awaiting_probe.extend(waiting);
        }
        self.accepted = accepted;
    }

    /// Returns the message if it must wait for the current probe.
    fn route(&mut self, message: AmqpMessage, now: Instant) -> Option<AmqpMessage> {
        let id = message.id;
        let envelope = &message.envelope;
        let may_probe = self.probe.is_none();
        if self.settings.is_pipelined && !may_probe && self.destinations.has_suspects() {
            return Some(message);
        }
        match self.destinations.way(id, envelope, may_probe, now) {
            Way::Open if self.destinations.admit(envelope, now) => {
                let sent = Unconfirmed { id, envelope: envelope.clone(), at: now };
                self.next_tag += 1;
                self.unconfirmed.insert(self.next_tag, (sent, None));
                self.actions.push(Action::Publish(self.next_tag, message));
            }
            Way::Open => self.report(id, Outcome::Returned(error::nacked(envelope))),
            Way::Try(tries) => {
                self.probe = Some((id, envelope.clone()));
                self.actions.push(Action::Probe(message, tries));
            }
            Way::Wait => return Some(message),
            Way::Back(failure) => self.report(id, Outcome::Returned(failure)),
        }
        None
    }

    fn on_confirm(&mut self, tag: u64, is_ack: bool, now: Instant) {
        if self.unconfirmed.keys().next() == Some(&tag) {
            self.progress_at = self.progress_at.and(Some(now));
        }
        let Some((sent, returned)) = self.unconfirmed.remove(&tag) else { return };
        let outcome = error::outcome(&sent.envelope, returned, is_ack);
        let outcome = self.destinations.confirmed(&sent.envelope, outcome, now);
        self.report(sent.id, outcome);
    }

    fn report(&mut self, id: DeliveryId, outcome: Outcome) {
        if matches!(self.phase, Phase::Withdrawn) {
            return;
        }
        if matches!(outcome, Outcome::Acknowledged) {
            self.retries = 0;
        }
        self.reports.push(Report::Outcome(id, outcome));
        self.reports.extend(mem::take(&mut self.awaits_room).then_some(Report::Room));
    }

    fn on_tick(&mut self, server: &str, now: Instant) {
        self.destinations.forget(now);
        let oldest = self.unconfirmed.values().next().zip(self.progress_at);
        let waited = oldest.map(|((sent, _), since)| now.duration_since(sent.at.max(since)));
        if waited >= Some(self.settings.confirm_timeout) {
            self.unconfirmed.values().for_each(|(it, _)| self.destinations.doubt(&it.envelope));
            let message = format!("RabbitMQ at `{server}` is not sending publisher confirms");
            self.on_event(
                BrokerEvent::ConnectionLost(Failure::transient(message).unconfirmed()),
                now,
            );
        }
    }

    fn stop_accepting(&mut self, phase: Phase) {
        self.phase = phase;
        self.opened_by = None;
        self.accepted.clear();
        self.awaiting_probe.clear();
    }

    fn close_channel(&mut self, phase: Phase) -> Vec<Unconfirmed> {
        self.stop_accepting(phase);
        self.probe = None;
        mem::take(&mut self.unconfirmed).into_values().map(|(sent, _)| sent).collect()
    }

    fn connect(&mut self, failure: Failure) {
        self.retries = self.retries.saturating_add(1);
        self.actions.push(Action::Connect(backoff(self.retries, failure.class())));
        self.close_channel(Phase::Connecting(failure));
    }

    fn open(&mut self) {
        self.phase = Phase::Open;
        self.reports.extend([Report::Reset(Pace::SlowStart), Report::Room]);
    }
}

fn backoff(retries: u32, class: Class) -> Duration {
    // Any other failure waits for an operator.
    let longest = Duration::from_secs(if class == Class::Transient { 5 } else { 30 });
    Pauses { first: Duration::from_millis(100), longest }.after(retries.saturating_sub(1))
}
