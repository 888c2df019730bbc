//! Decides whether the cluster is reachable, whether a partition hangs or is only slow, and when to
//! replace the producer.
//!
//! A leader *serves* a partition when it acknowledges one of the partition's events.
//!
//! This module is pure: the time is an argument. It has two small state machines:
//!
//! ```text
//! Reachability:  Reachable ── a lookup fails ──▶ Unreachable ── a broker answers ──▶ Reachable
//! Admission:     Open ── withdrawal ──▶ Withdrawn ── a broker answers ──▶ Resuming ── resume ──▶ Open
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::sabotage;
use pgoutbox_sink::Pace;
use tokio::time::Instant;

/// A partition is stalled once its oldest delivery has been in flight for this long.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stalled partition may wait. If its leader was silent for all that time, the producers
/// are replaced. If the leader has served other partitions, this one is judged
/// [`StallVerdict::Starved`]. A longer `socket.timeout.ms` takes precedence.
pub(super) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long isolation may continue without a change in the number of suspects.
const ISOLATION_TIMEOUT: Duration = PROGRESS_TIMEOUT;
/// How long an entry stays in [`BrokerActivity::served_waits`], from which a busy leader's normal
/// delay is estimated.
const SERVED_WAIT_MAX_AGE: Duration = PROGRESS_TIMEOUT;
/// Partitions that do not share a request are served in turn, so a long wait for a busy leader can
/// be normal. A wait counts as normal up to this multiple of the longest recent wait that ended
/// with an acknowledgement.
const MAX_QUEUE_WAIT_FACTOR: u32 = 4;
/// Lookups may fail for this long before the cluster is reported as unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);
const LOOKUP_BACKOFF: Duration = Duration::from_secs(1);
/// When the producer's lookups fail, the sink tests the brokers with a new client. If they keep
/// answering such clients for this long, the producer is replaced, because librdkafka stops
/// connecting for good after a metadata response that lists no brokers. A shorter time would not
/// prove that, as a working librdkafka waits up to 15 s between two attempts to connect.
const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(15);
/// Isolation ends if no suspect's partition has had an event in flight for this long. The relay has
/// then presumably parked the remaining suspects, so waiting for their outcomes is pointless.
const SUSPECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a producer is replaced. Slowness is no reason, because a replacement duplicates the events
/// in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replacement {
    /// A delivery failed, or the producer did.
    Failed,
    /// A leader has neither acknowledged nor throttled anything for too long, or the requests are
    /// too large to reach it in time.
    TimedOut,
    /// The producer reaches no broker, although another client does.
    Disconnected,
    /// No delivery has failed, but the sink needs new producers, for example with a smaller batch
    /// size that fits a topic's limit.
    Planned,
    /// The relay withdraws its events. Purging them leaves gaps in the producer's sequence numbers,
    /// so it cannot be used again.
    Withdrawn,
}

/// The verdict on a stalled partition that has a leader and enough replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StallVerdict {
    /// Its leader throttles, or is busy with other partitions.
    Slow,
    /// Its leader has served only other partitions for too long.
    Starved,
    /// Its leader is silent.
    Hanging,
}

#[derive(Clone, Copy, Debug, Default)]
enum Reachability {
    #[default]
    Reachable,
    Unreachable {
        /// When the first of the consecutive lookups failed.
        since: Instant,
        /// When the latest lookup failed.
        last: Instant,
        /// Since when brokers have answered another client of this sink, which suggests that only
        /// the producer is disconnected.
        new_client_answered_since: Option<Instant>,
    },
}

/// Whether the sink accepts events from the relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Admission {
    #[default]
    Open,
    /// The relay has taken its events back. Nothing is accepted until a broker answers.
    Withdrawn,
    /// A broker has answered since the withdrawal. Events are accepted again once the monitor calls
    /// [`ProducerHealth::resume`].
    Resuming,
}

/// The progress of the search for a culprit among the suspects.
#[derive(Clone, Copy, Debug)]
struct Isolation {
    suspects: usize,
    /// When the number of suspects last changed.
    narrowed_at: Instant,
    /// When a suspect's partition was last seen with an event in flight.
    in_flight_at: Instant,
}

