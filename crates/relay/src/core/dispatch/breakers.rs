//! Keeps the circuit breakers of one sink: for itself, its destinations and its partitions.
//!
//! The sink's dispatcher reports every outcome here. A breaker exists only from a failure until the
//! next success:
//!
//! ```text
//! (none) ── failure ──▶ Closed ── `failure_threshold` reached and `opens_at` passed ──▶ Open
//!    ▲                    │                                                              │
//!    └───── success ──────┴──────────────────────────────────────────────────────────────┘
//! ```
//!
//! A destination's breaker counts the distinct keys that fail, and the sink's breaker counts the
//! distinct destinations. Repeated failures of one bad key or destination therefore cannot open a
//! breaker that would stop the others. If a request with a batch of events fails, only one of their
//! keys counts, because a single event may be the cause. Each of the other keys counts once it has
//! also failed in a request of its own.
//!
//! An open breaker does not itself prevent sending. Instead, [parking](crate::core::parking)
//! evicts the queued events. If a test event is acknowledged, the breaker is removed.

use std::collections::{BTreeMap, HashSet};
use std::hash::BuildHasher as _;
use std::time::Duration;

use foldhash::fast::FixedState;
use pgoutbox_primitives::failure::{Failure, FailureKind};
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::Lane;
use tokio::time::Instant;

/// A breaker opens after this many failures, if nothing succeeds for [`OPEN_AFTER`]. The count
/// alone is not enough, because a healthy receiver with a rate limit fails many requests at once.
const FAILURE_THRESHOLD: usize = 3;
const OPEN_AFTER: Duration = Duration::from_secs(3);
/// A `Retry-After` that is longer than this opens the breaker at once. A shorter one is only
/// backpressure.
const LONG_RETRY_AFTER: Duration = Duration::from_secs(10);
/// A sink is *stalled* if a destination has begun to fail since its last acknowledgement, and that
/// acknowledgement is at least this old. Without the delay, a busy sink would count as stalled
/// between each failure and its next acknowledgement.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// A failure that has not recurred for this long is forgotten. Every backoff between retries is
/// shorter than this.
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// Limits the number of destination breakers, because routing can produce any number of
/// destinations.
const MAX_DESTINATIONS: usize = 4096;
/// When `Breakers::recent_failed_keys` has this many keys, it replaces `older_failed_keys` early,
/// to bound the memory.
const MAX_FAILED_KEYS: usize = 100_000;

#[derive(Debug, Default)]
pub struct Breakers {
    sink_name: String,
    failure_threshold: usize,
    sink: Option<Breaker>,
    /// The breakers of the destinations, by name.
    destinations: BTreeMap<String, Breaker>,
    /// The partitions that the sink has reported as hanging. Their breakers are open from the
    /// start.
    partitions: BTreeMap<Lane, PartitionBreaker>,
    /// The hashes of the keys whose last attempt failed are kept in two sets, or *generations*.
    /// Every [`FORGET_AFTER`], the recent set replaces the older one, so keys expire without
    /// needing a timestamp each.
    recent_failed_keys: HashSet<u64, FixedState>,
    older_failed_keys: HashSet<u64, FixedState>,
    rotated_at: Option<Instant>,
    /// When the sink last acknowledged an event.
    acknowledged_at: Option<Instant>,
}

#[derive(Debug)]
struct PartitionBreaker {
    topic: String,
    failure: Failure,
    last_reported_at: Instant,
}

#[derive(Debug)]
struct Breaker {
    state: BreakerState,
    failure: Failure,
    last_failed_at: Instant,
    /// The end of a `Retry-After`.
    retry_after_end: Option<Instant>,
    /// The hashes of the keys that were in a failed batch, but have not been counted yet.
    uncounted_keys: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BreakerState {
    /// `opens_at` is the earliest time at which the breaker may open, provided that it has counted
    /// enough `failures`.
    Closed {
        failures: usize,
        opens_at: Instant,
    },
    Open,
}

impl Breakers {
    /// `concurrency` is the sink's limit on requests in flight, if it has one. If it is below
    /// [`FAILURE_THRESHOLD`], the threshold is lowered, because reaching it would take
    /// several timeouts in succession, and so a long time.
    pub(super) fn new(name: String, concurrency: Option<usize>) -> Self {
        Self {
            sink_name: name,
            // The minimum of 2 keeps a single bad key from opening a breaker.
            failure_threshold: concurrency.unwrap_or(FAILURE_THRESHOLD).clamp(2, FAILURE_THRESHOLD),
            ..Self::default()
        }
    }

