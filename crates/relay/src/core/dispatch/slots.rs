//! Shares a sink's request slots among its destinations, each within an [adaptive
//! limit](super::limit).
//!
//! The dispatcher queues each delivery here, asks which one to start next, and reports how its
//! request ended. The destination with the fewest requests in flight goes first.
//!
//! The sink and each destination have a limit on requests in flight.
//!
//! - A *probe* here is a key probe. Probes have their own queue and half of each destination's
//!   limit, so that they never crowd out first attempts.
//! - A request is *risky* if it is a probe, or is for a failing destination. Such requests get half
//!   of the sink's limit.
//! - A destination is *unproven* until it has answered a request. If URL paths contain IDs, almost
//!   every event has a new, unproven destination, so only the limit of the whole sink can adapt to
//!   an overload.
//!
//! Two kinds of failure are normally ignored, because one bad key or destination could be their
//! cause. A repeated failure of a key does not lower its destination's limit, and the failure of a
//! single destination does not lower the sink's. A successful probe, however, shows that its event
//! was valid, and had probably hit the receiver's rate limit. The next few failures of these two
//! kinds are therefore *counted*: they do lower the limit.
//!
//! For a sink that sends *batches*, a request takes as many deliveries from one queue as fit, and
//! never waits for more. All limits still count requests, so even a limit of one allows a full
//! batch. The receivers of such sinks have a *quota* on requests per second. If all destinations
//! share one quota, exceeding it lowers only the limit of the whole sink.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::FixedState;
use pgoutbox_primitives::failure::{Failure, FailureKind, FailureScope};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::Destination;
use pgoutbox_sink::DeliveryId;
use tokio::time::Instant;

use super::limit::AdaptiveLimit;

/// After this many destinations have begun to fail with no success in between, the whole sink
/// counts as overloaded.
const FAILING_DESTINATIONS_THRESHOLD: usize = 8;
/// A destination that gets in line for a probe waits behind at most this many others.
const MAX_TURNS_BEFORE_PROBE: usize = 8;
/// After each successful probe, this many more repeated failures of keys may lower its
/// destination's limit.
const COUNTED_REPEATS_PER_PROBE: usize = 2;
/// The most failures that are counted on the evidence of successful probes, until another probe
/// succeeds. It caps both `repeated_failures_to_count` and `unproven_failures_to_count`.
const MAX_COUNTED_FAILURES: usize = 8;
/// If a sink has a single slot, a risky request that fails after this long or longer makes other
/// risky requests wait.
const SLOW_REQUEST_DURATION: Duration = Duration::from_secs(1);
/// Overloads are reported as throttling once they have recurred for this long.
const MIN_THROTTLING_DURATION: Duration = Duration::from_secs(1);
/// Overloads that are less than this far apart belong to one period.
const MAX_OVERLOAD_GAP: Duration = Duration::from_secs(10);
/// After this many successful batches in a row, each further one halves the [spacing](super::limit)
/// between requests. Once a per-second quota is used up, every request fails for the rest of that
/// second, which widens the spacing. A slow recovery would then waste the quota of the following
/// seconds.
const SUCCESSES_BEFORE_FAST_RECOVERY: usize = 4;
/// Beyond this many idle destinations, their limits are forgotten.
const MAX_IDLE_DESTINATIONS: usize = 4096;

#[derive(Debug)]
pub(super) struct RequestSlots {
    /// The configured number of slots.
    concurrency: usize,
    /// The most deliveries in one request.
    batch_size: usize,
    /// The adaptive limit of the whole sink.
    limit: AdaptiveLimit,
    destinations: HashMap<Destination, DestinationSlots, FixedState>,
    /// The destinations with queued deliveries, in round-robin order.
    turns: VecDeque<Destination>,
    /// The request of each delivery in flight. The deliveries of a batch have clones of the same
    /// request.
    in_flight: HashMap<DeliveryId, SlotRequest, FixedState>,
    requests_in_flight: usize,
    risky_in_flight: usize,
    /// How many destinations have begun to fail since the last success.
    failing_destinations: usize,
    /// How many more failures of unproven destinations lower the sink's limit. It is refilled when
    /// a probe to an unproven destination succeeds, which suggests a rate limit that all
    /// destinations share.
    unproven_failures_to_count: usize,
    /// When throttling of the whole sink last reduced `limit`.
    quota_lowered_at: Option<Instant>,
    /// How many requests were answered since a shared quota was last exceeded, or `None` if none
    /// ever was.
    successes_within_quota: Option<usize>,
    /// In a sink with a single slot, no risky request may start before this time.
    reserved_until: Option<Instant>,
    overload: Option<OverloadPeriod>,
    /// See [`Self::next_due()`].
    next_due: Option<Instant>,
}

