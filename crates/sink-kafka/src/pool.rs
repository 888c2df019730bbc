//! Decides when a Kafka sink's producers accept events, and when they are replaced or resized.
//!
//! A pool can have several producers, because each allows only five requests in flight per broker.
//! One producer is normally enough, as a merged request carries many partitions. With
//! `merge_requests: false`, each request carries only one partition. The pool's *size* is its
//! number of producers. `scaling` chooses that size, and `assignment` chooses each partition's
//! producer.
//!
//! The diagram shows the phases of the pool, and the [`Action`]s that lead from one to the next.
//!
//! ```text
//!  Stopped ── Create ──▶ Running ── Connect ──▶ Connecting ──▶ Draining
//!     ▲                   │   ▲                     │             │
//!     └───── Replace ─────┘   └─────── Abandon ─────┴── Switch ───┘
//! ```
//!
//! A replacement can interrupt any phase. In a resize, the *drain* is the wait until the old
//! producers have nothing in flight. Independently of its phase, the pool is *open* while it
//! accepts events, and otherwise *closed*. The sink's [`Mailbox`] records which, and whether the
//! relay is recalling its events.
//!
//! A partition changes its producer only together with all others, and with nothing in flight. The
//! reason is that Kafka accepts any sequence number from a producer that it does not know yet. To
//! keep the partition's order, a new producer therefore needs a [slow
//! start](pgoutbox_sink::LaneLimit::SlowStart). The sink can request one only with
//! `SinkUpdate::Reset`, which applies to all partitions, and makes the relay send every
//! unacknowledged event again.
//!
//! This module reads no clock. The sink's [driver](super::driver) supplies the observations and
//! carries out the actions.

mod assignment;
mod scaling;
#[cfg(test)]
mod tests;

use std::mem;
use std::time::Duration;

use pgoutbox_sink::{Lane, Mailbox, Pace, Recall};
use tokio::time::Instant;

use self::assignment::Assignment;
use self::scaling::Scaling;
pub(super) use self::scaling::{ClusterState, STATISTICS_INTERVAL};
use super::health::Replacement;

/// The normal interval between polls of the producers. It lets the driver and the relay wake once
/// for many acknowledgements.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The poll interval while each event waits for the acknowledgement of the previous one.
const ONE_BY_ONE_POLL_INTERVAL: Duration = Duration::from_micros(500);
/// The poll interval while events are in flight, but the brokers have stopped acknowledging them.
const SILENT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The poll interval while nothing is in flight.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The bounds on how long the brokers may acknowledge nothing before they all count as silent.
/// Within these bounds, the measured latency is the limit.
const MIN_SILENCE: Duration = Duration::from_secs(1);
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// How long a drain may take while acknowledgements keep arriving. It is abandoned sooner if the
/// brokers are silent. Without merged requests, a drain needs one request per partition with events
/// in flight. For example, 128 partitions take 13 s at five concurrent requests and 500 ms per
/// write.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the producers and the cluster, which the driver passes to each [`Pool::step`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    /// Why the producers must be replaced, if they must.
    pub(super) replacement: Option<Replacement>,
    /// Whether the sink may accept events. It is false from a recall until a broker answers.
    pub(super) accepts_events: bool,
    /// Whether the cluster is healthy, throttled or degraded, which decides whether the pool may
    /// be resized.
    pub(super) cluster: ClusterState,
    /// How the relay sends. It is `OneByOne` during isolation.
    pub(super) pace: Pace,
    /// The number of topics that are in use.
    pub(super) active_topics: usize,
    /// Whether working producers should be exchanged for new ones, either because the cluster has
    /// turned out to need other properties, or to free librdkafka's state for topics that are no
    /// longer used. Such a *renewal* is a resize to the same size, so it duplicates no event.
    pub(super) needs_renewal: bool,
    /// Whether [`Action::Connect`] has succeeded, or `None` if there is no result yet.
    pub(super) has_connected: Option<bool>,
}