    /// Records that an attempt for this event's key has failed. Returns whether the previous one
    /// had failed too.
    pub(super) fn record_failed_key(&mut self, event: &RoutedEvent) -> bool {
        let has_failed_before = self.has_key_failed(event);
        self.recent_failed_keys.insert(key_hash(event));
        has_failed_before
    }

    /// Records that an event failed because its destination is unavailable. `is_counted` says
    /// whether that counts towards the thresholds, which it must not if the same key or request
    /// has been counted already.
    pub(super) fn on_failure(
        &mut self,
        event: &RoutedEvent,
        failure: &Failure,
        is_counted: bool,
        now: Instant,
    ) {
        let name = event.destination.name();
        if is_counted {
            // A destination without a breaker has only now begun to fail. Create its breaker, and
            // count it against the sink.
            if !self.destinations.contains_key(&*name) {
                self.on_unavailable(&name, failure, now);
                if let Some(sink_breaker) = &mut self.sink {
                    sink_breaker.count_failure(failure, /* weight */ 1, now);
                }
            }
            let has_long_retry_after =
                failure.retry_after().is_some_and(|delay| delay > LONG_RETRY_AFTER);
            // A long `Retry-After` counts as enough failures to open the breaker on its own.
            let weight = if has_long_retry_after { FAILURE_THRESHOLD } else { 1 };
            if let Some(breaker) = self.destinations.get_mut(&*name) {
                breaker.count_failure(failure, weight, now);
            }
        }

        if let Some(breaker) = self.destinations.get_mut(&*name) {
            breaker.last_failed_at = now;
        }
    }

    /// Counts a failed request, for which no destination is to blame, towards the sink's threshold.
    pub(super) fn on_sink_failure(&mut self, failure: &Failure, now: Instant) {
        let breaker = self.sink.get_or_insert_with(|| Breaker::new(failure, now + OPEN_AFTER, now));
        breaker.count_failure(failure, /* weight */ 1, now);
    }

    /// Remembers a key whose first failure was not counted, because another key of its batch was.
    pub(super) fn defer_count(&mut self, event: &RoutedEvent) {
        if let Some(breaker) = self.destinations.get_mut(&*event.destination.name())
            && let BreakerState::Closed { failures, .. } = breaker.state
            && failures < self.failure_threshold
        {
            breaker.uncounted_keys.push(key_hash(event));
        }
    }

    /// Returns whether [`Self::defer_count`] has remembered this event's key, and forgets it.
    pub(super) fn take_deferred_count(&mut self, event: &RoutedEvent) -> bool {
        let Some(breaker) = self.destinations.get_mut(&*event.destination.name()) else {
            return false;
        };
        let key = key_hash(event);
        let was_deferred = breaker.uncounted_keys.contains(&key);
        breaker.uncounted_keys.retain(|uncounted| *uncounted != key);
        was_deferred
    }

    /// Records that the destination `name` is failing, without counting a failure towards any
    /// threshold. If it has no breaker, this creates a closed one, and also one for the sink if
    /// that is missing.
    pub(super) fn on_unavailable(&mut self, name: &str, failure: &Failure, now: Instant) {
        if let Some(known) = self.destinations.get_mut(name) {
            known.last_failed_at = now;
            return;
        }
        if self.destinations.len() >= MAX_DESTINATIONS {
            // Keep only open breakers, and at most half of the limit.
            let mut kept = 0;
            self.destinations.retain(|_, breaker| {
                let keep = breaker.is_open() && kept < MAX_DESTINATIONS / 2;
                if keep {
                    kept += 1;
                }
                keep
            });
        }

        let opens_at = if failure.kind() == FailureKind::TimedOut {
            // The time for which the request hung was already time without a success. `OPEN_AFTER`
            // therefore counts from the sink's last acknowledgement, and not from now.
            self.acknowledged_at.map_or(now, |at| at + OPEN_AFTER)
        } else {
            now + OPEN_AFTER
        };
        let breaker = Breaker::new(failure, opens_at, now);
        self.sink.get_or_insert_with(|| Breaker::new(failure, opens_at, now));
        self.destinations.insert(name.to_owned(), breaker);
    }