/// The latest series of overloads, which the status reports as throttling.
#[derive(Debug)]
struct OverloadPeriod {
    first_at: Instant,
    last_at: Instant,
    last_failure: Failure,
}

/// Selects one of a destination's two queues.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AttemptKind {
    First,
    Probe,
}

#[derive(Debug)]
struct DestinationSlots {
    limit: AdaptiveLimit,
    first_attempts: SlotQueue,
    probes: SlotQueue,
    /// Whether the latest request was a probe, so that the two queues can alternate.
    last_was_probe: bool,
    /// Whether the destination has been overloaded since it last answered.
    is_failing: bool,
    /// How many more failures of already failing keys count against `limit`. Without them, a rate
    /// limit that happens to reject only retries would go unnoticed.
    repeated_failures_to_count: usize,
    /// The start of the latest request that was answered, or `None` if the destination is
    /// unproven.
    last_success_at: Option<Instant>,
    /// How many requests were answered since the last overload.
    consecutive_successes: usize,
    /// When an overload last lowered `limit`.
    lowered_at: Option<Instant>,
    /// Whether the latest probe has failed. Probes are then sent singly, because one bad event
    /// could otherwise fail its whole batch on every retry. It is never set for a sink without
    /// batches.
    has_probe_failed: bool,
}

#[derive(Debug, Default)]
struct SlotQueue {
    queued: VecDeque<DeliveryId>,
    /// The number of requests in flight that came from this queue. A batch counts once.
    in_flight: usize,
}

#[derive(Clone, Debug)]
struct SlotRequest {
    /// The reference count of this `Arc` is the number of the batch's deliveries that are still in
    /// flight. A single delivery has `None`, to save the allocation.
    batch_members: Option<Arc<()>>,
    destination: Destination,
    is_probe: bool,
    is_risky: bool,
    started_at: Instant,
}

/// What the end of a request says about the load on its destination.
#[derive(Clone, Copy)]
pub(super) enum LoadSignal<'a> {
    /// The destination has accepted or rejected the event. Either counts as a success for the
    /// limits.
    Answered,
    /// The destination seems overloaded, and this is the first failure of the event's key.
    Overloaded(&'a Failure),
    /// The destination seems overloaded, but the key had already failed, so it may be the cause
    /// itself.
    RepeatedFailure(&'a Failure),
    /// The outcome says nothing about the load, as when the connection was lost.
    Inconclusive,
}

impl LoadSignal<'_> {
    /// Combines the signals of two events of one request. A destination that has accepted or
    /// rejected either event is not overloaded.
    pub(super) fn combine(self, other: Self) -> Self {
        match (self, other) {
            (Self::Answered, _) | (_, Self::Answered) => Self::Answered,
            (Self::Overloaded(_), _) | (_, Self::Inconclusive) => self,
            _ => other,
        }
    }
}

impl RequestSlots {
    /// Creates as many slots as there are whole batches in `max_events`, the sink's limit on events
    /// in flight.
    pub(super) fn for_batches(max_events: usize, batch_size: usize) -> Self {
        let batch_size = batch_size.min(max_events).max(1);
        Self { batch_size, ..Self::new(max_events / batch_size) }
    }

    /// Creates `concurrency` slots for requests of one event.
    fn new(concurrency: usize) -> Self {
        // Even an overloaded sink keeps a quarter of its slots, and at least two if it has that
        // many.
        let floor = (concurrency / 4).max(2);
        Self {
            concurrency,
            batch_size: 1,
            limit: AdaptiveLimit::new(floor, concurrency),
            destinations: HashMap::default(),
            turns: VecDeque::new(),
            in_flight: HashMap::default(),
            requests_in_flight: 0,
            risky_in_flight: 0,
            failing_destinations: 0,
            unproven_failures_to_count: 0,
            quota_lowered_at: None,
            successes_within_quota: None,
            reserved_until: None,
            overload: None,
            next_due: None,
        }
    }

