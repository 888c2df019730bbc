//! Shares a sink's request slots among its destinations, each within an [adaptive limit](super::limit).
//!
//! The destination with the fewest requests in flight goes first. *Probes* are retries of failing keys; they have their own
//! queue and half of each limit, so that they never crowd out first attempts.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use foldhash::fast::FixedState;
use tokio::time::Instant;

use super::limit::AdaptiveLimit;
use crate::primitives::failure::{Failure, FailureKind};
use crate::primitives::sabotage::{self, Fault};
use crate::routing::Destination;
use crate::sink::DeliveryId;

/// After this many destinations have begun to fail with no success in between, none counts as healthy.
const ALL_FAILING: usize = 8;
/// If paths contain IDs, only the sink's limit can adapt. A new path that succeeds on a retry suggests one rate limit for all
/// of them, so this many further failures count against the sink.
const SHARED_FAILURES: usize = 8;
const SLOW_REQUEST: Duration = Duration::from_secs(1);
const RECENT: Duration = Duration::from_secs(10);
/// Beyond this many idle destinations, their limits are forgotten.
const MAX_IDLE: usize = 4096;

#[derive(Debug)]
pub(super) struct RequestSlots {
    concurrency: usize,
    limit: AdaptiveLimit,
    destinations: HashMap<Destination, DestinationSlots, FixedState>,
    /// The destinations with queued deliveries.
    turns: VecDeque<Destination>,
    in_flight: HashMap<DeliveryId, SlotRequest, FixedState>,
    /// Requests in flight that are probes, or for a failing destination.
    doubtful: usize,
    /// Destinations that have begun to fail since the last success.
    failing: usize,
    /// How many more failures of unproven destinations count against the sink's limit.
    shared_failures: usize,
    /// Until then, the only slot is reserved for healthy events.
    reserved_until: Option<Instant>,
    /// The last overload, and since when they have recurred.
    overload: Option<(Failure, Instant, Instant)>,
    next_due: Option<Instant>,
}

