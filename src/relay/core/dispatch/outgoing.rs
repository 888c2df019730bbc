//! One sink as the relay sees it: the events on their way to it, and what it reports.

mod reports;

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

pub use self::reports::Outcomes;
use super::acceptance::Acceptance;
use super::batching::{Batching, Load};
use super::blocked::Blocked;
use super::rate::Rate;
use crate::primitives::failure::Failure;
use crate::primitives::log_limit::LogLimit;
use crate::primitives::metrics::SinkMetrics;
use crate::primitives::timestamp::Timestamp;
use crate::relay::core::doubts::Doubts;
use crate::relay::core::order::Order;
use crate::relay::core::unsettled::{Origin, Unsettled};
use crate::relay::report::board::Board;
use crate::relay::report::journal::Traffic;
use crate::relay::report::state::{BlockedDestination, HoldsBack, SinkStatus, State};
use crate::routing::{Destination, RoutedEvent, SinkIndex};
use crate::sink::{DeliveryId, Lane, Lanes, Mailbox, Pace, Report, Sink};

/// A queue that stays full may refuse a thousand aggregates at once.
const REFUSALS_EVERY: Duration = Duration::from_secs(1);

/// Nothing is wrong, but it may take long.
const LIMITED: &str = "in flight, or throttled by the `max_rate` rate limit";

/// A sink and what the relay keeps for it. It outlives a session of the source.
#[derive(Debug)]
pub struct Outgoing {
    pub index: SinkIndex,
    pub name: String,
    pub sink: Sink,
    pub metrics: SinkMetrics,
    mailbox: Mailbox,
    reports: Vec<Report>,
    order: Order<Unsettled>,
    /// The sink took less than it was given, and has not reported since that it has room.
    is_full: bool,
    /// `max_rate`.
    rate: Option<Rate>,
    /// The rate holds something back.
    is_limited: bool,
    batching: Option<Batching>,
    blocked: Blocked,
    acceptance: Acceptance,
    /// Events that this process has transmitted without learning the outcome.
    pub(in crate::relay::core) doubts: Doubts,
    /// The deliveries that the next reset does not leave in doubt.
    withdrawn: HashSet<DeliveryId>,
    /// Its events were taken since it was away, and it still is.
    is_emptied: bool,
    /// Lines about events that were refused and are sent again.
    refusals: LogLimit,
    board: Board,
}

impl Outgoing {
    pub fn new(
        index: SinkIndex,
        name: String,
        sink: Sink,
        mailbox: Mailbox,
        metrics: SinkMetrics,
        rate: Option<Rate>,
        board: Board,
    ) -> Self {
        Self {
            order: Order::new(sink.lanes()),
            blocked: Blocked::new(name.clone()),
            acceptance: Acceptance::default(),
            doubts: Doubts::default(),
            withdrawn: HashSet::new(),
            index,
            name,
            sink,
            metrics,
            mailbox,
            reports: Vec::new(),
            is_full: false,
            rate,
            is_limited: false,
            batching: None,
            is_emptied: false,
            refusals: LogLimit::new(REFUSALS_EVERY),
            board,
        }
    }

    /// A rate limit already batches, and would starve the last lanes if events were grouped by lane.
    pub fn batch_adaptively(&mut self, max_delay: Duration) {
        self.batching = self.rate.is_none().then(|| Batching::new(max_delay));
    }

    /// A new session: no event of an earlier one is sent any more, and reports about them are ignored.
    pub fn begin_session(&mut self) {
        self.doubt_in_flight();
        self.order.clear();
    }

    /// Takes the next event.
    pub fn push(&mut self, event: Unsettled, now: Instant) {
        let (lane, is_open) = self.sink.lane(&event.event);
        self.metrics.resent.inc_by(event.refusal.is_some().into());
        let id = self.order.push(event, lane, is_open, now);
        self.batching.iter_mut().for_each(|it| it.push(lane, id, now));
    }