    pub(super) fn slot_count(&self) -> usize {
        self.concurrency
    }

    pub(super) fn batch_size(&self) -> usize {
        self.batch_size
    }

    /// Whether `failure` is the throttling of a sink that sends batches, for which no event or key
    /// is to blame.
    pub(super) fn is_over_quota(&self, failure: &Failure) -> bool {
        self.batch_size > 1 && failure.kind() == FailureKind::Throttled
    }

    /// Queues a delivery until it gets a slot.
    pub(super) fn push(&mut self, id: DeliveryId, destination: &Destination, is_probe: bool) {
        // At most `turns.len() + in_flight.len()` destinations are busy, so all others are idle.
        if self.destinations.len()
            >= MAX_IDLE_DESTINATIONS + self.turns.len() + self.in_flight.len()
        {
            // Forget the idle destinations, except for a bounded number whose limit is reduced.
            let mut kept_idle = 0;
            self.destinations.retain(|_, slots| {
                if slots.has_queued() || slots.in_flight() > 0 {
                    return true;
                }
                let keep = slots.limit.is_reduced() && kept_idle < MAX_IDLE_DESTINATIONS / 2;
                if keep {
                    kept_idle += 1;
                }
                keep
            });
        }

        let slots = self
            .destinations
            .entry(destination.clone())
            .or_insert_with(|| DestinationSlots::new(self.concurrency));
        // A destination that joins `turns` for a probe is inserted near the front. If each event
        // has its own URL path, `turns` is as long as the backlog, and the probe would
        // otherwise wait for all of it.
        if !slots.has_queued() {
            let turn = if is_probe {
                self.turns.len().min(MAX_TURNS_BEFORE_PROBE)
            } else {
                self.turns.len()
            };
            self.turns.insert(turn, destination.clone());
        }
        slots.queue(is_probe).queued.push_back(id);
    }

    /// Estimates how many events (not requests) the destination accepts at once. That is normally a
    /// full batch for every slot. While an overload has reduced its limit or the sink's, the
    /// estimate is cautious: the sink's events now in flight, plus one batch.
    pub(super) fn concurrency(&self, destination: &Destination) -> usize {
        let is_reduced = self.limit.is_reduced()
            || self.destinations.get(destination).is_some_and(|it| it.limit.is_reduced());
        if is_reduced {
            self.in_flight.len() + self.batch_size
        } else {
            self.concurrency * self.batch_size
        }
    }

    /// Keeps only the queued deliveries for which `exists` returns true.
    pub(super) fn retain(&mut self, exists: impl Fn(&DeliveryId) -> bool) {
        self.turns.retain(|name| {
            self.destinations.get_mut(name).is_some_and(|slots| {
                slots.first_attempts.queued.retain(&exists);
                slots.probes.queued.retain(&exists);
                slots.has_queued()
            })
        });
    }

    /// When the request of a delivery in flight was started.
    pub(super) fn started_at(&self, id: DeliveryId) -> Option<Instant> {
        self.in_flight.get(&id).map(|request| request.started_at)
    }

    /// Empties the queues and frees all slots, after the sink has dropped its requests. The caller
    /// pushes the deliveries again.
    pub(super) fn clear(&mut self, now: Instant) {
        self.retain(|_| false);
        for id in Vec::from_iter(self.in_flight.keys().copied()) {
            self.finish(id, LoadSignal::Inconclusive, now);
        }
    }

    pub(super) fn reset_limits(&mut self) {
        self.limit.reset();
        self.destinations.values_mut().for_each(|it| it.limit.reset());
    }

