//! Decides what one sink may be handed now.
//!
//! Events of one [`Lane`] never overtake each other, through refusals and resends. A lane admits one
//! event at a time until its first ack (a broker that has no state for a producer takes any first
//! sequence number, so a second event could land while the first is refused), and then as many as
//! the sink has room for. After a [`Report::Reset`](crate::sink::Report::Reset) everything unsettled
//! is handed over again, in order. A lane is closed while the sink cannot send there; other lanes go on. What
//! waits in it, or behind an event that was refused, can be [taken out](Order::take_if).
//!
//! If a sink gives deliveries back one by one ([`Order::give_back`]), a lane has a fixed limit instead.
//! With a limit of one, nothing later in the lane is with the sink while an earlier event is on its way
//! back, and so nothing can overtake it.
//!
//! Pure: the time is an argument.

mod lane;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use foldhash::fast::FixedState;
use tokio::time::Instant;

use self::lane::LaneState;
use crate::sink::{DeliveryId, Lane, Lanes, Pace};

/// Places in a row that one delivery may hold up: then it is kept aside.
const SPAN: usize = 16 * 1024;

/// The deliveries of one sink that are not settled, each with its event.
#[derive(Debug)]
pub struct Order<E> {
    /// Id of the delivery at the front.
    first: u64,
    /// By id, without gaps; `None` is settled, and never stands at the front.
    deliveries: VecDeque<Option<Delivery<E>>>,
    /// Those that took so long that the queue behind them would have no end.
    late: BTreeMap<u64, Delivery<E>>,
    unsettled: usize,
    lanes: HashMap<Lane, LaneState, FixedState>,
    /// Lanes that are paused, by the end of their pause.
    pauses: BTreeSet<(Instant, Lane)>,
    /// May be handed over, in this order.
    ready: VecDeque<u64>,
    pace: Pace,
    limits: Lanes,
}

/// One event on its way to the broker. If the event is sent again later, after it was settled here, that is
/// another delivery.
#[derive(Debug)]
pub struct Delivery<E> {
    pub event: E,
    /// How often it came back alone.
    pub returns: u16,
    pub lane: Lane,
    stage: Stage,
}

impl<E> Delivery<E> {
    pub fn is_in_flight(&self) -> bool {
        self.stage == Stage::Out
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// In its lane's queue.
    Waiting,
    /// In `ready`.
    Ready,
    /// With the sink.
    Out,
}

impl<E> Order<E> {
    pub fn new(limits: Lanes) -> Self {
        Self {
            first: 0,
            deliveries: VecDeque::new(),
            late: BTreeMap::new(),
            unsettled: 0,
            lanes: HashMap::default(),
            pauses: BTreeSet::new(),
            ready: VecDeque::new(),
            pace: Pace::SlowStart,
            limits,
        }
    }

    /// Forgets everything but the pace. No id is ever given twice, so a late report about a forgotten
    /// delivery finds none.
    pub fn clear(&mut self) {
        let first = self.first + self.deliveries.len() as u64;
        *self = Self { first, pace: self.pace, ..Self::new(self.limits) };
    }

    /// Takes the next event.
    pub fn push(&mut self, event: E, lane: Lane, open: bool, now: Instant) -> DeliveryId {
        let id = self.first + self.deliveries.len() as u64;
        let delivery = Delivery { event, returns: 0, lane, stage: Stage::Waiting };
        self.deliveries.push_back(Some(delivery));
        self.unsettled += 1;
        if self.deliveries.len() > SPAN
            && let Some(Some(late)) = self.deliveries.pop_front()
        {
            self.late.insert(self.first, late);
            self.first += 1;
            self.trim();
        }
        self.admit(id, lane, open, now);
        DeliveryId(id)
    }

    /// The delivery to hand over next, and its lane. [`Order::sent`] says that the sink took it.
    pub fn next(&self) -> Option<(DeliveryId, Lane, &E)> {
        let id = DeliveryId(*self.ready.front()?);
        self.get(id).map(|delivery| (id, delivery.lane, &delivery.event))
    }

