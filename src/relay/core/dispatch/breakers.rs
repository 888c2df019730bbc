//! The circuit breakers of one sink: for itself, its destinations and its partitions.
//!
//! Only a key's first failure is evidence against its destination, and only a destination's first failure is evidence against
//! the sink. An open breaker's queued events are [evicted](crate::relay::core::parking). Whatever finds a free request slot
//! before that is a probe, and one success closes the breaker.

use std::collections::{BTreeMap, HashSet};
use std::hash::BuildHasher as _;
use std::time::Duration;

use foldhash::fast::FixedState;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::primitives::failure::{Failure, FailureKind};
use crate::primitives::sabotage::{self, Fault};
use crate::routing::RoutedEvent;
use crate::sink::Lane;

/// A breaker opens after this many failures, if nothing succeeds for [`OPEN_AFTER`]. A rate limiter fails many at once.
const THRESHOLD: usize = 3;
const OPEN_AFTER: Duration = Duration::from_secs(3);
/// A longer `Retry-After` opens the breaker at once. A shorter one is backpressure.
const LONG_PAUSE: Duration = Duration::from_secs(10);
/// A busy sink is not stalled between a new failure and its next acknowledgement.
const QUIET: Duration = Duration::from_secs(1);
/// Retries are closer together than this, so a later failure is a new one.
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// Routing can produce any number of both.
const MAX_DESTINATIONS: usize = 4096;
const MAX_KEYS: usize = 100_000;

#[derive(Debug, Default)]
pub struct Breakers {
    name: String,
    threshold: usize,
    /// Each exists from a failure until the next success.
    sink: Option<Breaker>,
    destinations: BTreeMap<String, Breaker>,
    /// The sink opens these. Each has its topic, and the time of the last report.
    partitions: BTreeMap<Lane, (String, Failure, Instant)>,
    /// The keys whose last attempt failed, in two generations.
    failed_keys: [HashSet<u64, FixedState>; 2],
    rotated_at: Option<Instant>,
    acknowledged_at: Option<Instant>,
}

#[derive(Debug)]
struct Breaker {
    state: BreakerState,
    failure: Failure,
    failed_at: Instant,
    /// The end of a `Retry-After`.
    paused_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BreakerState {
    Closed { failures: usize, opens_at: Instant },
    Open,
}

impl Breakers {
    /// With a lower `concurrency`, the threshold would take several timeouts to reach.
    pub(super) fn new(name: String, concurrency: Option<usize>) -> Self {
        Self {
            name,
            threshold: concurrency.unwrap_or(THRESHOLD).clamp(2, THRESHOLD),
            ..Self::default()
        }
    }

    /// Records an unavailability. Returns whether it is the key's first.
    pub(super) fn on_failure(
        &mut self,
        event: &RoutedEvent,
        failure: &Failure,
        now: Instant,
    ) -> bool {
        let is_first = !self.has_failed(event);
        let name = event.destination.name();
        self.failed_keys[0].insert(key(event));
        if is_first {
            if !self.destinations.contains_key(&*name) {
                self.on_unavailable(&name, failure, now);
                self.sink.iter_mut().for_each(|it| it.count(failure, 1, now));
            }
            let weight = if failure.retry_after() > Some(LONG_PAUSE) { THRESHOLD } else { 1 };
            self.destinations
                .get_mut(&*name)
                .into_iter()
                .for_each(|it| it.count(failure, weight, now));
        }
        self.destinations.get_mut(&*name).into_iter().for_each(|it| it.failed_at = now);
        is_first
    }

    /// Notes that a destination fails, without counting towards its threshold.
    pub(super) fn on_unavailable(&mut self, name: &str, failure: &Failure, now: Instant) {
        if let Some(known) = self.destinations.get_mut(name) {
            known.failed_at = now;
            return;
        }
        if self.destinations.len() >= MAX_DESTINATIONS {
            let mut room = 0..MAX_DESTINATIONS / 2;
            self.destinations.retain(|_, it| it.is_open() && room.next().is_some());
        }
        let mut breaker = Breaker::new(failure, now + OPEN_AFTER, now);
        // A timeout has already taken that long.
        if failure.kind() == FailureKind::TimedOut {
            breaker =
                Breaker::new(failure, self.acknowledged_at.map_or(now, |it| it + OPEN_AFTER), now);
        }
        self.sink.get_or_insert_with(|| Breaker { failure: failure.clone(), ..breaker });
        self.destinations.insert(name.to_owned(), breaker);
    }

    pub(super) fn open_partition(
        &mut self,
        lane: Lane,
        topic: String,
        failure: Failure,
        now: Instant,
    ) {
        self.partitions.insert(lane, (topic, failure, now));
    }

    /// Returns the destination whose breaker this closes, or an empty name for the sink's.
    pub(super) fn on_success(
        &mut self,
        event: &RoutedEvent,
        lane: Lane,
        now: Instant,
    ) -> Option<String> {
        self.acknowledged_at = Some(now);
        let sink = self.sink.take().filter(Breaker::is_open).map(|_| String::new());
        let partition = self.partitions.remove(&lane).map(|(topic, ..)| topic);
        let closed = sink.or(partition).or(self.on_response(event))?;
        info!(sink = self.name, destination = closed, "circuit breaker closed");
        Some(closed)
    }