    /// The earliest time at which a delay ends that keeps a delivery waiting, such as a
    /// `Retry-After`. It is `None` if deliveries wait only for a free slot.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.next_due
    }

    /// Offers the deliveries of the next request to `send` until it returns false, and gives one
    /// slot to those that it took. Returns whether a request was started.
    pub(super) fn start_next(
        &mut self,
        now: Instant,
        mut send: impl FnMut(DeliveryId) -> bool,
    ) -> bool {
        let Some((turn, kind)) = self.choose(now) else { return false };
        let is_probe = kind == AttemptKind::Probe;
        let Some(slots) =
            self.turns.get(turn).and_then(|destination| self.destinations.get_mut(destination))
        else {
            return false;
        };
        let is_risky = is_probe || slots.is_failing;
        let max_deliveries = if is_probe && slots.has_probe_failed { 1 } else { self.batch_size };
        let queue = slots.queue(is_probe);
        let sent = queue.queued.iter().take(max_deliveries).take_while(|id| send(**id)).count();
        if sent == 0 {
            return false;
        }

        let Some(destination) = self.turns.remove(turn) else { return false };
        let batch_members = (sent > 1).then(|| Arc::new(()));
        let request =
            SlotRequest { batch_members, destination, is_probe, is_risky, started_at: now };
        for id in queue.queued.drain(..sent) {
            self.in_flight.insert(id, request.clone());
        }
        queue.in_flight += 1;
        slots.last_was_probe = is_probe;
        slots.limit.on_start(now);
        self.limit.on_start(now);
        if slots.has_queued() {
            self.turns.push_back(request.destination);
        }

        self.requests_in_flight += 1;
        if is_risky {
            self.risky_in_flight += 1;
        }
        true
    }

    /// Chooses the next request, and updates `next_due`. Returns the index of its destination in
    /// `turns`, and its queue.
    fn choose(&mut self, now: Instant) -> Option<(usize, AttemptKind)> {
        let limit = self.limit.concurrency();
        let free = limit.saturating_sub(self.requests_in_flight);
        self.next_due = if self.turns.is_empty() { None } else { self.limit.delayed_until(now) };
        if free == 0 || self.next_due.is_some() {
            return None;
        }

        // The last of three or more slots goes only to a destination with nothing in flight, so
        // that a slow destination cannot delay the next event of an idle one.
        let reserves_last_slot = free == 1
            && limit > 2
            && self.destinations.len() > 1
            && !sabotage::active(Fault::FixedConcurrency);
        let admits_risky = self.risky_in_flight < (limit / 2).max(1)
            && self.reserved_until.is_none_or(|until| until <= now);

        let mut best = None;
        let mut fewest_in_flight = usize::MAX;
        for (turn, destination) in self.turns.iter().enumerate() {
            let Some(slots) = self.destinations.get(destination) else { continue };
            let Some(kind) = slots.next_attempt(admits_risky) else { continue };
            let in_flight = slots.in_flight();
            if reserves_last_slot && in_flight > 0 {
                continue;
            }
            if let Some(until) = slots.limit.delayed_until(now) {
                self.next_due = Some(self.next_due.map_or(until, |due| due.min(until)));
            } else if in_flight == 0 {
                return Some((turn, kind));
            } else if in_flight < fewest_in_flight {
                fewest_in_flight = in_flight;
                best = Some((turn, kind));
            }
        }
        best
    }

    /// Ends a delivery without adapting the limits, and frees its slot unless the rest of its batch
    /// is still in flight.
    fn release(&mut self, id: DeliveryId) -> Option<SlotRequest> {
        let request = self.in_flight.remove(&id)?;
        let is_last_of_batch =
            request.batch_members.as_ref().is_none_or(|members| Arc::strong_count(members) == 1);
        if is_last_of_batch {
            self.requests_in_flight -= 1;
            if request.is_risky {
                self.risky_in_flight -= 1;
            }
            self.destinations.get_mut(&request.destination)?.queue(request.is_probe).in_flight -= 1;
        }
        Some(request)
    }

    /// Ends the deliveries that the sink has sent in one request, and adapts the limits once. The
    /// sink may have split the batches that were started here.
    pub(super) fn finish_batch(
        &mut self,
        ids: &[DeliveryId],
        signal: LoadSignal<'_>,
        now: Instant,
    ) {
        let Some((last, others)) = ids.split_last() else { return };
        for id in others {
            self.release(*id);
        }
        self.finish(*last, signal, now);
    }

    /// Frees the slot of a request that has ended, and adapts the limits to its outcome.
    pub(super) fn finish(&mut self, id: DeliveryId, signal: LoadSignal<'_>, now: Instant) {
        let Some(request) = self.release(id) else { return };
        let is_over_quota =
            matches!(signal, LoadSignal::Overloaded(failure) if self.is_over_quota(failure));
        let Some(slots) = self.destinations.get_mut(&request.destination) else { return };
        if self.batch_size > 1 && request.is_probe && !is_over_quota {
            slots.has_probe_failed = !matches!(signal, LoadSignal::Answered);
        }

        // After a slow, risky request has wasted the only slot, healthy events get the slot for
        // just as long.
        let elapsed = now - request.started_at;
        if self.concurrency == 1
            && request.is_risky
            && elapsed >= SLOW_REQUEST_DURATION
            && !matches!(signal, LoadSignal::Answered)
        {
            self.reserved_until = Some(now + elapsed);
        }

        let failure = match signal {
            LoadSignal::Overloaded(failure) | LoadSignal::RepeatedFailure(failure)
                if !sabotage::active(Fault::FixedConcurrency) =>
            {
                failure
            }
            LoadSignal::Answered => {
                // A successful probe points to a rate limit, so the next few failures are counted,
                // as described at the top.
                if request.is_probe && slots.last_success_at.is_none() {
                    self.unproven_failures_to_count = MAX_COUNTED_FAILURES;
                }
                if request.is_probe {
                    slots.repeated_failures_to_count = MAX_COUNTED_FAILURES
                        .min(slots.repeated_failures_to_count + COUNTED_REPEATS_PER_PROBE);
                }
                slots.is_failing = false;
                self.failing_destinations = 0;
                if slots.last_success_at.is_none_or(|at| at < request.started_at) {
                    slots.last_success_at = Some(request.started_at);
                }
                slots.limit.on_success();
                slots.consecutive_successes = slots.consecutive_successes.saturating_add(1);
                if self.batch_size > 1
                    && slots.consecutive_successes > SUCCESSES_BEFORE_FAST_RECOVERY
                {
                    slots.limit.halve_spacing();
                }
                self.relax_sink_limit();
                return;
            }
            _ => return,
        };
        if is_sink_throttled(failure) {
            self.adapt_to_shared_quota(failure, request.started_at, now);
            return;
        }

        // The request has failed. Unproven destinations may share one rate limit, to which only the
        // sink's limit can adapt.
        let counts_against_sink =
            self.unproven_failures_to_count > 0 && slots.last_success_at.is_none();
        if counts_against_sink {
            self.unproven_failures_to_count -= 1;
            self.limit.on_overload(failure, now);
        }
        // The key has failed before and may itself be at fault, so this never costs the destination
        // a parallel request. If the destination is already down to one request, a counted
        // failure lengthens the delay between its requests.
        if let LoadSignal::RepeatedFailure(_) = signal {
            if slots.repeated_failures_to_count > 0 && slots.limit.concurrency() == 1 {
                slots.repeated_failures_to_count -= 1;
                slots.limit.on_overload(failure, now);
            }
            return;
        }

        // A timeout is no sign of overload if the destination has answered a much newer request,
        // because then only this key hangs. A request counts as much newer if it started in
        // the second half of the time that this one was waiting.
        let has_later_success = slots.last_success_at.is_some_and(|at| at > now - elapsed / 2);
        if failure.kind() == FailureKind::TimedOut && has_later_success {
            return;
        }
        // Each destination adds to the count only with the overload that first reduces its limit.
        let is_newly_failing = !slots.limit.is_reduced();
        if is_newly_failing {
            self.failing_destinations += 1;
            if self.failing_destinations >= FAILING_DESTINATIONS_THRESHOLD {
                self.limit.apply_retry_after(failure, now);
                // The same failure must not lower the sink's limit twice.
                if !counts_against_sink {
                    self.limit.on_overload(failure, now);
                }
            }
        }

        slots.is_failing = true;
        slots.limit.apply_retry_after(failure, now);
        slots.consecutive_successes = 0;
        // An exhausted quota rejects all requests in flight. Requests that started before the limit
        // was lowered say nothing about the new limit.
        let predates_limit = slots.lowered_at.is_some_and(|at| request.started_at < at);
        if !(is_over_quota && predates_limit) {
            slots.limit.on_overload(failure, now);
            slots.lowered_at = Some(now);
        }
        self.record_overload(failure, now);
    }

    /// Relaxes the limit of the whole sink after a request was answered.
    fn relax_sink_limit(&mut self) {
        self.limit.on_success();
        if let Some(successes) = &mut self.successes_within_quota {
            *successes = successes.saturating_add(1);
            if *successes > SUCCESSES_BEFORE_FAST_RECOVERY {
                self.limit.halve_spacing();
            }
        }
    }

    /// Lowers the limit of the whole sink, because a request that began at `started_at` has
    /// exceeded a quota that all destinations share.
    fn adapt_to_shared_quota(&mut self, failure: &Failure, started_at: Instant, now: Instant) {
        self.successes_within_quota = Some(0);
        // A request that started while the sink had more slots says nothing about this limit.
        if self.quota_lowered_at.is_none_or(|at| started_at >= at) {
            let earlier_concurrency = self.limit.concurrency();
            self.limit.on_overload(failure, now);
            if self.limit.concurrency() < earlier_concurrency {
                self.quota_lowered_at = Some(now);
            }
        }
        self.record_overload(failure, now);
    }

    /// Begins or extends the period that [`Self::throttling`] reports.
    fn record_overload(&mut self, failure: &Failure, now: Instant) {
        let first_at = match &self.overload {
            Some(period) if now < period.last_at + MAX_OVERLOAD_GAP => period.first_at,
            _ => now,
        };
        self.overload =
            Some(OverloadPeriod { first_at, last_at: now, last_failure: failure.clone() });
    }

    /// The latest overload failure, if overloads keep recurring while deliveries wait for a slot.
    /// The status shows it as the reason for slow delivery.
    pub(super) fn throttling(&self, now: Instant) -> Option<&Failure> {
        if self.turns.is_empty() {
            return None;
        }
        let period = self.overload.as_ref()?;
        let is_ongoing = now < period.last_at + MAX_OVERLOAD_GAP;
        let has_recurred = period.last_at >= period.first_at + MIN_THROTTLING_DURATION;
        (is_ongoing && has_recurred).then_some(&period.last_failure)
    }
}