    /// Groups what is ready by lane, keeping each lane's order, with the held lanes last.
    pub fn group_ready(&mut self, is_held: impl Fn(Lane) -> bool) {
        let mut ready = std::mem::take(&mut self.ready);
        let key = |id: &u64| self.get(DeliveryId(*id)).map(|it| (is_held(it.lane), it.lane));
        let mut keyed = Vec::from_iter(ready.drain(..).map(|id| (key(&id), id)));
        keyed.sort_by_key(|(key, _)| *key);
        ready.extend(keyed.iter().map(|(_, id)| id));
        self.ready = ready;
    }

    pub fn pace(&self) -> Pace {
        self.pace
    }

    /// The sink took what [`Order::next`] gave.
    #[cfg(any(test, feature = "internals"))]
    pub fn sent(&mut self) {
        if let Some(id) = self.pop_ready() {
            self.mark_sent(id);
        }
    }

    /// Leaves it to the caller when to send the next delivery. Only for lanes of one event, which are never called back.
    pub fn pop_ready(&mut self) -> Option<DeliveryId> {
        self.ready.pop_front().map(DeliveryId)
    }

    pub fn mark_sent(&mut self, id: DeliveryId) {
        if let Some(delivery) = self.get_mut(id.0) {
            delivery.stage = Stage::Out;
        }
    }

    /// The delivery needs nothing more; `None` if it was settled before. If it was `acknowledged`, its
    /// lane has been proven to work.
    pub fn settle(
        &mut self,
        id: DeliveryId,
        acknowledged: bool,
        now: Instant,
    ) -> Option<Delivery<E>> {
        let delivery = self.remove(id.0)?;
        if delivery.stage == Stage::Ready {
            self.ready.retain(|ready| *ready != id.0);
        }
        if let Some(lane) = self.lanes.get_mut(&delivery.lane) {
            match delivery.stage {
                Stage::Waiting => lane.waiting.retain(|waiting| *waiting != id.0),
                Stage::Ready | Stage::Out => lane.admitted -= 1,
            }
            if acknowledged {
                lane.last_ack = Some(now);
            }
        }
        self.promote(delivery.lane, now);
        Some(delivery)
    }

    /// Nothing is with the sink any more: everything unsettled is handed over again, in order, at
    /// `pace`. Gives how many had been with the sink.
    pub fn reset(&mut self, pace: Pace, now: Instant) -> u64 {
        self.pace = pace;
        self.ready.clear();
        for lane in self.lanes.values_mut() {
            lane.admitted = 0;
            lane.waiting.clear();
            lane.last_ack = None;
        }
        let mut were_out = 0;
        for id in self.ids() {
            let Some(delivery) = self.get_mut(id) else { continue };
            were_out += u64::from(delivery.stage == Stage::Out);
            delivery.stage = Stage::Waiting;
            let lane = delivery.lane;
            self.lanes.entry(lane).or_default().waiting.push_back(id);
            self.promote(lane, now);
        }
        were_out
    }

    /// The sink has given this one delivery back: it is handed over again, before what is later in
    /// its lane, but nothing of the lane before `until`. What else of the lane is with the sink stays
    /// there. `false` if the delivery was not with the sink.
    pub fn give_back(&mut self, id: DeliveryId, until: Instant) -> bool {
        let Some(delivery) = self.get_mut(id.0).filter(|delivery| delivery.stage == Stage::Out)
        else {
            return false;
        };
        delivery.stage = Stage::Waiting;
        delivery.returns = delivery.returns.saturating_add(1);
        let lane = delivery.lane;
        let Some(state) = self.lanes.get_mut(&lane) else { return false };
        state.take_back(id.0);
        if state.paused.is_none_or(|paused| paused < until) {
            if let Some(earlier) = state.paused.replace(until) {
                self.pauses.remove(&(earlier, lane));
            }
            self.pauses.insert((until, lane));
        }
        if state.admitted > 0 {
            self.call_back(lane, 0);
        }
        true
    }

