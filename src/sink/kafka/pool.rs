//! The life cycle of a sink's producers: when they accept events, and when they are replaced or resized.
//!
//! ```text
//!  Stopped ── Create ──▶ Running ── Connect ──▶ Connecting ──▶ Draining
//!     ▲                   │   ▲                     │             │
//!     └───── Replace ─────┘   └─────── Abandon ─────┴── Switch ───┘
//! ```
//!
//! A broker accepts any first sequence number from a new producer, so a second batch could pass a rejected first one. A partition
//! therefore changes its producer only together with all others, with nothing in flight, and with a reset that restarts the
//! relay's slow start. A replacement interrupts any phase.
//!
//! Pure: the time is an argument. The [driver](super::driver) supplies the observations and carries out the actions.

mod assignment;
mod scaling;
#[cfg(test)]
mod tests;

use std::mem;
use std::time::Duration;

use tokio::time::Instant;

use self::assignment::Assignment;
use self::scaling::Scaling;
pub(super) use self::scaling::{ClusterState, STATISTICS_INTERVAL};
use super::health::Replacement;
use crate::sink::{Lane, Pace};

/// Acknowledgements are collected for this long, so that the driver and the relay wake once for many.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The poll interval while each event waits for the acknowledgement of the previous one.
const ONE_BY_ONE_POLL_INTERVAL: Duration = Duration::from_micros(500);
const SILENT_POLL_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The brokers are silent if they acknowledge nothing for as long as the measured latency, within these limits.
const MIN_SILENCE: Duration = Duration::from_secs(1);
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// Limits a drain that progresses; silence ends it sooner. A drain needs a request for each busy partition, which takes 13 s for
/// 128 partitions at 500 ms per write.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A request from the relay to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// Purge the events in flight, and accept none until a broker answers.
    Withdraw,
    /// The window is full, so a hanging broker gets a shorter timeout.
    WithdrawStalled,
    /// Stop the sink. The events in flight may be acknowledged until this deadline.
    Stop(Instant),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) replacement: Option<Replacement>,
    /// False from a withdrawal until a broker answers.
    pub(super) accepts_events: bool,
    pub(super) cluster: ClusterState,
    pub(super) pace: Pace,
    /// The number of active topics.
    pub(super) topics: usize,
    /// The producers work, but should make way for new ones. That is a resize to the same size, so it repeats no event.
    pub(super) needs_renewal: bool,
    /// The result of [`Action::Connect`], once there is one.
    pub(super) has_connected: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Wait(Duration),
    Run(Command),
    /// Purge and close all producers, including those that are connecting.
    Replace(Replacement),
    /// Create this many producers, and call [`Pool::on_created`] or [`Pool::on_creation_failed`].
    Create(usize),
    /// Connect this many producers in the background.
    Connect(usize),
    /// Use the connected producers, and call [`Pool::on_created`]. No event was accepted for this long.
    Switch(Duration),
    /// Close the new producers, for this reason.
    Abandon(&'static str),
    /// Report that there is room, and call [`Pool::open`].
    Resume,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Stopped { size: usize, until: Instant },
    Running,
    Connecting,
    Draining { since: Instant },
}

#[derive(Debug)]
pub(super) struct Pool {
    phase: Phase,
    /// The number of the report that the relay must take before it may send. `None` while no event is accepted.
    opened_by: Option<u64>,
    /// The pending commands, with at most one of each kind.
    commands: Vec<Command>,
    /// Whether nothing was sent since the last withdrawal.
    is_withdrawn: bool,
    /// The last acknowledgement, or the first send after an idle time.
    progress_at: Instant,
    assignment: Assignment,
    scaling: Scaling,
}

impl Pool {
    /// Creates a running pool of one producer.
    pub(super) fn new(max_size: usize, now: Instant) -> Self {
        Self {
            phase: Phase::Running,
            opened_by: Some(0),
            commands: Vec::new(),
            is_withdrawn: false,
            progress_at: now,
            assignment: Assignment::new(1),
            scaling: Scaling::new(max_size, now),
        }
    }

    /// Makes a new pool start with this many producers. It has fewer only while that many may be unable to connect.
    pub(super) fn with_min_size(mut self, min_size: usize) -> Self {
        self.assignment = Assignment::new(min_size);
        self.scaling.set_min_size(min_size);
        self
    }

    pub(super) fn size(&self) -> usize {
        self.assignment.size()
    }

    /// Whether there is, or is about to be, a producer that the topic lookups do not use.
    pub(super) fn has_several_producers(&self) -> bool {
        self.size() > 1 || self.phase != Phase::Running
    }

    /// Queues the command unless it repeats an earlier one, and returns whether it was queued.
    pub(super) fn submit(&mut self, command: Command) -> bool {
        if command == Command::Withdraw {
            if self.is_withdrawn {
                return false;
            }
            self.is_withdrawn = true;
        }
        let kind = mem::discriminant(&command);
        let is_new = self.commands.iter().all(|queued| mem::discriminant(queued) != kind);
        if is_new {
            self.commands.push(command);
        }
        is_new
    }

    /// Returns the index of the producer for a partition's next event. Returns `None` if the pool is closed, or the relay has not
    /// yet taken the report that opened it.
    pub(super) fn admit(&mut self, lane: Lane, leader: i32, reports_taken: u64) -> Option<usize> {
        let opening_report = self.opened_by?;
        (reports_taken >= opening_report).then(|| self.assignment.producer(lane, leader))
    }