    /// Takes out what is not with the sink and has to wait: what `waits` says it of, and what is for a destination that
    /// takes nothing; the latter with the reason.
    pub fn take_waiting(
        &mut self,
        waits: impl Fn(&Unsettled) -> bool,
        now: Instant,
    ) -> Vec<(Unsettled, Option<Failure>)> {
        let Self { order, blocked, .. } = self;
        let is_stuck = |event: &Unsettled, is_closed| {
            let destination = event.event.destination.name();
            is_closed && blocked.failure(&destination).is_some()
        };
        let taken =
            order.take_if(now, |event, is_closed| waits(event) || is_stuck(event, is_closed));
        let with_reason = |event: Unsettled| {
            let reason =
                blocked.failure(&event.event.destination.name()).filter(|_| !waits(&event));
            let reason = reason.cloned();
            (event, reason)
        };
        taken.into_iter().map(with_reason).collect()
    }

    /// The same for everything, since the sink as a whole takes nothing, for the reason that is given.
    pub fn take_all(&mut self, now: Instant) -> Option<(Vec<Unsettled>, Failure)> {
        let failure = self.blocked.whole()?.clone();
        self.sink.give_back();
        self.is_emptied = true;
        Some((self.order.take_if(now, |_, _| true), failure))
    }

    /// Withdraws retries from the client of an unreachable broker. They stay queued here.
    pub fn withdraw_retries(&mut self) {
        if self.is_away() && self.order.is_any_out(|event| event.origin.retry().is_some()) {
            self.sink.give_back();
        }
    }

    /// Removes events permanently. The outcome of one that is in flight will be ignored.
    pub fn cancel(
        &mut self,
        is_cancelled: impl FnMut(&Unsettled) -> bool,
        now: Instant,
    ) -> Vec<Unsettled> {
        let mut cancelled = Vec::new();
        // From the last, so that none of them moves up in its lane.
        for id in self.order.find(is_cancelled).into_iter().rev() {
            let Some(delivery) = self.order.settle(id, false, now) else { continue };
            if delivery.is_in_flight() {
                self.doubts.add(&delivery.event);
            }
            cancelled.push(delivery.event);
        }
        cancelled
    }

    /// Whether an event is on its way to this destination.
    pub fn has_out(&self, destination: &Destination) -> bool {
        self.order.is_any_out(|event| event.event.destination == *destination)
    }

    /// Whether it has events that nothing is known to stop. One that was refused before is no sign of that.
    pub fn is_moving(&self) -> bool {
        let may_go = |event: &Unsettled| {
            let destination = event.event.destination.name();
            matches!(event.origin, Origin::Live { .. } | Origin::Resent { .. })
                && self.blocked.reason(&destination).is_none()
        };
        self.order.events().any(may_go)
    }

    /// Whether a destination of the sink takes nothing.
    pub fn has_blocked(&self) -> bool {
        self.blocked.has_destinations()
    }

    /// Whether its events were taken since it was away, and it still is. Those that were on their way come back only
    /// now, and would hold the position up.
    pub fn is_emptied(&self) -> bool {
        self.is_emptied
    }

    /// Whether the sink as a whole takes nothing.
    pub fn is_away(&self) -> bool {
        self.blocked.whole().is_some()
    }

    /// Whether it has acknowledged nothing since a destination last became unavailable.
    pub fn is_stalled(&self, now: Instant) -> bool {
        self.acceptance.is_stalled(now)
    }

    /// What the sink itself reports as unavailable.
    pub fn unavailability(&self) -> Option<&Failure> {
        self.blocked.unavailability()
    }

    /// The part of the event's destination that can fail on its own, if there are such parts.
    pub fn partition(&mut self, event: &RoutedEvent) -> Option<Lane> {
        (self.sink.lanes() == Lanes::SlowStart).then(|| self.sink.lane(event).0)
    }

    /// The events that are queued for the sink or in flight.
    pub fn events(&self) -> impl Iterator<Item = &RoutedEvent> {
        self.order.events().map(|it| &it.event)
    }

    pub fn origins(&self) -> impl Iterator<Item = Origin> {
        self.order.events().map(|it| it.origin)
    }