    /// When [`Order::wake`] has something to do next.
    pub fn next_due(&self) -> Option<Instant> {
        self.pauses.first().map(|(due, _)| *due)
    }

    /// Ends the pauses that are over.
    pub fn wake(&mut self, now: Instant) {
        while let Some((due, lane)) = self.pauses.first().copied()
            && due <= now
        {
            self.pauses.remove(&(due, lane));
            if let Some(state) = self.lanes.get_mut(&lane) {
                state.paused = None;
            }
            self.promote(lane, now);
        }
    }

    /// Takes out what is not with the sink and is `wanted`, in order; the flag says whether its lane is closed.
    pub fn take_if(&mut self, now: Instant, mut wanted: impl FnMut(&E, bool) -> bool) -> Vec<E> {
        let mut taken = Vec::new();
        let mut lanes = BTreeSet::new();
        for id in self.ids() {
            let Some(delivery) = self.get(DeliveryId(id)).filter(|it| it.stage != Stage::Out)
            else {
                continue;
            };
            let lane = delivery.lane;
            let stage = delivery.stage;
            let is_closed = self.lanes.get(&lane).is_some_and(|lane| lane.closed);
            if !wanted(&delivery.event, is_closed) {
                continue;
            }
            taken.extend(self.remove(id).map(|delivery| delivery.event));
            if let Some(state) = self.lanes.get_mut(&lane).filter(|_| stage == Stage::Ready) {
                state.admitted -= 1;
            }
            lanes.insert(lane);
        }
        if lanes.is_empty() {
            return taken;
        }
        let mut ready = std::mem::take(&mut self.ready);
        ready.retain(|id| self.get(DeliveryId(*id)).is_some());
        self.ready = ready;
        for lane in lanes {
            let Some(state) = self.lanes.get_mut(&lane) else { continue };
            let mut waiting = std::mem::take(&mut state.waiting);
            waiting.retain(|id| self.get(DeliveryId(*id)).is_some());
            if let Some(state) = self.lanes.get_mut(&lane) {
                state.waiting = waiting;
            }
            self.promote(lane, now);
        }
        taken
    }

    /// Asks `place` again for the lane of each event that waits in `lane`, and whether that is open.
    /// An event that moves to another lane goes ahead of the later events that wait there.
    pub fn relane(&mut self, lane: Lane, now: Instant, mut place: impl FnMut(&E) -> (Lane, bool)) {
        self.call_back(lane, 0);
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        let mut targets = BTreeSet::new();
        let mut merged_lanes = Vec::new();
        for id in std::mem::take(&mut state.waiting) {
            let Some(delivery) = self.get_mut(id) else { continue };
            let (target, open) = place(&delivery.event);
            delivery.lane = target;
            let is_new_target = target != lane && targets.insert(target);
            if is_new_target && self.lanes.get(&target).is_some_and(|it| !it.is_empty()) {
                merged_lanes.push(target);
            }
            self.admit(id, target, open, now);
        }

        for merged in merged_lanes {
            self.call_back(merged, 0);
            if let Some(state) = self.lanes.get_mut(&merged) {
                state.waiting.make_contiguous().sort_unstable();
            }
            self.promote(merged, now);
        }
    }

    /// The deliveries whose events are `wanted`, in order, whether or not they are with the sink.
    pub fn find(&self, mut wanted: impl FnMut(&E) -> bool) -> Vec<DeliveryId> {
        let is_wanted = |id: &DeliveryId| self.get(*id).is_some_and(|it| wanted(&it.event));
        self.ids().into_iter().map(DeliveryId).filter(is_wanted).collect()
    }

    /// Deliveries that are with the sink.
    pub fn out(&self) -> Vec<DeliveryId> {
        let is_out = |id: &DeliveryId| self.get(*id).is_some_and(|it| it.stage == Stage::Out);
        self.ids().into_iter().map(DeliveryId).filter(is_out).collect()
    }