#[derive(Debug, Default)]
struct BrokerActivity {
    /// How long partitions have recently waited for this broker's acknowledgements. The key is the
    /// length of a wait in seconds, and the value is when a wait of that length last ended, so
    /// that old entries can be removed.
    served_waits: BTreeMap<u64, Instant>,
    acknowledged_at: Option<Instant>,
    throttled_until: Option<Instant>,
    /// When the broker fell silent. It is set only once one of its partitions is judged `Hanging`.
    hanging_since: Option<Instant>,
}

/// What the sink has observed of the brokers, and whether its producers must be replaced.
#[derive(Debug, Default)]
pub(super) struct ProducerHealth {
    /// The client's `socket.timeout.ms`.
    socket_timeout: Duration,
    reachability: Reachability,
    admission: Admission,
    isolation: Option<Isolation>,
    /// The activity of each broker, by its ID.
    brokers: BTreeMap<i32, BrokerActivity>,
    /// The reason for the pending request to replace the producers.
    replacement: Option<Replacement>,
    /// How many failures that no event or topic explains have occurred without an acknowledgement
    /// in between.
    unexplained_failures: u32,
    /// The sink's total of acknowledged events at the last unexplained failure.
    acked_at_failure: u64,
}

impl Replacement {
    /// The value of the log field `why`.
    pub(super) fn log_name(self) -> &'static str {
        match self {
            Self::Failed => "Failed",
            Self::TimedOut => "Hopeless",
            Self::Disconnected => "Deaf",
            Self::Planned => "Planned",
            Self::Withdrawn => "Withdrawn",
        }
    }
}

impl ProducerHealth {
    pub(super) fn new(socket_timeout: Duration) -> Self {
        Self { socket_timeout, ..Self::default() }
    }

    pub(super) fn on_acknowledged(&mut self, broker: i32, now: Instant) {
        let broker = self.brokers.entry(broker).or_default();
        broker.acknowledged_at = Some(now);
        broker.hanging_since = None;
    }

    /// Records an acknowledgement for a partition that had waited for `wait`.
    pub(super) fn on_served(&mut self, broker: i32, wait: Duration, now: Instant) {
        self.on_acknowledged(broker, now);
        let waits = &mut self.brokers.entry(broker).or_default().served_waits;
        waits.retain(|_, served_at| now < *served_at + SERVED_WAIT_MAX_AGE);
        waits.insert(wait.as_secs(), now);
    }

    /// Whether a partition's wait of `age` can be explained by its leader being busy acknowledging
    /// other partitions.
    pub(super) fn is_queueing(&self, leader: i32, age: Duration, now: Instant) -> bool {
        let Some(broker) = self.brokers.get(&leader) else { return false };
        let is_serving = broker.acknowledged_at.is_some_and(|at| now < at + STALL_TIMEOUT);
        is_serving && age < self.pool_timeout().max(broker.max_queue_wait())
    }

    /// Returns how long a partition may be stalled before [`Self::on_stall_in_pool`] requests a
    /// replacement. [`Self::is_queueing`] tolerates at least the same wait.
    fn pool_timeout(&self) -> Duration {
        // `max_wait` lets tests shorten the timeout, and is otherwise unlimited.
        PROGRESS_TIMEOUT.min(sabotage::max_wait()).max(self.socket_timeout)
    }

    /// Records that a throttling broker reads no request before `until`.
    pub(super) fn on_throttled(&mut self, broker: i32, until: Instant) {
        let broker = self.brokers.entry(broker).or_default();
        let latest = broker.throttled_until.map_or(until, |known| known.max(until));
        broker.throttled_until = Some(latest);
    }

    /// Whether any broker is throttling, or was within the last `STALL_TIMEOUT`.
    pub(super) fn is_throttled(&self, now: Instant) -> bool {
        self.brokers.values().any(|it| it.is_throttled(now))
    }

    /// Judges a partition of `leader` that has been stalled for `age`, and requests a replacement
    /// if the leader has timed out.
    pub(super) fn on_stall(&mut self, leader: i32, age: Duration, now: Instant) -> StallVerdict {
        let broker = self.brokers.entry(leader).or_default();
        // The silence counts from the leader's last acknowledgement or throttling, or from the
        // start of the stall if that is later.
        let active_at =
            [broker.acknowledged_at, broker.throttled_until].into_iter().flatten().max();
        let silence = active_at.map_or(age, |at| age.min(now.saturating_duration_since(at)));
        if silence < STALL_TIMEOUT {
            let timeout = PROGRESS_TIMEOUT.max(self.socket_timeout).max(broker.max_queue_wait());
            let is_starved = age >= timeout && !broker.is_throttled(now);
            return if is_starved { StallVerdict::Starved } else { StallVerdict::Slow };
        }

        broker.hanging_since = Some(now - silence);
        if silence >= PROGRESS_TIMEOUT.max(self.socket_timeout) {
            self.request_replacement(Replacement::TimedOut);
        }
        StallVerdict::Hanging
    }

