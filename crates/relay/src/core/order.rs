//! Keeps the events of one sink in order, and decides which of them the sink's dispatcher may send
//! now.
//!
//! Each event that is pushed becomes a delivery with an ID. It stays here until it
//! [ends](DeliveryQueue::end_delivery) by being acknowledged, rejected or cancelled, or until
//! parking [takes it out](DeliveryQueue::take_if).
//!
//! ```text
//! push ─▶ Waiting ── lane has room ─▶ Ready ── record_sent ─▶ InFlight ── end_delivery ─▶ (gone)
//!            ▲                          │                        │
//!            └──────────────────────────┴── reset, requeue ──────┘
//! ```
//!
//! By default, events of one [`Lane`] never overtake each other, even through rejections and
//! retries:
//!
//! - With *slow start*, which Kafka uses, a lane admits one event at a time until its first
//!   acknowledgement, and then has no limit. Kafka keeps an idempotent producer's records in order
//!   by their sequence numbers, but accepts any sequence number from a producer that it does not
//!   know yet. Without slow start, it could reject the first event and still write the second.
//! - Other sinks *return* an individual failed delivery, as after a nack, and it is
//!   [requeued](DeliveryQueue::requeue). Their lanes have a fixed limit on events in flight. With a
//!   limit of one, no later event is in flight when an earlier one fails, so none can overtake it.
//!   Raising RabbitMQ's `max_unsettled_per_key` above one gives up this guarantee.
//! - In a [*reset*](pgoutbox_sink::SinkUpdate::Reset), the sink's client drops everything in
//!   flight, for example after losing its connection. Every outstanding delivery is then sent
//!   again, in order.
//!
//! A lane is *closed* while the sink cannot send there, and in a backoff after a failed delivery.
//! It is [*held*](holds) while an abandoned request of it may still be processed. It *awaits a
//! lookup* while the sink finds out which events its broker already has. Other lanes continue
//! meanwhile. The code is pure, and takes the time as an argument.

mod holds;
mod lane;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use foldhash::fast::FixedState;
use pgoutbox_sink::{DeliveryId, Lane, LaneLimit, Pace};
use tokio::time::Instant;

use self::holds::Holds;
use self::lane::LaneState;

/// When `DeliveryQueue::deliveries` spans more IDs than this, its oldest delivery moves to
/// `stragglers`.
const MAX_ID_SPAN: usize = 16 * 1024;

/// The outstanding deliveries of one sink, each with its event.
#[derive(Debug)]
pub struct DeliveryQueue<E> {
    /// The ID of the first entry of `deliveries`.
    first_id: u64,
    /// Has one entry for each ID from `first_id` on. An ended delivery leaves `None`, which is
    /// dropped at the front.
    deliveries: VecDeque<Option<Delivery<E>>>,
    /// Old deliveries, by ID. They are kept apart so that a stuck one cannot make `deliveries`
    /// grow without limit.
    stragglers: BTreeMap<u64, Delivery<E>>,
    outstanding_count: usize,
    /// Each lane's waiting deliveries, and its count of *admitted* ones, which are ready or in
    /// flight.
    lanes: HashMap<Lane, LaneState, FixedState>,
    /// The lanes in a backoff, ordered by its end.
    backoff_ends: BTreeSet<(Instant, Lane)>,
    holds: Holds,
    /// The IDs of the deliveries that may be sent, in the order in which to send them.
    ready: VecDeque<u64>,
    /// Whether `lane_limit` applies, or every lane is restricted to one event at a time.
    pace: Pace,
    /// How many events of one lane the sink normally accepts at once.
    lane_limit: LaneLimit,
}

/// One event that is queued or in flight. If the event is pushed again after its delivery has
/// ended, that is a new delivery.
#[derive(Debug)]
pub struct Delivery<E> {
    pub event: E,
    /// How often the sink has returned this delivery as failed. A reset does not count.
    pub failed_attempts: u16,
    pub lane: Lane,
    state: DeliveryState,
}