    /// Whether an event like this is with the sink.
    pub fn is_any_out(&self, is_it: impl Fn(&E) -> bool) -> bool {
        let deliveries = self.late.values().chain(self.deliveries.iter().flatten());
        deliveries.filter(|it| it.stage == Stage::Out).any(|it| is_it(&it.event))
    }

    /// Events that are with the sink or wait, in order.
    pub fn events(&self) -> impl Iterator<Item = &E> {
        let deliveries = self.late.values().chain(self.deliveries.iter().flatten());
        deliveries.map(|delivery| &delivery.event)
    }

    /// Deliveries that are with the sink or wait.
    pub fn unsettled(&self) -> usize {
        self.unsettled
    }

    /// The delivery `id`, unless it is settled.
    pub fn get(&self, id: DeliveryId) -> Option<&Delivery<E>> {
        match index(self.first, id.0) {
            Some(index) => self.deliveries.get(index)?.as_ref(),
            None => self.late.get(&id.0),
        }
    }

    fn get_mut(&mut self, id: u64) -> Option<&mut Delivery<E>> {
        match index(self.first, id) {
            Some(index) => self.deliveries.get_mut(index)?.as_mut(),
            None => self.late.get_mut(&id),
        }
    }

    fn remove(&mut self, id: u64) -> Option<Delivery<E>> {
        let delivery = match index(self.first, id) {
            Some(index) => self.deliveries.get_mut(index)?.take()?,
            None => self.late.remove(&id)?,
        };
        self.unsettled -= 1;
        self.trim();
        Some(delivery)
    }

    fn trim(&mut self) {
        while self.deliveries.front().is_some_and(Option::is_none) {
            self.deliveries.pop_front();
            self.first += 1;
        }
    }

    /// Of all that is unsettled, in order.
    fn ids(&self) -> Vec<u64> {
        let deliveries = (self.first..).zip(&self.deliveries);
        let here = deliveries.filter_map(|(id, delivery)| delivery.as_ref().map(|_| id));
        self.late.keys().copied().chain(here).collect()
    }

    /// Puts `id` last in `lane`, and makes it ready if there is room.
    fn admit(&mut self, id: u64, lane: Lane, open: bool, now: Instant) {
        let state = self.lanes.entry(lane).or_default();
        state.closed = !open;
        state.waiting.push_back(id);
        self.promote(lane, now);
    }

    /// Makes ready what waits in `lane`, as far as there is room. If there are as many lanes as ordering
    /// keys, an empty one is forgotten, with the time of its last ack.
    fn promote(&mut self, lane: Lane, now: Instant) {
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        while state.has_room(self.pace, self.limits, now)
            && let Some(id) = state.waiting.pop_front()
        {
            let delivery = match index(self.first, id) {
                Some(index) => self.deliveries.get_mut(index).and_then(Option::as_mut),
                None => self.late.get_mut(&id),
            };
            let Some(delivery) = delivery else { continue };
            delivery.stage = Stage::Ready;
            state.admitted += 1;
            self.ready.push_back(id);
        }
        if state.is_empty() && matches!(self.limits, Lanes::Fixed(_)) {
            self.lanes.remove(&lane);
        }
    }

    /// Puts what is ready in `lane` from `first` on, but not with the sink yet, back into the lane's
    /// queue.
    fn call_back(&mut self, lane: Lane, first: u64) {
        let is_here = |id: &u64| {
            *id >= first && self.get(DeliveryId(*id)).is_some_and(|delivery| delivery.lane == lane)
        };
        let (back, ready): (VecDeque<u64>, _) = self.ready.iter().copied().partition(is_here);
        self.ready = ready;
        // The last one first, so that each goes to the front of the queue.
        for id in back.into_iter().rev() {
            if let Some(delivery) = self.get_mut(id)
                && delivery.stage == Stage::Ready
            {
                delivery.stage = Stage::Waiting;
            }
            if let Some(state) = self.lanes.get_mut(&lane) {
                state.take_back(id);
            }
        }
    }
}

fn index(first: u64, id: u64) -> Option<usize> {
    usize::try_from(id.checked_sub(first)?).ok()
}

#[cfg(test)]
mod tests;