    /// Opens the breaker of a partition that the sink reports as hanging.
    pub(super) fn open_partition(
        &mut self,
        lane: Lane,
        topic: String,
        failure: Failure,
        now: Instant,
    ) {
        self.partitions.insert(lane, PartitionBreaker { topic, failure, last_reported_at: now });
    }

    /// Removes the breaker of a partition that was last reported as hanging before `time`, and
    /// returns its topic.
    pub(super) fn forget_stall_before(&mut self, lane: Lane, time: Instant) -> Option<String> {
        if self.partitions.get(&lane)?.last_reported_at >= time {
            return None;
        }
        let topic = self.partitions.remove(&lane)?.topic;
        info!(sink = self.sink_name, destination = topic, "circuit breaker closed");
        Some(topic)
    }

    /// Records an acknowledgement, which removes the breakers of the sink and of the event's
    /// partition and destination. If one of them was open, returns the name of its destination,
    /// or an empty name for the whole sink.
    pub(super) fn on_success(
        &mut self,
        event: &RoutedEvent,
        lane: Lane,
        now: Instant,
    ) -> Option<String> {
        self.acknowledged_at = Some(now);
        let was_sink_open = self.sink.take().is_some_and(|breaker| breaker.is_open());
        let closed_topic = self.partitions.remove(&lane).map(|breaker| breaker.topic);
        let closed_destination = self.on_response(event);

        let closed =
            if was_sink_open { String::new() } else { closed_topic.or(closed_destination)? };
        info!(sink = self.sink_name, destination = closed, "circuit breaker closed");
        Some(closed)
    }

    /// Records that the destination has accepted or rejected an event, and so is available. Forgets
    /// any failure of the event's key, and removes the destination's breaker. If that breaker was
    /// open, returns the destination's name.
    pub(super) fn on_response(&mut self, event: &RoutedEvent) -> Option<String> {
        for keys in [&mut self.recent_failed_keys, &mut self.older_failed_keys] {
            if !keys.is_empty() {
                keys.remove(&key_hash(event));
            }
        }
        if self.destinations.is_empty() {
            return None;
        }
        let (name, breaker) = self.destinations.remove_entry(&*event.destination.name())?;
        breaker.is_open().then_some(name)
    }

    /// Opens the breakers that are due, and forgets old failures. Returns the names of the
    /// destinations whose `Retry-After` has ended, with an empty name for the whole sink.
    pub fn advance(&mut self, now: Instant) -> Vec<String> {
        let generation_age = now - *self.rotated_at.get_or_insert(now);
        if generation_age >= FORGET_AFTER || self.recent_failed_keys.len() >= MAX_FAILED_KEYS {
            let recent = std::mem::take(&mut self.recent_failed_keys);
            // After a long time without a call, even the recent generation has expired.
            self.older_failed_keys =
                if generation_age < 2 * FORGET_AFTER { recent } else { HashSet::default() };
            self.rotated_at = Some(now);
        }
        // A destination is not retried during a `Retry-After`, so its failure ages only from the
        // end of that delay.
        self.destinations.retain(|_, breaker| {
            now < breaker.retry_after_end.unwrap_or(breaker.last_failed_at) + FORGET_AFTER
        });
        self.partitions.retain(|_, breaker| now < breaker.last_reported_at + FORGET_AFTER);

        let mut resumed = Vec::new();
        let destinations =
            self.destinations.iter_mut().map(|(name, breaker)| (name.as_str(), breaker));
        let whole_sink = self.sink.as_mut().map(|breaker| ("", breaker));
        for (destination, breaker) in destinations.chain(whole_sink) {
            if let BreakerState::Closed { failures, opens_at } = breaker.state
                && failures >= self.failure_threshold
                && now >= opens_at
                && !sabotage::active(Fault::NeverOpenBreaker)
            {
                breaker.state = BreakerState::Open;
                let failure = &breaker.failure;
                let fix = breaker.failure.known_fix().unwrap_or("");
                warn!(sink = self.sink_name, destination, %failure, fix, breaker = "open", "blocked");
            }
            if breaker.retry_after_end.take_if(|until| *until <= now).is_some() {
                breaker.last_failed_at = now;
                resumed.push(destination.to_owned());
            }
        }
        resumed
    }

    /// Whether the last attempt for this event's key has failed.
    pub fn has_key_failed(&self, event: &RoutedEvent) -> bool {
        let generations = [&self.recent_failed_keys, &self.older_failed_keys];
        generations.iter().any(|keys| !keys.is_empty() && keys.contains(&key_hash(event)))
    }