impl DestinationSlots {
    fn new(concurrency: usize) -> Self {
        let floor = 1;
        Self {
            limit: AdaptiveLimit::new(floor, concurrency),
            first_attempts: SlotQueue::default(),
            probes: SlotQueue::default(),
            last_was_probe: false,
            repeated_failures_to_count: 0,
            is_failing: false,
            last_success_at: None,
            consecutive_successes: 0,
            lowered_at: None,
            has_probe_failed: false,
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

    /// The queue from which the destination's next request comes, or `None` if it may not start
    /// one. `admits_risky` says whether the sink has room for another risky request.
    fn next_attempt(&self, admits_risky: bool) -> Option<AttemptKind> {
        let limit = self.limit.concurrency();
        let is_ready =
            |queue: &SlotQueue, limit| !queue.queued.is_empty() && queue.in_flight < limit;
        let has_first = is_ready(&self.first_attempts, limit) && (admits_risky || !self.is_failing);
        // After a probe has failed, each probe has a request of its own. That uses as much of the
        // quota as a full batch, so only one may be in flight.
        let max_probes = if self.has_probe_failed { 1 } else { limit.div_ceil(2) };
        let has_probe = is_ready(&self.probes, max_probes) && admits_risky;
        match (has_first, has_probe) {
            (true, true) if self.last_was_probe => Some(AttemptKind::First),
            (_, true) => Some(AttemptKind::Probe),
            (true, false) => Some(AttemptKind::First),
            (false, false) => None,
        }
    }
}

/// Whether `failure` reports an exceeded quota that all destinations of the sink share.
pub(super) fn is_sink_throttled(failure: &Failure) -> bool {
    failure.scope() == FailureScope::Sink && failure.kind() == FailureKind::Throttled
}

#[cfg(test)]
mod tests;