#[derive(Debug)]
struct DestinationSlots {
    limit: AdaptiveLimit,
    first_attempts: SlotQueue,
    probes: SlotQueue,
    /// The two queues take turns.
    was_probe: bool,
    is_failing: bool,
    /// How many more repeated failures count against its limit. Retries that succeed show a rate limit, which could
    /// otherwise reject only retries and go unnoticed.
    counted_repeats: usize,
    /// The start of the latest request that succeeded.
    worked_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct SlotQueue {
    queued: VecDeque<DeliveryId>,
    in_flight: usize,
}

#[derive(Debug)]
struct SlotRequest {
    destination: Destination,
    is_probe: bool,
    is_doubtful: bool,
    started_at: Instant,
}

/// What the end of a request says about the load on its destination.
#[derive(Clone, Copy)]
pub(super) enum LoadSignal<'a> {
    Answered,
    Overloaded(&'a Failure),
    /// The same for a key that had already failed.
    Repeated(&'a Failure),
    Nothing,
}

impl RequestSlots {
    pub(super) fn new(concurrency: usize) -> Self {
        Self {
            concurrency,
            limit: AdaptiveLimit::new((concurrency / 4).max(2), concurrency),
            destinations: HashMap::default(),
            turns: VecDeque::new(),
            in_flight: HashMap::default(),
            doubtful: 0,
            failing: 0,
            shared_failures: 0,
            reserved_until: None,
            overload: None,
            next_due: None,
        }
    }

    pub(super) fn push(&mut self, id: DeliveryId, destination: &Destination, is_probe: bool) {
        if self.destinations.len() >= MAX_IDLE + self.turns.len() + self.in_flight.len() {
            let mut room = 0..MAX_IDLE / 2;
            self.destinations.retain(|_, it| {
                it.has_queued()
                    || it.in_flight() > 0
                    || it.limit.is_reduced() && room.next().is_some()
            });
        }
        let slots = self
            .destinations
            .entry(destination.clone())
            .or_insert_with(|| DestinationSlots::new(self.concurrency));
        // If paths contain IDs, a retry would otherwise wait for the whole backlog.
        if !slots.has_queued() {
            let turn = if is_probe { self.turns.len().min(ALL_FAILING) } else { self.turns.len() };
            self.turns.insert(turn, destination.clone());
        }
        slots.queue(is_probe).queued.push_back(id);
    }

    /// How many requests the destination is known to take in parallel.
    pub(super) fn concurrency(&self, destination: &Destination) -> usize {
        let is_reduced = self.limit.is_reduced()
            || self.destinations.get(destination).is_some_and(|it| it.limit.is_reduced());
        if is_reduced { self.in_flight.len() + 1 } else { self.concurrency }
    }

    /// Drops the queued deliveries that have left the sink.
    pub(super) fn retain(&mut self, exists: impl Fn(&DeliveryId) -> bool) {
        self.turns.retain(|name| {
            self.destinations.get_mut(name).is_some_and(|it| {
                it.first_attempts.queued.retain(&exists);
                it.probes.queued.retain(&exists);
                it.has_queued()
            })
        });
    }

    /// The requests in flight will get no outcome, and all deliveries are queued again.
    pub(super) fn clear(&mut self, now: Instant) {
        self.retain(|_| false);
        for id in Vec::from_iter(self.in_flight.keys().copied()) {
            self.finish(id, LoadSignal::Nothing, now);
        }
    }

    pub(super) fn reset_limits(&mut self) {
        self.limit.reset();
        self.destinations.values_mut().for_each(|it| it.limit.reset());
    }

    /// When a delivery that is only paced or paused may start.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.next_due
    }

    /// Offers the next delivery to `send`. Returns whether there was one, and that took it.
    pub(super) fn start(&mut self, now: Instant, send: impl FnOnce(DeliveryId) -> bool) -> bool {
        let Some((turn, is_probe)) = self.choose(now) else { return false };
        let Some(slots) = self.turns.get(turn).and_then(|it| self.destinations.get_mut(it)) else {
            return false;
        };
        let queue = slots.queue(is_probe);
        let Some(id) = queue.queued.front().copied().filter(|id| send(*id)) else { return false };
        let Some(destination) = self.turns.remove(turn) else { return false };
        queue.queued.pop_front();
        queue.in_flight += 1;
        slots.was_probe = is_probe;
        slots.limit.on_start(now);
        self.limit.on_start(now);
        self.turns.extend(slots.has_queued().then(|| destination.clone()));
        let is_doubtful = is_probe || slots.is_failing;
        self.doubtful += usize::from(is_doubtful);
        self.in_flight
            .insert(id, SlotRequest { destination, is_probe, is_doubtful, started_at: now });
        true
    }

    /// An index into `turns`, and whether to send a probe.
    fn choose(&mut self, now: Instant) -> Option<(usize, bool)> {
        let limit = self.limit.concurrency();
        let free = limit.saturating_sub(self.in_flight.len());
        self.next_due = self.limit.delayed_until(now).filter(|_| !self.turns.is_empty());
        if free == 0 || self.next_due.is_some() {
            return None;
        }
        // A slow destination must not take the slot that an idle one needs for its next event.
        let is_last = free == 1
            && limit > 2
            && self.destinations.len() > 1
            && !sabotage::active(Fault::FixedConcurrency);
        let admits_doubtful =
            self.doubtful < (limit / 2).max(1) && self.reserved_until <= Some(now);
        let mut best = None;
        for (turn, slots) in self
            .turns
            .iter()
            .enumerate()
            .filter_map(|(turn, it)| Some((turn, self.destinations.get(it)?)))
        {
            let in_flight = slots.in_flight();
            let Some(is_probe) = slots.next(admits_doubtful).filter(|_| !is_last || in_flight == 0)
            else {
                continue;
            };
            if let Some(until) = slots.limit.delayed_until(now) {
                self.next_due = Some(self.next_due.map_or(until, |it| it.min(until)));
            } else if in_flight == 0 {
                return Some((turn, is_probe));
            } else if best.is_none_or(|(fewest, _)| in_flight < fewest) {
                best = Some((in_flight, (turn, is_probe)));
            }
        }
        best.map(|(_, choice)| choice)
    }

    pub(super) fn finish(&mut self, id: DeliveryId, signal: LoadSignal<'_>, now: Instant) {
        let Some(request) = self.in_flight.remove(&id) else { return };
        let Some(slots) = self.destinations.get_mut(&request.destination) else { return };
        slots.queue(request.is_probe).in_flight -= 1;
        self.doubtful -= usize::from(request.is_doubtful);
        let took = now - request.started_at;
        if self.concurrency == 1
            && request.is_doubtful
            && took >= SLOW_REQUEST
            && !matches!(signal, LoadSignal::Answered)
        {
            self.reserved_until = Some(now + took);
        }
        let failure = match signal {
            LoadSignal::Overloaded(failure) | LoadSignal::Repeated(failure)
                if !sabotage::active(Fault::FixedConcurrency) =>
            {
                failure
            }
            LoadSignal::Answered => {
                if request.is_probe && slots.worked_at.is_none() {
                    self.shared_failures = SHARED_FAILURES;
                }
                if request.is_probe {
                    slots.counted_repeats = SHARED_FAILURES.min(slots.counted_repeats + 2);
                }
                slots.is_failing = false;
                self.failing = 0;
                slots.worked_at = slots.worked_at.max(Some(request.started_at));
                slots.limit.on_success();
                return self.limit.on_success();
            }
            _ => return,
        };
        let is_shared = self.shared_failures > 0 && slots.worked_at.is_none();
        if is_shared {
            self.shared_failures -= 1;
            self.limit.on_overload(failure, now);
        }
        if let LoadSignal::Repeated(_) = signal {
            if slots.counted_repeats > 0 && slots.limit.concurrency() == 1 {
                slots.counted_repeats -= 1;
                slots.limit.on_overload(failure, now);
            }
            return;
        }
        // If a much later request has succeeded, only this key hangs.
        if failure.kind() == FailureKind::TimedOut && slots.worked_at > Some(now - took / 2) {
            return;
        }
        if !slots.limit.is_reduced() {
            self.failing += 1;
            if self.failing >= ALL_FAILING {
                self.limit.pause(failure, now);
            }
            if self.failing >= ALL_FAILING && !is_shared {
                self.limit.on_overload(failure, now);
            }
        }
        slots.is_failing = true;
        slots.limit.pause(failure, now);
        slots.limit.on_overload(failure, now);
        let since = self.overload.take().filter(|it| now < it.1 + RECENT).map_or(now, |it| it.2);
        self.overload = Some((failure.clone(), now, since));
    }

    /// The failure that keeps lowering a limit while deliveries are queued.
    pub(super) fn throttling(&self, now: Instant) -> Option<&Failure> {
        let (failure, last, since) = self.overload.as_ref().filter(|_| !self.turns.is_empty())?;
        (now < *last + RECENT && *last >= *since + Duration::from_secs(1)).then_some(failure)
    }
}

impl DestinationSlots {
    fn new(concurrency: usize) -> Self {
        let (first_attempts, probes, was_probe, is_failing, worked_at) = Default::default();
        Self {
            limit: AdaptiveLimit::new(1, concurrency),
            first_attempts,
            probes,
            was_probe,
            counted_repeats: 0,
            is_failing,
            worked_at,
        }
    }

    fn queue(&mut self, is_probe: bool) -> &mut SlotQueue {
        if is_probe { &mut self.probes } else { &mut self.first_attempts }
    }

    fn has_queued(&self) -> bool {
        !self.first_attempts.queued.is_empty() || !self.probes.queued.is_empty()
    }

    fn in_flight(&self) -> usize {
        self.first_attempts.in_flight + self.probes.in_flight
    }

    /// Whether its next request is a probe, if it may start one.
    fn next(&self, admits_doubtful: bool) -> Option<bool> {
        let limit = self.limit.concurrency();
        let is_ready =
            |queue: &SlotQueue, limit| !queue.queued.is_empty() && queue.in_flight < limit;
        let has_first =
            is_ready(&self.first_attempts, limit) && (admits_doubtful || !self.is_failing);
        let has_probe = is_ready(&self.probes, limit.div_ceil(2)) && admits_doubtful;
        (has_first || has_probe).then_some(has_probe && !(has_first && self.was_probe))
    }
}

#[cfg(test)]
mod tests;