    /// Returns whether the driver was idle, and must be woken.
    pub(super) fn on_sent(&mut self, lane: Lane, now: impl FnOnce() -> Instant) -> bool {
        let was_idle = self.assignment.in_flight() == 0;
        if was_idle {
            self.progress_at = now();
        }
        self.is_withdrawn = false;
        self.assignment.on_sent(lane);
        was_idle
    }

    pub(super) fn on_queue_full(&mut self) {
        self.opened_by = None;
    }

    /// Records the result of one poll. `acknowledged` has the lane of each acknowledged event.
    pub(super) fn on_polled(&mut self, acknowledged: &[Lane], now: Instant) {
        for lane in acknowledged {
            self.assignment.on_acknowledged(*lane);
        }
        if !acknowledged.is_empty() {
            self.progress_at = now;
        }
        self.scaling.record(&self.assignment, acknowledged, now);
    }

    pub(super) fn back_off(&mut self, end: Instant) {
        if let Phase::Stopped { until, .. } = &mut self.phase {
            *until = end;
        }
    }

    /// The next attempt is for one producer, in case the process lacks threads or file descriptors.
    pub(super) fn on_creation_failed(&mut self, until: Instant) {
        self.phase = Phase::Stopped { size: 1, until };
        self.scaling.on_replaced(1);
    }

    /// New producers have replaced all others.
    pub(super) fn on_created(&mut self, size: usize, now: Instant) {
        self.phase = Phase::Running;
        self.assignment = Assignment::new(size);
        self.scaling.on_created(now);
    }

    /// Accepts events once the relay has taken this report.
    pub(super) fn open(&mut self, report: u64) {
        self.opened_by = Some(report);
    }

    pub(super) fn step(&mut self, observed: Observation, now: Instant) -> Action {
        if let Some(stop) = self.commands.iter().find(|it| matches!(it, Command::Stop(_))) {
            self.opened_by = None;
            return Action::Run(*stop);
        }
        if let Phase::Stopped { size, until } = self.phase {
            return if now < until { Action::Wait(until - now) } else { Action::Create(size) };
        }
        if let Some(command) = self.commands.pop() {
            return Action::Run(command);
        }
        if let Some(why) = observed.replacement {
            let size = match why {
                Replacement::Failed | Replacement::Planned => self.size(),
                Replacement::Withdrawn => self.size().min(self.scaling.min_size()),
                // A broker's limit on connections can cause a timeout, and only a resize tests the new connections.
                _ => 1,
            };
            self.phase = Phase::Stopped { size, until: now };
            self.opened_by = None;
            self.scaling.on_replaced(size);
            return Action::Replace(why);
        }
        if let Some(action) = self.resize(observed, now) {
            return action;
        }
        match self.phase {
            Phase::Draining { .. } => Action::Wait(POLL_INTERVAL),
            _ if self.opened_by.is_none() && observed.accepts_events => Action::Resume,
            _ => Action::Wait(self.poll_interval(observed.pace, now)),
        }
    }

    fn resize(&mut self, observed: Observation, now: Instant) -> Option<Action> {
        let is_disturbed =
            self.is_silent(now) || !observed.accepts_events || observed.pace == Pace::OneByOne;
        let cluster = if is_disturbed { ClusterState::Degraded } else { observed.cluster };
        let reason = match (self.phase, observed.has_connected) {
            (Phase::Running | Phase::Stopped { .. }, _) => {
                let size = match self.scaling.decide(self.size(), cluster, observed.topics, now) {
                    Some(new_size) => new_size,
                    None if observed.needs_renewal && self.scaling.may_renew(cluster, now) => {
                        self.size()
                    }
                    None => return None,
                };
                self.phase = Phase::Connecting;
                return Some(Action::Connect(size));
            }
            (Phase::Connecting, None) => return None,
            (Phase::Connecting, Some(false)) => "the new producers cannot connect",
            _ if !self.scaling.may_continue(cluster) => {
                "a broker is slow, unavailable or throttling"
            }
            (Phase::Connecting, Some(true)) => {
                self.phase = Phase::Draining { since: now };
                self.opened_by = None;
                return None;
            }
            (Phase::Draining { since }, _) if self.assignment.in_flight() == 0 => {
                return Some(Action::Switch(now - since));
            }
            (Phase::Draining { since }, _) if now < since + DRAIN_TIMEOUT => {
                return None;
            }
            (Phase::Draining { .. }, _) => "the events in flight were not acknowledged in time",
        };
        self.phase = Phase::Running;
        self.scaling.on_abandoned(now);
        Some(Action::Abandon(reason))
    }

    fn is_silent(&self, now: Instant) -> bool {
        let limit = self.scaling.latency().clamp(MIN_SILENCE, MAX_SILENCE);
        self.assignment.in_flight() > 0 && now > self.progress_at + limit
    }

    pub(super) fn poll_interval(&self, pace: Pace, now: Instant) -> Duration {
        match pace {
            _ if self.assignment.in_flight() == 0 => IDLE_POLL_INTERVAL,
            _ if self.is_silent(now) => SILENT_POLL_INTERVAL,
            Pace::SlowStart => POLL_INTERVAL,
            Pace::OneByOne => ONE_BY_ONE_POLL_INTERVAL,
        }
    }
}