/// What the driver must do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Sleep for at most this long before the next step.
    Wait(Duration),
    /// Give a hanging broker a shorter timeout than usual, because the relay's window is full.
    TimeOutEarly,
    /// Stop the sink. The events in flight may be acknowledged until this deadline.
    Stop(Instant),
    /// Purge and close all producers, including those that are connecting. That ends a recall.
    Replace(Replacement),
    /// Create this many producers, and call [`Pool::on_created`] or [`Pool::on_creation_failed`].
    Create(usize),
    /// Connect this many producers in the background.
    Connect(usize),
    /// Use the connected producers, and call [`Pool::on_created`]. The value is how long the drain
    /// took.
    Switch(Duration),
    /// Cancel the resize, and close the new producers. The text is the reason to log.
    Abandon(&'static str),
    /// Open the mailbox, which tells the relay that it may send again.
    Resume,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// There are no producers. `size` new ones are created when the backoff ends at `until`.
    Stopped { size: usize, until: Instant },
    /// The producers are in use, and no resize is in progress.
    Running,
    /// The producers of a resize are connecting, while the old ones still accept events.
    Connecting,
    /// The new producers are connected. The pool is closed until the old ones have nothing in
    /// flight.
    Draining { since: Instant },
}

#[derive(Debug)]
pub(super) struct Pool {
    phase: Phase,
    mailbox: Mailbox,
    stop_deadline: Option<Instant>,
    must_time_out_early: bool,
    /// The time of the last acknowledgement, or of the first send after an idle period.
    progress_at: Instant,
    assignment: Assignment,
    scaling: Scaling,
}

impl Pool {
    /// Creates a running pool of one producer.
    pub(super) fn new(max_size: usize, mailbox: Mailbox, now: Instant) -> Self {
        Self {
            phase: Phase::Running,
            mailbox,
            stop_deadline: None,
            must_time_out_early: false,
            progress_at: now,
            assignment: Assignment::new(1),
            scaling: Scaling::new(max_size, now),
        }
    }

    /// Sets the initial and minimum number of producers. The pool falls below it only after a
    /// failure that may have been caused by too many connections or threads.
    pub(super) fn with_min_size(mut self, min_size: usize) -> Self {
        self.assignment = Assignment::new(min_size);
        self.scaling.set_min_size(min_size);
        self
    }

    /// Records the capacity of the current producers' merged requests. `None`, which a new pool
    /// assumes, means that they merge none.
    pub(super) fn set_merged_request_bytes(&mut self, bytes: Option<usize>) {
        self.scaling.set_merged_request_bytes(bytes);
    }

    pub(super) fn size(&self) -> usize {
        self.assignment.size()
    }

    /// Whether the pool has more than one producer, or may be about to because its producers are
    /// changing.
    pub(super) fn has_several_producers(&self) -> bool {
        self.size() > 1 || self.phase != Phase::Running
    }

    /// Makes the next step stop the sink. Only the first call has an effect.
    pub(super) fn request_stop(&mut self, deadline: Instant) {
        self.stop_deadline.get_or_insert(deadline);
    }

    pub(super) fn request_early_timeout(&mut self) {
        self.must_time_out_early = true;
    }

    /// Returns the index of the producer for a partition's next event, which the mailbox must have
    /// admitted. `leader` is the broker ID of the partition's leader.
    pub(super) fn producer_for(&mut self, lane: Lane, leader: i32) -> usize {
        self.assignment.producer_for(lane, leader)
    }