    /// Whether the whole sink may be down: a destination has begun to fail, no destination has
    /// acknowledged anything since, and the last acknowledgement is at least [`STALLED_AFTER`]
    /// old. Destinations that worked before the failure and have been idle since do not count
    /// as healthy, because the same fault may have hit them unnoticed.
    pub fn is_stalled(&self, now: Instant) -> bool {
        // Every acknowledgement removes the sink's breaker, so it exists only if the failure came
        // later.
        self.sink.is_some() && self.acknowledged_at.is_none_or(|at| now >= at + STALLED_AFTER)
    }

    /// Whether the destination or one of its partitions has a breaker, even one that is still
    /// closed.
    pub(super) fn is_failing(&self, destination: &str) -> bool {
        self.destinations.contains_key(destination)
            || self.partitions.values().any(|breaker| breaker.topic == destination)
    }

    pub fn last_acknowledged_at(&self) -> Option<Instant> {
        self.acknowledged_at
    }

    /// The last time at which the event's destination is presumed to have worked, which is when the
    /// sink last acknowledged anything.
    ///
    /// Returns `None` if the breaker of the sink or the destination is open. Breakers of single
    /// partitions are not consulted.
    pub fn healthy_at(&self, event: &RoutedEvent) -> Option<Instant> {
        let acknowledged_at = self.acknowledged_at?;
        if self.why_open(event, /* lane */ None).is_some() {
            return None;
        }
        Some(acknowledged_at)
    }

    pub fn is_any_open(&self) -> bool {
        self.open_breakers().next().is_some()
    }

    /// Lists the destination and the failure of each open breaker. The destination is `None` for
    /// the whole sink.
    pub(super) fn open_breakers(&self) -> impl Iterator<Item = (Option<&String>, &Failure)> {
        let whole_sink = self.sink.iter().map(|breaker| (None, breaker));
        let destinations = self.destinations.iter().map(|(name, breaker)| (Some(name), breaker));
        let open = whole_sink.chain(destinations).filter(|(_, breaker)| breaker.is_open());
        let partitions =
            self.partitions.values().map(|breaker| (Some(&breaker.topic), &breaker.failure));
        open.map(|(name, breaker)| (name, &breaker.failure)).chain(partitions)
    }

    /// The failure of the first open breaker among those of the event's destination, the sink and,
    /// if given, the `lane`.
    pub fn why_open(&self, event: &RoutedEvent, lane: Option<Lane>) -> Option<&Failure> {
        let destination_breaker = self.destinations.get(&*event.destination.name());
        let mut breakers = destination_breaker.into_iter().chain(&self.sink);
        if let Some(open) = breakers.find(|breaker| breaker.is_open()) {
            return Some(&open.failure);
        }
        self.partitions.get(&lane?).map(|breaker| &breaker.failure)
    }
}

impl Breaker {
    fn new(failure: &Failure, opens_at: Instant, now: Instant) -> Self {
        let state = BreakerState::Closed { failures: 0, opens_at };
        Self {
            state,
            failure: failure.clone(),
            last_failed_at: now,
            retry_after_end: None,
            uncounted_keys: Vec::new(),
        }
    }

    fn is_open(&self) -> bool {
        self.state == BreakerState::Open
    }

    /// Adds `weight` failures to the count, and applies the failure's `Retry-After`.
    fn count_failure(&mut self, failure: &Failure, weight: usize, now: Instant) {
        self.failure = failure.clone();
        if let Some(delay) = failure.retry_after() {
            let until = now + delay;
            self.retry_after_end = Some(self.retry_after_end.unwrap_or(until).max(until));
        }

        let BreakerState::Closed { failures, opens_at } = &mut self.state else { return };
        match failure.retry_after() {
            Some(delay) if delay > LONG_RETRY_AFTER => *opens_at = now,
            // Nothing can succeed during a short `Retry-After`, so that time does not count towards
            // opening.
            Some(delay) if *failures == 0 => *opens_at += delay,
            _ => {}
        }
        *failures += weight;
    }
}

/// The hash of the event's ordering key, or of its ID if it has no key.
fn key_hash(event: &RoutedEvent) -> u64 {
    event.ordering_key.unwrap_or_else(|| FixedState::default().hash_one(&event.id))
}