    /// Handles a partition that has been stalled for `age` while the pool has several producers. It
    /// requests a replacement if the stall has timed out, and no broker is throttling.
    ///
    /// This covers a leader at its connection limit, which serves the producers that are connected,
    /// but lets no further producer connect. [`Self::on_stall`] would request no replacement
    /// then, because the leader is not silent. It might not even be called, because it needs
    /// a successful lookup, and the leader may refuse the lookup's connection too.
    pub(super) fn on_stall_in_pool(&mut self, age: Duration, now: Instant) {
        if age >= self.pool_timeout() && !self.is_throttled(now) {
            self.request_replacement(Replacement::TimedOut);
        }
    }

    /// Requests a replacement if a leader has hung for the socket timeout, without waiting for
    /// `PROGRESS_TIMEOUT`. The events for that leader fill the relay's window and hold up all
    /// others, and the relay can park them only after a replacement has purged them.
    pub(super) fn on_window_full(&mut self, now: Instant) {
        let mut hanging = self.brokers.values().filter_map(|it| it.hanging_since);
        if self.is_available() && hanging.any(|since| now >= since + self.socket_timeout) {
            self.request_replacement(Replacement::TimedOut);
        }
    }

    /// Returns when the current series of failed lookups began.
    pub(super) fn unreachable_since(&self) -> Option<Instant> {
        match self.reachability {
            Reachability::Reachable => None,
            Reachability::Unreachable { since, .. } => Some(since),
        }
    }

    /// Forgets which leaders hang, until [`Self::on_stall`] judges them again. After an outage or a
    /// replacement, the old verdicts may be wrong.
    pub(super) fn forget_hanging_leaders(&mut self) {
        for broker in self.brokers.values_mut() {
            broker.hanging_since = None;
        }
    }

    /// Records that a broker has answered a lookup. Returns whether lookups were failing until now.
    pub(super) fn on_lookup_answered(&mut self) -> bool {
        if self.admission == Admission::Withdrawn {
            self.admission = Admission::Resuming;
        }
        let was_unreachable = self.unreachable_since().is_some();
        self.reachability = Reachability::Reachable;
        was_unreachable
    }

    /// Whether the cluster is reachable, although a lookup timed out after `timeout`.
    ///
    /// A recent acknowledgement shows that: the lookup may have waited behind deliveries, or have
    /// reached the one broker that hangs. So does throttling, but it delays only a lookup on the
    /// producer's connection (`used_producer`).
    pub(super) fn explains_lookup_timeout(
        &self,
        timeout: Duration,
        used_producer: bool,
        now: Instant,
    ) -> bool {
        let mut acknowledgements = self.brokers.values().filter_map(|it| it.acknowledged_at);
        let was_throttled = used_producer && self.is_throttled(now);
        was_throttled || acknowledgements.any(|at| now < at + timeout)
    }

    /// Records a lookup that no broker answered. `new_client_answered` is whether a broker has
    /// answered another client of this sink. If that continues for `DISCONNECTED_TIMEOUT`, a
    /// replacement is requested.
    pub(super) fn on_lookup_failed(&mut self, new_client_answered: bool, now: Instant) {
        let (since, first_answered_at) = match self.reachability {
            Reachability::Reachable => (now, None),
            Reachability::Unreachable { since, new_client_answered_since, .. } => {
                (since, new_client_answered_since)
            }
        };
        let new_client_answered_since =
            new_client_answered.then(|| first_answered_at.unwrap_or(now));
        if new_client_answered_since.is_some_and(|since| now >= since + DISCONNECTED_TIMEOUT) {
            self.request_replacement(Replacement::Disconnected);
        }
        self.reachability =
            Reachability::Unreachable { since, last: now, new_client_answered_since };
    }

    /// Whether lookups have failed for long enough to report it.
    pub(super) fn is_unreachable(&self, now: Instant) -> bool {
        self.unreachable_since().is_some_and(|since| now >= since + UNREACHABLE_AFTER)
    }

    /// Whether lookups are not failing, and the sink accepts events. One failed lookup makes this
    /// false, well before `is_unreachable` holds.
    pub(super) fn is_available(&self) -> bool {
        matches!(self.reachability, Reachability::Reachable) && self.accepts_events()
    }