    /// Records that an event of `bytes` is in flight, and returns whether the driver was idle and
    /// must be woken. `now` is called only in that case, to avoid reading the clock for every
    /// event.
    pub(super) fn on_sent(
        &mut self,
        lane: Lane,
        bytes: usize,
        now: impl FnOnce() -> Instant,
    ) -> bool {
        let was_idle = self.assignment.in_flight() == 0;
        if was_idle {
            self.progress_at = now();
        }
        self.assignment.on_sent(lane, bytes);
        was_idle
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

    /// Delays the creation of new producers until `end`, if the pool is stopped.
    pub(super) fn back_off(&mut self, end: Instant) {
        if let Phase::Stopped { until, .. } = &mut self.phase {
            *until = end;
        }
    }

    /// Schedules another attempt to create producers at `until`. That attempt is for only one
    /// producer, in case the process lacks threads or file descriptors.
    pub(super) fn on_creation_failed(&mut self, until: Instant) {
        self.phase = Phase::Stopped { size: 1, until };
        self.scaling.on_replaced(1);
    }

    /// Records that `size` new producers have replaced all others. The pool stays closed until
    /// the driver opens the mailbox.
    pub(super) fn on_created(&mut self, size: usize, now: Instant) {
        self.phase = Phase::Running;
        self.assignment = Assignment::new(size);
        self.scaling.on_created(now);
    }

    /// Advances the state machine, and returns the driver's most urgent action.
    pub(super) fn step(&mut self, observed: Observation, now: Instant) -> Action {
        if let Some(deadline) = self.stop_deadline {
            self.mailbox.close();
            // The stop can overtake a recall, whose events must not be sent any more.
            return Action::Stop(self.mailbox.pending_recall().map_or(deadline, |_| now));
        }
        // This is decided only here, after a poll, because the relay can learn of the last
        // acknowledgement before `on_polled` does.
        let is_idle =
            matches!(self.phase, Phase::Stopped { .. }) || self.assignment.in_flight() == 0;
        if is_idle && self.mailbox.pending_recall() == Some(Recall::LostStream) {
            self.mailbox.end_recall();
        }

        if let Phase::Stopped { size, until } = self.phase {
            return if now < until { Action::Wait(until - now) } else { Action::Create(size) };
        }
        if mem::take(&mut self.must_time_out_early) {
            return Action::TimeOutEarly;
        }

        let withdrawal = self.mailbox.pending_recall().map(|_| Replacement::Withdrawn);
        if let Some(reason) = observed.replacement.or(withdrawal) {
            let size = match reason {
                // A failed delivery does not suggest too many producers. Nor does a planned
                // replacement, for example to lower the batch size.
                Replacement::Failed | Replacement::Planned => self.size(),
                // The relay has taken its events back during an outage, so restart with no more
                // than the minimum.
                Replacement::Withdrawn => self.size().min(self.scaling.min_size()),
                // A broker's connection limit can cause a timeout or a disconnection, so restart
                // with one producer. The pool then grows by resizing, which tests
                // the new connections first.
                _ => 1,
            };
            self.phase = Phase::Stopped { size, until: now };
            self.mailbox.close();
            self.scaling.on_replaced(size);
            return Action::Replace(reason);
        }

        if let Some(action) = self.step_resize(observed, now) {
            return action;
        }

        match self.phase {
            Phase::Draining { .. } => Action::Wait(POLL_INTERVAL),
            _ if self.mailbox.is_closed() && observed.accepts_events => Action::Resume,
            _ => Action::Wait(self.poll_interval(observed.pace, now)),
        }
    }

    /// Starts, advances or abandons a resize. Returns `None` if the driver has nothing to do for it
    /// now.
    fn step_resize(&mut self, observed: Observation, now: Instant) -> Option<Action> {
        // The pool must not be resized while the brokers are silent, after a withdrawal, or while
        // events are sent one by one. Treating the cluster as degraded both prevents a
        // resize and abandons one in progress.
        let is_disturbed =
            self.is_silent(now) || !observed.accepts_events || observed.pace == Pace::OneByOne;
        let cluster = if is_disturbed { ClusterState::Degraded } else { observed.cluster };

        // Each arm either returns, or yields the reason to abandon the resize in progress.
        let abandon_reason = match (self.phase, observed.has_connected) {
            (Phase::Running | Phase::Stopped { .. }, _) => {
                let size =
                    match self.scaling.decide(self.size(), cluster, observed.active_topics, now) {
                        Some(new_size) => new_size,
                        // The load calls for no other size. A renewal still waits for a healthy
                        // cluster, and for the backoff after a failed resize.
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
                self.mailbox.close();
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
        Some(Action::Abandon(abandon_reason))
    }

    /// Whether events are in flight, and the brokers have acknowledged none for longer than their
    /// latency explains.
    fn is_silent(&self, now: Instant) -> bool {
        let limit = self.scaling.latency().clamp(MIN_SILENCE, MAX_SILENCE);
        self.assignment.in_flight() > 0 && now > self.progress_at + limit
    }

    /// Returns how long the driver may sleep before it polls the producers again.
    pub(super) fn poll_interval(&self, pace: Pace, now: Instant) -> Duration {
        match pace {
            _ if self.assignment.in_flight() == 0 => IDLE_POLL_INTERVAL,
            _ if self.is_silent(now) => SILENT_POLL_INTERVAL,
            Pace::Normal => POLL_INTERVAL,
            Pace::OneByOne => ONE_BY_ONE_POLL_INTERVAL,
        }
    }
}