    /// The destination has accepted or rejected an event, so it is available. Returns its name if its breaker was open.
    pub(super) fn on_response(&mut self, event: &RoutedEvent) -> Option<String> {
        for keys in self.failed_keys.iter_mut().filter(|it| !it.is_empty()) {
            keys.remove(&key(event));
        }
        if self.destinations.is_empty() {
            return None;
        }
        let (name, breaker) = self.destinations.remove_entry(&*event.destination.name())?;
        breaker.is_open().then_some(name)
    }

    /// Opens the breakers that are due, and forgets old failures. Returns the names whose `Retry-After` has ended.
    pub fn advance(&mut self, now: Instant) -> Vec<String> {
        let age = now - *self.rotated_at.get_or_insert(now);
        if age >= FORGET_AFTER || self.failed_keys[0].len() >= MAX_KEYS {
            let recent = Some(std::mem::take(&mut self.failed_keys[0]));
            self.failed_keys[1] = recent.filter(|_| age < 2 * FORGET_AFTER).unwrap_or_default();
            self.rotated_at = Some(now);
        }
        self.destinations
            .retain(|_, it| now < it.paused_until.unwrap_or(it.failed_at) + FORGET_AFTER);
        self.partitions.retain(|_, (.., at)| now < *at + FORGET_AFTER);
        let mut resumed = Vec::new();
        let destinations = self.destinations.iter_mut().map(|(name, it)| (name.as_str(), it));
        for (destination, breaker) in destinations.chain(self.sink.as_mut().map(|it| ("", it))) {
            if let BreakerState::Closed { failures, opens_at } = breaker.state
                && failures >= self.threshold
                && now >= opens_at
                && !sabotage::active(Fault::NeverOpenBreaker)
            {
                breaker.state = BreakerState::Open;
                let failure = &breaker.failure;
                let fix = breaker.failure.known_fix().unwrap_or("");
                warn!(sink = self.name, destination, %failure, fix, breaker = "open", "blocked");
            }
            if breaker.paused_until.take_if(|until| *until <= now).is_some() {
                breaker.failed_at = now;
                resumed.push(destination.to_owned());
            }
        }
        resumed
    }

    pub fn has_failed(&self, event: &RoutedEvent) -> bool {
        self.failed_keys.iter().any(|it| !it.is_empty() && it.contains(&key(event)))
    }

    /// Whether nothing was acknowledged since a destination began to fail. An earlier acknowledgement proves nothing,
    /// because the fault may have hit idle destinations too.
    pub fn is_stalled(&self, now: Instant) -> bool {
        self.sink.is_some() && self.acknowledged_at.is_none_or(|at| now >= at + QUIET)
    }

    pub(super) fn is_failing(&self, destination: &str) -> bool {
        self.destinations.contains_key(destination)
            || self.partitions.values().any(|(topic, ..)| topic == destination)
    }

    pub fn acknowledged_at(&self) -> Option<Instant> {
        self.acknowledged_at
    }

    /// The sink's last acknowledgement, unless the event's breaker is open.
    pub fn healthy_at(&self, event: &RoutedEvent) -> Option<Instant> {
        self.acknowledged_at.filter(|_| self.why_open(event, None).is_none())
    }

    pub fn is_any_open(&self) -> bool {
        self.open().next().is_some()
    }

    /// `None` names the sink.
    pub(super) fn open(&self) -> impl Iterator<Item = (Option<&String>, &Failure)> {
        let destinations = self.destinations.iter().map(|(name, it)| (Some(name), it));
        let all = self.sink.iter().map(|it| (None, it)).chain(destinations);
        let partitions = self.partitions.values().map(|(topic, failure, _)| (Some(topic), failure));
        all.filter(|(_, it)| it.is_open()).map(|(name, it)| (name, &it.failure)).chain(partitions)
    }

    pub fn why_open(&self, event: &RoutedEvent, lane: Option<Lane>) -> Option<&Failure> {
        let mut breakers =
            self.destinations.get(&*event.destination.name()).into_iter().chain(&self.sink);
        let of_partition = || Some(&self.partitions.get(&lane?)?.1);
        breakers.find(|it| it.is_open()).map(|it| &it.failure).or_else(of_partition)
    }
}

impl Breaker {
    fn new(failure: &Failure, opens_at: Instant, now: Instant) -> Self {
        let state = BreakerState::Closed { failures: 0, opens_at };
        Self { state, failure: failure.clone(), failed_at: now, paused_until: None }
    }

    fn is_open(&self) -> bool {
        self.state == BreakerState::Open
    }

    fn count(&mut self, failure: &Failure, weight: usize, now: Instant) {
        self.failure = failure.clone();
        self.paused_until = self.paused_until.max(failure.retry_after().map(|it| now + it));
        let BreakerState::Closed { failures, opens_at } = &mut self.state else { return };
        match failure.retry_after() {
            Some(pause) if pause > LONG_PAUSE => *opens_at = now,
            Some(pause) if *failures == 0 => *opens_at += pause,
            _ => {}
        }
        *failures += weight;
    }
}

fn key(event: &RoutedEvent) -> u64 {
    event.ordering_key.unwrap_or_else(|| FixedState::default().hash_one(&event.id))
}