    /// Returns the earliest time for any lookup, which is after a backoff if the last one failed.
    pub(super) fn next_lookup(&self, now: Instant) -> Instant {
        match self.reachability {
            Reachability::Reachable => now,
            Reachability::Unreachable { last, .. } => last + LOOKUP_BACKOFF,
        }
    }

    /// Stops accepting events, and requests a replacement. The producer would otherwise send the
    /// withdrawn events when a broker returns, although the relay has parked them and an
    /// operator may have skipped them.
    pub(super) fn on_withdrawal(&mut self) {
        self.admission = Admission::Withdrawn;
        self.request_replacement(Replacement::Withdrawn);
    }

    /// Accepts events again if a broker has answered since the withdrawal. Returns whether this
    /// call resumed the sink.
    pub(super) fn resume(&mut self) -> bool {
        let resumes = self.admission == Admission::Resuming;
        if resumes {
            self.admission = Admission::Open;
        }
        resumes
    }

    pub(super) fn accepts_events(&self) -> bool {
        self.admission == Admission::Open
    }

    /// Returns the pace of the current producers, which is `OneByOne` during isolation.
    pub(super) fn pace(&self) -> Pace {
        if self.isolation.is_some() { Pace::OneByOne } else { Pace::Normal }
    }

    /// Returns the pace for producers that start with this many `suspects`.
    pub(super) fn pace_for(suspects: usize) -> Pace {
        if suspects > 0 { Pace::OneByOne } else { Pace::Normal }
    }

    /// Records how many `suspects` remain, and whether any of their partitions has an event in
    /// flight. Returns whether isolation is over, because no suspect remains, or
    /// [`SUSPECT_TIMEOUT`] or [`ISOLATION_TIMEOUT`] has passed.
    pub(super) fn on_suspects(
        &mut self,
        suspects: usize,
        is_in_flight: bool,
        now: Instant,
    ) -> bool {
        let Some(isolation) = &mut self.isolation else { return false };
        if suspects != isolation.suspects {
            isolation.suspects = suspects;
            isolation.narrowed_at = now;
        }
        if is_in_flight {
            isolation.in_flight_at = now;
        }
        suspects == 0
            || now >= isolation.in_flight_at + SUSPECT_TIMEOUT
            || now >= isolation.narrowed_at + ISOLATION_TIMEOUT
    }

    /// Asks the driver to replace the producers. This overwrites the reason of a pending request.
    pub(super) fn request_replacement(&mut self, replacement: Replacement) {
        self.replacement = Some(replacement);
    }

    pub(super) fn replacement(&self) -> Option<Replacement> {
        self.replacement
    }

    /// Counts a failed delivery that neither an event nor a topic has caused. Returns how many such
    /// failures preceded it since the last acknowledgement, which determines the backoff before
    /// new producers are created. `acknowledged` is the sink's total of acknowledged events.
    pub(super) fn on_unexplained_failure(&mut self, acknowledged: u64) -> u32 {
        let earlier =
            if acknowledged > self.acked_at_failure { 0 } else { self.unexplained_failures };
        self.unexplained_failures = earlier.saturating_add(1);
        self.acked_at_failure = acknowledged;
        earlier
    }

    /// Records that new producers start. If there are `suspects`, isolation begins.
    pub(super) fn on_replaced(&mut self, suspects: usize, now: Instant) {
        self.replacement = None;
        self.isolation =
            (suspects > 0).then_some(Isolation { suspects, narrowed_at: now, in_flight_at: now });
        self.forget_hanging_leaders();
        // The new producers get the whole `DISCONNECTED_TIMEOUT` to connect.
        if let Reachability::Unreachable { new_client_answered_since, .. } = &mut self.reachability
        {
            *new_client_answered_since = None;
        }
    }
}

impl BrokerActivity {
    /// The longest wait that the queue of requests to this broker can explain.
    fn max_queue_wait(&self) -> Duration {
        let longest = self.served_waits.last_key_value().map_or(0, |(seconds, _)| *seconds);
        Duration::from_secs(longest) * MAX_QUEUE_WAIT_FACTOR
    }

    fn is_throttled(&self, now: Instant) -> bool {
        self.throttled_until.is_some_and(|until| now < until + STALL_TIMEOUT)
    }
}

#[cfg(test)]
mod tests;