    /// Outstanding probes of the lookahead.
    pub fn probes(&self) -> usize {
        self.origins().filter(|it| *it == Origin::Probe).count()
    }

    /// When something that came back, or that batching or the rate holds back, may be handed over.
    pub fn next_due(&self) -> Option<Instant> {
        let limited = self.rate.as_ref().filter(|_| self.is_limited).map(Rate::due);
        self.order
            .next_due()
            .into_iter()
            .chain(limited)
            .chain(self.batching.as_ref().and_then(Batching::next_due))
            .min()
    }

    pub fn unsettled(&self) -> usize {
        self.order.unsettled()
    }

    /// Hands over all that may be, as far as the sink has room.
    pub fn dispatch(&mut self, load: Load, now: Instant) {
        self.order.wake(now);
        if let Some(events) = self.refusals.rest(now) {
            warn!(sink = self.name, events, "more events were rejected and will be retried");
        }
        self.is_limited &= self.is_full;
        // A sink that looks for a rejected event gets one at a time anyway.
        let load = if self.order.pace() == Pace::SlowStart { load } else { Load::Urgent };
        let is_due = self.batching.as_mut().is_none_or(|it| {
            it.settle(|id| self.order.get(id).is_some(), now);
            it.release(load, now)
        });
        if !is_due || self.is_full {
            return;
        }
        // The client sends as soon as it has anything, so a partition's events must reach it in one burst.
        if let Some(batching) = &self.batching {
            self.order.group_ready(|lane| batching.holds(lane));
        }
        let mut has_sent = false;
        while let Some((id, lane, Unsettled { event, .. })) = self.order.next()
            && !self.batching.as_ref().is_some_and(|it| it.holds(lane))
        {
            self.is_limited = self.rate.as_mut().is_some_and(|rate| !rate.take(now));
            if self.is_limited {
                break;
            }
            if !self.sink.enqueue(id, lane, event) {
                self.is_full = true;
                self.rate.iter_mut().for_each(Rate::give_back);
                break;
            }
            has_sent = true;
            self.order.sent();
        }
        if has_sent {
            self.sink.seal();
        }
    }

    /// The relay's state if the sink as a whole takes nothing.
    pub fn state(&self) -> Option<State> {
        self.blocked.state()
    }

    pub fn status(&self) -> SinkStatus {
        SinkStatus {
            name: self.name.clone(),
            connected: self.mailbox.is_connected(),
            blocked: self.blocked.list(),
            delivered: self.metrics.delivered.get(),
            changed_topics: self.sink.changed_topics(),
        }
    }

    /// The status between sessions, while the sink's reports wait in the mailbox.
    pub fn idle_status(&self) -> SinkStatus {
        let mut status = self.status();
        self.mailbox.peek(|report| {
            if let Report::Blocked { destination, .. } | Report::Unblocked { destination } = report
            {
                status.blocked.retain(|it| it.destination != *destination);
            }
            if let Report::Blocked { destination, failure } = report {
                status.blocked.push(BlockedDestination::new(destination.clone(), failure));
            }
        });
        status
    }

    /// What goes to its destinations, for those who look at the page.
    pub fn traffic(&mut self, now: Instant) -> Vec<Traffic> {
        self.board.traffic(&self.name, self.order.events().map(|it| &it.event), now)
    }

    /// Nobody looks at the page.
    pub fn is_unwatched(&mut self) {
        self.board.rest();
    }

    /// What is known of the event with this number, if the sink has it.
    pub fn holds_back(&self, number: u64) -> Option<HoldsBack> {
        let Unsettled { event, .. } =
            self.order.events().find(|event| event.origin.number() == Some(number))?;
        let destination = event.destination.name();
        let reason = self.blocked.reason(&destination);
        Some(HoldsBack {
            event: String::from_utf8_lossy(&event.id).into_owned(),
            sink: self.name.clone(),
            reason: reason.or_else(|| self.is_limited.then(|| LIMITED.to_owned())),
            destination: destination.into_owned(),
            committed_at: Timestamp::from_micros(event.transaction.commit_time_micros),
        })
    }
}