impl<E> Delivery<E> {
    pub fn is_in_flight(&self) -> bool {
        self.state == DeliveryState::InFlight
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryState {
    Waiting,
    /// Its lane has admitted the delivery, which may now be sent.
    Ready,
    InFlight,
}

impl<E> DeliveryQueue<E> {
    pub fn new(lane_limit: LaneLimit) -> Self {
        Self {
            first_id: 0,
            deliveries: VecDeque::new(),
            stragglers: BTreeMap::new(),
            outstanding_count: 0,
            lanes: HashMap::default(),
            backoff_ends: BTreeSet::new(),
            holds: Holds::default(),
            ready: VecDeque::new(),
            pace: Pace::Normal,
            lane_limit,
        }
    }

    /// Forgets all deliveries and lanes, for a new session. The pace and the holds are kept,
    /// because the sink outlives the session. IDs are never reused, so a late update about a
    /// forgotten delivery can only end its hold.
    pub fn clear(&mut self) {
        let first = self.first_id + self.deliveries.len() as u64;
        let holds = std::mem::take(&mut self.holds);
        *self = Self { first_id: first, pace: self.pace, holds, ..Self::new(self.lane_limit) };
    }

    /// Holds the lane of a delivery in flight that is about to be abandoned, until
    /// [`Self::release_hold`]. After a reset, the hold also ends at `times_out_at`.
    pub fn hold_lane(&mut self, id: DeliveryId, times_out_at: Instant) {
        if let Some(lane) = self.get(id).map(|delivery| delivery.lane) {
            self.holds.add(lane, id, times_out_at);
        }
    }

    /// Ends the hold for a delivery, if there is one, because it was answered or never sent.
    pub fn release_hold(&mut self, id: DeliveryId, now: Instant) {
        if let Some(lane) = self.holds.remove(id) {
            self.admit_waiting(lane, now);
        }
    }

    /// Queues an event at the end of `lane`, and records whether that lane is open.
    pub fn push(&mut self, event: E, lane: Lane, is_lane_open: bool, now: Instant) -> DeliveryId {
        let id = self.first_id + self.deliveries.len() as u64;
        let delivery = Delivery { event, failed_attempts: 0, lane, state: DeliveryState::Waiting };
        self.deliveries.push_back(Some(delivery));
        self.outstanding_count += 1;
        if self.deliveries.len() > MAX_ID_SPAN
            && let Some(Some(straggler)) = self.deliveries.pop_front()
        {
            self.stragglers.insert(self.first_id, straggler);
            self.first_id += 1;
            self.drop_ended_prefix();
        }
        self.append_to_lane(id, lane, is_lane_open, now);
        DeliveryId(id)
    }

    /// Returns the next ready delivery with its lane and event, without removing it.
    pub fn peek_ready(&self) -> Option<(DeliveryId, Lane, &E)> {
        let id = DeliveryId(*self.ready.front()?);
        self.get(id).map(|delivery| (id, delivery.lane, &delivery.event))
    }

    /// Sorts the ready deliveries by lane, keeping each lane's order.
    pub fn sort_ready_by_lane(&mut self) {
        let mut ready = std::mem::take(&mut self.ready);
        let lane_of = |id: u64| self.get(DeliveryId(id)).map(|delivery| delivery.lane);
        let mut keyed = Vec::from_iter(ready.drain(..).map(|id| (lane_of(id), id)));
        // The sort is stable, so each lane keeps its order.
        keyed.sort_by_key(|(key, _)| *key);
        ready.extend(keyed.iter().map(|(_, id)| id));
        self.ready = ready;
    }

    pub fn pace(&self) -> Pace {
        self.pace
    }

    /// Records that the sink has taken the delivery that [`Self::peek_ready`] returned.
    #[cfg(any(test, feature = "internals"))]
    pub fn record_next_sent(&mut self) {
        if let Some(id) = self.pop_ready() {
            self.record_sent(id);
        }
    }

    /// Removes the next delivery from the ready queue. The caller must call [`Self::record_sent`]
    /// when it sends the delivery.
    ///
    /// Once removed, the delivery cannot be made to wait again if an earlier event of its lane
    /// fails. The caller must therefore send it at once, unless lanes are limited to one event,
    /// in which case no earlier event is in flight.
    pub fn pop_ready(&mut self) -> Option<DeliveryId> {
        self.ready.pop_front().map(DeliveryId)
    }

    pub fn record_sent(&mut self, id: DeliveryId) {
        if let Some(delivery) = self.get_mut(id.0) {
            delivery.state = DeliveryState::InFlight;
        }
    }

    /// Removes and returns the next ready delivery, which need not be sent. The slow start of its
    /// lane continues, because the broker has not acknowledged anything.
    pub fn end_next_unsent(&mut self, now: Instant) -> Option<Delivery<E>> {
        let id = self.ready.pop_front()?;
        let delivery = self.remove(id)?;
        if let Some(lane) = self.lanes.get_mut(&delivery.lane) {
            lane.admitted -= 1;
        }
        self.admit_waiting(delivery.lane, now);
        Some(delivery)
    }

    /// Makes the unsent deliveries of `lane` wait until [`Self::reassign_lane`] or
    /// [`Self::end_lookups`].
    pub fn await_lookup(&mut self, lane: Lane) {
        self.demote_ready(lane);
        if let Some(state) = self.lanes.get_mut(&lane) {
            state.awaits_lookup = true;
        }
    }

    /// Ends the wait of every lane that awaits a lookup.
    pub fn end_lookups(&mut self, now: Instant) {
        let mut resumed_lanes = BTreeSet::new();
        for (lane, state) in &mut self.lanes {
            if std::mem::take(&mut state.awaits_lookup) {
                resumed_lanes.insert(*lane);
            }
        }
        for lane in resumed_lanes {
            self.admit_waiting(lane, now);
        }
    }

    /// Removes and returns a delivery, or returns `None` if it has already ended. If it was
    /// `acknowledged`, the slow start of its lane ends.
    pub fn end_delivery(
        &mut self,
        id: DeliveryId,
        acknowledged: bool,
        now: Instant,
    ) -> Option<Delivery<E>> {
        let delivery = self.remove(id.0)?;
        if delivery.state == DeliveryState::Ready {
            self.ready.retain(|ready| *ready != id.0);
        }
        if let Some(lane) = self.lanes.get_mut(&delivery.lane) {
            match delivery.state {
                DeliveryState::Waiting => lane.waiting.retain(|waiting| *waiting != id.0),
                DeliveryState::Ready | DeliveryState::InFlight => lane.admitted -= 1,
            }
            if acknowledged {
                lane.last_ack = Some(now);
            }
        }
        self.admit_waiting(delivery.lane, now);
        Some(delivery)
    }

    /// Puts every delivery back into its lane, because the sink has dropped all that was in flight.
    /// They are sent again in order, at `pace`. Returns how many were in flight.
    pub fn reset(&mut self, pace: Pace, now: Instant) -> u64 {
        self.pace = pace;
        self.ready.clear();
        self.holds.on_requests_cancelled();
        for lane in self.lanes.values_mut() {
            lane.admitted = 0;
            lane.waiting.clear();
            lane.last_ack = None;
        }

        let mut were_in_flight = 0;
        for id in self.ids() {
            let Some(delivery) = self.get_mut(id) else { continue };
            if delivery.state == DeliveryState::InFlight {
                were_in_flight += 1;
            }
            delivery.state = DeliveryState::Waiting;
            let lane = delivery.lane;
            self.lanes.entry(lane).or_default().waiting.push_back(id);
            self.admit_waiting(lane, now);
        }
        were_in_flight
    }

    /// Puts a failed delivery back into its lane, ahead of later ones, and gives the lane a backoff
    /// until `until`. The lane's other deliveries in flight are not affected. Returns false, and
    /// does nothing, if the delivery was not in flight.
    pub fn requeue(&mut self, id: DeliveryId, until: Instant) -> bool {
        let Some(delivery) =
            self.get_mut(id.0).filter(|delivery| delivery.state == DeliveryState::InFlight)
        else {
            return false;
        };
        delivery.state = DeliveryState::Waiting;
        delivery.failed_attempts = delivery.failed_attempts.saturating_add(1);
        let lane = delivery.lane;
        let Some(state) = self.lanes.get_mut(&lane) else { return false };
        state.requeue(id.0);

        if state.backoff_end.is_none_or(|end| end < until) {
            if let Some(earlier) = state.backoff_end.replace(until) {
                self.backoff_ends.remove(&(earlier, lane));
            }
            self.backoff_ends.insert((until, lane));
        }
        // Later deliveries of the lane that are ready but unsent would overtake the failed one, so
        // they must wait again.
        if state.admitted > 0 {
            self.demote_ready(lane);
        }
        true
    }

    /// When the next backoff or hold ends, at which time [`Self::resume_due_lanes`] should be
    /// called.
    pub fn next_due(&self) -> Option<Instant> {
        let backoff_end = self.backoff_ends.first().map(|(due, _)| *due);
        backoff_end.into_iter().chain(self.holds.next_end()).min()
    }

    /// Ends the backoffs and holds that are over.
    pub fn resume_due_lanes(&mut self, now: Instant) {
        for lane in self.holds.remove_timed_out(now) {
            self.admit_waiting(lane, now);
        }
        while let Some((due, lane)) = self.backoff_ends.first().copied()
            && due <= now
        {
            self.backoff_ends.remove(&(due, lane));
            if let Some(state) = self.lanes.get_mut(&lane) {
                state.backoff_end = None;
            }
            self.admit_waiting(lane, now);
        }
    }

    /// Removes and returns, in order, the unsent events that `is_selected` accepts. Its second
    /// argument says whether the event's lane is closed.
    pub fn take_if(
        &mut self,
        now: Instant,
        mut is_selected: impl FnMut(&E, bool) -> bool,
    ) -> Vec<E> {
        let mut taken = Vec::new();
        let mut affected_lanes = BTreeSet::new();
        for id in self.ids() {
            let Some(delivery) =
                self.get(DeliveryId(id)).filter(|it| it.state != DeliveryState::InFlight)
            else {
                continue;
            };
            let lane = delivery.lane;
            let delivery_state = delivery.state;
            let is_closed = self.lanes.get(&lane).is_some_and(|lane| lane.is_closed);
            if !is_selected(&delivery.event, is_closed) {
                continue;
            }
            taken.extend(self.remove(id).map(|delivery| delivery.event));
            if delivery_state == DeliveryState::Ready
                && let Some(state) = self.lanes.get_mut(&lane)
            {
                state.admitted -= 1;
            }
            affected_lanes.insert(lane);
        }
        if affected_lanes.is_empty() {
            return taken;
        }

        // Drop the removed IDs from the ready queue and from their lanes, which may then have room
        // for other deliveries.
        let mut ready = std::mem::take(&mut self.ready);
        ready.retain(|id| self.get(DeliveryId(*id)).is_some());
        self.ready = ready;
        for lane in affected_lanes {
            let Some(state) = self.lanes.get_mut(&lane) else { continue };
            let mut waiting = std::mem::take(&mut state.waiting);
            waiting.retain(|id| self.get(DeliveryId(*id)).is_some());
            if let Some(state) = self.lanes.get_mut(&lane) {
                state.waiting = waiting;
            }
            self.admit_waiting(lane, now);
        }
        taken
    }

    /// Moves each unsent event of `lane` to another lane or the same one, for example once a
    /// topic's partitions are known. `assign_lane` returns the event's new lane, and whether
    /// that lane is open. An event that moves to another lane goes ahead of the later events
    /// that wait there. `lane` no longer awaits a lookup afterwards.
    pub fn reassign_lane(
        &mut self,
        lane: Lane,
        now: Instant,
        mut assign_lane: impl FnMut(&E) -> (Lane, bool),
    ) {
        self.demote_ready(lane);
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        state.awaits_lookup = false;
        let mut receiving_lanes = BTreeSet::new();
        let mut merged_lanes = Vec::new();
        for id in std::mem::take(&mut state.waiting) {
            let Some(delivery) = self.get_mut(id) else { continue };
            let (new_lane, open) = assign_lane(&delivery.event);
            delivery.lane = new_lane;
            let is_first_arrival = new_lane != lane && receiving_lanes.insert(new_lane);
            if is_first_arrival && self.lanes.get(&new_lane).is_some_and(|it| !it.is_empty()) {
                merged_lanes.push(new_lane);
            }
            self.append_to_lane(id, new_lane, open, now);
        }

        // These lanes already had deliveries. Sorting by ID restores the order in which all of them
        // were pushed.
        for merged in merged_lanes {
            self.demote_ready(merged);
            if let Some(state) = self.lanes.get_mut(&merged) {
                state.waiting.make_contiguous().sort_unstable();
            }
            self.admit_waiting(merged, now);
        }
    }

    /// The IDs of the deliveries whose events are `wanted`, in order, whether or not they are in
    /// flight.
    pub fn find(&self, mut wanted: impl FnMut(&E) -> bool) -> Vec<DeliveryId> {
        let is_wanted =
            |id: &DeliveryId| self.get(*id).is_some_and(|delivery| wanted(&delivery.event));
        self.ids().into_iter().map(DeliveryId).filter(is_wanted).collect()
    }

    pub fn in_flight_ids(&self) -> Vec<DeliveryId> {
        let is_in_flight = |id: &DeliveryId| {
            self.get(*id).is_some_and(|delivery| delivery.state == DeliveryState::InFlight)
        };
        self.ids().into_iter().map(DeliveryId).filter(is_in_flight).collect()
    }

    /// Whether an event that satisfies `predicate` is in flight.
    pub fn is_any_in_flight(&self, predicate: impl Fn(&E) -> bool) -> bool {
        let deliveries = self.stragglers.values().chain(self.deliveries.iter().flatten());
        deliveries
            .filter(|delivery| delivery.state == DeliveryState::InFlight)
            .any(|delivery| predicate(&delivery.event))
    }

    /// The events that are queued or in flight, in order.
    pub fn events(&self) -> impl Iterator<Item = &E> {
        let deliveries = self.stragglers.values().chain(self.deliveries.iter().flatten());
        deliveries.map(|delivery| &delivery.event)
    }

    /// How many deliveries are queued or in flight.
    pub fn outstanding_count(&self) -> usize {
        self.outstanding_count
    }

    /// The delivery `id`, unless it has ended.
    pub fn get(&self, id: DeliveryId) -> Option<&Delivery<E>> {
        match index(self.first_id, id.0) {
            Some(index) => self.deliveries.get(index)?.as_ref(),
            None => self.stragglers.get(&id.0),
        }
    }

    fn get_mut(&mut self, id: u64) -> Option<&mut Delivery<E>> {
        match index(self.first_id, id) {
            Some(index) => self.deliveries.get_mut(index)?.as_mut(),
            None => self.stragglers.get_mut(&id),
        }
    }

    fn remove(&mut self, id: u64) -> Option<Delivery<E>> {
        let delivery = match index(self.first_id, id) {
            Some(index) => self.deliveries.get_mut(index)?.take()?,
            None => self.stragglers.remove(&id)?,
        };
        self.outstanding_count -= 1;
        self.drop_ended_prefix();
        Some(delivery)
    }

    fn drop_ended_prefix(&mut self) {
        while self.deliveries.front().is_some_and(Option::is_none) {
            self.deliveries.pop_front();
            self.first_id += 1;
        }
    }

    /// The IDs of all deliveries, in ascending order.
    fn ids(&self) -> Vec<u64> {
        let deliveries = (self.first_id..).zip(&self.deliveries);
        let recent_ids = deliveries.filter_map(|(id, delivery)| delivery.as_ref().map(|_| id));
        self.stragglers.keys().copied().chain(recent_ids).collect()
    }

    /// Puts `id` last in `lane`, and makes it ready if there is room.
    fn append_to_lane(&mut self, id: u64, lane: Lane, is_lane_open: bool, now: Instant) {
        let state = self.lanes.entry(lane).or_default();
        state.is_closed = !is_lane_open;
        state.waiting.push_back(id);
        self.admit_waiting(lane, now);
    }

    /// Makes the waiting deliveries of `lane` ready, as far as it has room. An empty lane with a
    /// fixed limit is forgotten, because sinks with such a limit have a lane for every ordering
    /// key, and the map would grow without bound.
    fn admit_waiting(&mut self, lane: Lane, now: Instant) {
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        while !self.holds.contains(lane)
            && state.has_room(self.pace, self.lane_limit, now)
            && let Some(id) = state.waiting.pop_front()
        {
            let delivery = match index(self.first_id, id) {
                Some(index) => self.deliveries.get_mut(index).and_then(Option::as_mut),
                None => self.stragglers.get_mut(&id),
            };
            let Some(delivery) = delivery else { continue };
            delivery.state = DeliveryState::Ready;
            state.admitted += 1;
            self.ready.push_back(id);
        }
        if state.is_empty() && matches!(self.lane_limit, LaneLimit::Fixed(_)) {
            self.lanes.remove(&lane);
        }
    }

    /// Makes the ready deliveries of `lane` wait again. Those in flight are not affected.
    fn demote_ready(&mut self, lane: Lane) {
        let is_in_lane =
            |id: &u64| self.get(DeliveryId(*id)).is_some_and(|delivery| delivery.lane == lane);
        let (demoted, ready): (VecDeque<u64>, _) = self.ready.iter().copied().partition(is_in_lane);
        self.ready = ready;
        // `requeue` inserts by ID. Going from newest to oldest keeps each insertion near the front
        // of the queue, where it is cheap.
        for id in demoted.into_iter().rev() {
            if let Some(delivery) = self.get_mut(id)
                && delivery.state == DeliveryState::Ready
            {
                delivery.state = DeliveryState::Waiting;
            }
            if let Some(state) = self.lanes.get_mut(&lane) {
                state.requeue(id);
            }
        }
    }
}

/// The index of `id` in a queue that starts at `first_id`, or `None` if the ID is older.
fn index(first_id: u64, id: u64) -> Option<usize> {
    usize::try_from(id.checked_sub(first_id)?).ok()
}

#[cfg(test)]
mod tests;
