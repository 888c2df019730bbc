//! Tests that a sink's delivery queue keeps each lane in order, with examples and with generated histories.
//!
//! With *slow start*, a lane has one event in flight until its first acknowledgement, and then any number. Other sinks have
//! a *fixed* limit per lane, and *return* a failed delivery, which pauses its lane. In a *reset*, the sink drops everything
//! in flight, and `reset` returns how many deliveries that were. A lane is *closed* while the sink cannot send there.
//!
//! The events are numbers. Most tests push them from 0 upwards, so that each equals its delivery ID.

mod partitions;

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;

use super::lane::COLD_AFTER;
use super::*;
use crate::primitives::window::Window;

const LANE: Lane = Lane(1);
const OTHER: Lane = Lane(2);

// The states of a lane, for `push` and `reassign_lane`.
const OPEN: bool = true;
const CLOSED: bool = false;
// The outcomes of a delivery, for `settle`.
const ACKNOWLEDGED: bool = true;
const UNACKNOWLEDGED: bool = false;

/// Returns an empty queue whose lanes use slow start, and the current time.
fn order() -> (Order<u64>, Instant) {
    (Order::new(Lanes::SlowStart), Instant::now())
}

/// Sends every delivery that is ready, and returns their events.
fn send(order: &mut Order<u64>) -> Vec<u64> {
    let mut sent = Vec::new();
    while let Some((_, _, event)) = order.next() {
        sent.push(*event);
        order.sent();
    }
    sent
}

#[test]
fn a_lane_starts_with_one_and_opens_at_its_first_ack() {
    let (mut order, now) = order();
    for id in 0..4 {
        order.push(id, LANE, OPEN, now);
    }
    order.push(4, OTHER, OPEN, now);
    assert_eq!(send(&mut order), [0, 4]);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send(&mut order), [1, 2, 3]);
}

#[test]
fn grouping_by_lane_keeps_the_order_within_each() {
    let mut order = Order::new(Lanes::Unlimited);
    let now = Instant::now();
    for id in 0..60 {
        order.push(id, if id % 2 == 0 { OTHER } else { LANE }, OPEN, now);
    }
    // A lane that batching delays goes last.
    let is_delayed = |lane: Lane| lane == LANE;
    order.group_ready(is_delayed);
    let grouped: Vec<u64> = (0..60).step_by(2).chain((1..60).step_by(2)).collect();
    assert_eq!(send(&mut order), grouped);
}

#[test]
fn an_idle_lane_starts_slowly_again() {
    let (mut order, now) = order();
    order.push(0, LANE, OPEN, now);
    send(&mut order);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    let later = now + COLD_AFTER;
    order.push(1, LANE, OPEN, later);
    order.push(2, LANE, OPEN, later);
    assert_eq!(send(&mut order), [1]);
}

#[test]
fn a_reset_sends_the_unsettled_again_in_order() {
    let (mut order, now) = order();
    for id in 0..4 {
        order.push(id, LANE, OPEN, now);
    }
    send(&mut order);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send(&mut order), [1, 2, 3]);
    order.settle(DeliveryId(2), ACKNOWLEDGED, now);
    assert_eq!(order.reset(Pace::SlowStart, now), 2);
    assert_eq!(send(&mut order), [1]);
    order.settle(DeliveryId(1), ACKNOWLEDGED, now);
    assert_eq!(send(&mut order), [3]);
}

#[test]
fn one_by_one_stays_so_until_the_pace_changes() {
    let (mut order, now) = order();
    for id in 0..4 {
        order.push(id, LANE, OPEN, now);
    }
    order.reset(Pace::OneByOne, now);
    assert_eq!(send(&mut order), [0]);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send(&mut order), [1]);
    order.settle(DeliveryId(1), ACKNOWLEDGED, now);
    order.reset(Pace::SlowStart, now);
    assert_eq!(send(&mut order), [2]);
    order.settle(DeliveryId(2), ACKNOWLEDGED, now);
    order.push(4, LANE, OPEN, now);
    assert_eq!(send(&mut order), [3, 4]);
}

/// Removes and returns those of the `wanted` events that are not in flight.
fn take(order: &mut Order<u64>, wanted: &[u64], now: Instant) -> Vec<u64> {
    order.take_if(now, |event, _| wanted.contains(event))
}

#[test]
fn what_is_taken_out_lets_the_others_of_its_lane_go_on() {
    let (mut order, now) = order();
    for id in 0..4 {
        order.push(id, LANE, OPEN, now);
    }
    assert_eq!(send(&mut order), [0]);
    assert_eq!(take(&mut order, &[0, 1, 3], now), [1, 3], "one is with the sink");
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send(&mut order), [2]);
    order.settle(DeliveryId(2), ACKNOWLEDGED, now);
    assert_eq!(order.unsettled(), 0);
}

#[test]
fn what_was_ready_can_be_taken_out() {
    let (mut order, now) = order();
    for id in 0..3 {
        order.push(id, LANE, OPEN, now);
    }
    send(&mut order);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(order.next(), Some((DeliveryId(1), LANE, &1)));
    assert_eq!(take(&mut order, &[1], now), [1]);
    assert_eq!(send(&mut order), [2]);
    assert_eq!(order.reset(Pace::SlowStart, now), 1);
    assert_eq!(send(&mut order), [2]);
}

#[test]
fn what_waits_in_a_closed_lane_is_known_as_such() {
    let (mut order, now) = order();
    order.push(0, LANE, CLOSED, now);
    order.push(1, OTHER, OPEN, now);
    assert_eq!(order.take_if(now, |_, is_closed| is_closed), [0]);
    assert_eq!(send(&mut order), [1]);
}

#[test]
fn one_delivery_that_takes_long_does_not_make_the_queue_grow() {
    let (mut order, now) = order();
    order.push(0, OTHER, OPEN, now);
    send(&mut order);
    for id in 1..100_000 {
        order.push(id, LANE, OPEN, now);
        send(&mut order);
        order.settle(DeliveryId(id), ACKNOWLEDGED, now);
        assert!(order.deliveries.len() <= SPAN);
    }
    assert_eq!(order.events().collect::<Vec<_>>(), [&0]);
    assert_eq!(order.reset(Pace::SlowStart, now), 1);
    assert_eq!(send(&mut order), [0]);
    assert_eq!(order.settle(DeliveryId(0), ACKNOWLEDGED, now).map(|it| it.event), Some(0));
    assert_eq!(order.unsettled(), 0);
}

#[test]
fn a_closed_lane_waits_until_its_place_is_known() {
    let (mut order, now) = order();
    for id in 0..3 {
        order.push(id, LANE, CLOSED, now);
    }
    assert_eq!(send(&mut order), [] as [u64; 0]);
    // Events 0 and 2 move to one new lane, and event 1 to another.
    order.relane(LANE, now, |event| (Lane(10 + event % 2), OPEN));
    assert_eq!(send(&mut order), [0, 1]);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send(&mut order), [2]);
}

#[test]
fn events_that_change_lanes_stay_ahead_of_later_ones() {
    for is_open in [false, true] {
        let (mut order, now) = order();
        for (id, lane) in (0..).zip([LANE, OTHER, LANE, OTHER]) {
            order.push(id, lane, is_open, now);
        }
        order.relane(LANE, now, |_| (OTHER, OPEN));
        assert_eq!(send(&mut order), [0]);
        order.settle(DeliveryId(0), ACKNOWLEDGED, now);
        assert_eq!(send(&mut order), [1, 2, 3]);
    }
}

#[test]
fn a_lane_that_opens_again_goes_on_in_order() {
    let (mut order, now) = order();
    order.push(0, LANE, CLOSED, now);
    order.push(1, LANE, CLOSED, now);
    order.relane(LANE, now, |_| (LANE, OPEN));
    assert_eq!(send(&mut order), [0]);
}

#[test]
fn a_delivery_has_a_number_of_its_own() {
    let (mut order, now) = order();
    let ids = [order.push(3, LANE, OPEN, now), order.push(7, OTHER, OPEN, now)];
    assert_eq!(ids, [DeliveryId(0), DeliveryId(1)]);
    assert_eq!(send(&mut order), [3, 7]);
    assert_eq!(order.events().next(), Some(&3));
    let settled = ids.map(|id| order.settle(id, ACKNOWLEDGED, now).map(|delivery| delivery.event));
    assert_eq!(settled, [Some(3), Some(7)]);
    assert_eq!(order.unsettled(), 0);
    assert!(order.deliveries.is_empty());
}

#[test]
fn memory_is_given_back_with_the_last_event_that_holds_it() {
    let window = Window::new(10 * 1024);
    let now = Instant::now();
    let mut order = Order::new(Lanes::Unlimited);
    // Deliveries 0 and 1 share one buffer of 1 KiB, and deliveries 2 and 3 share another.
    for _ in 0..2 {
        let reservation = window.try_take(1024).unwrap();
        order.push(reservation.clone(), LANE, OPEN, now);
        order.push(reservation, LANE, OPEN, now);
    }
    for (id, buffers_left) in [(2, 2), (3, 1), (1, 1), (0, 0)] {
        order.settle(DeliveryId(id), ACKNOWLEDGED, now);
        assert_eq!(
            window.held(),
            buffers_left * 1024,
            "{id}: the second buffer goes before the first"
        );
    }
}

#[test]
fn reports_of_an_earlier_session_find_nothing() {
    let (mut order, now) = order();
    let earlier = order.push(3, LANE, OPEN, now);
    order.reset(Pace::OneByOne, now);
    order.clear();
    for event in 3..5 {
        order.push(event, LANE, OPEN, now);
    }
    assert!(order.settle(earlier, ACKNOWLEDGED, now).is_none());
    assert_eq!(send(&mut order), [3]);
    order.settle(DeliveryId(1), ACKNOWLEDGED, now);
    assert_eq!((send(&mut order), order.unsettled()), (vec![4], 1));
}

/// Returns an empty queue whose lanes allow `limit` events in flight, and the current time.
fn fixed(limit: usize) -> (Order<u64>, Instant) {
    (Order::new(Lanes::Fixed(limit)), Instant::now())
}

const PAUSE: Duration = Duration::from_secs(1);

#[test]
fn a_lane_with_a_limit_of_one_waits_for_each_ack() {
    let (mut order, now) = fixed(1);
    for id in 0..3 {
        order.push(id, LANE, OPEN, now);
    }
    order.push(3, OTHER, OPEN, now);
    assert_eq!(send(&mut order), [0, 3]);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send(&mut order), [1]);
}

#[test]
fn what_comes_back_pauses_its_lane_and_no_other() {
    let (mut order, now) = fixed(1);
    for id in 0..2 {
        order.push(id, LANE, OPEN, now);
    }
    order.push(2, OTHER, OPEN, now);
    order.push(3, OTHER, OPEN, now);
    assert_eq!(send(&mut order), [0, 2]);
    order.give_back(DeliveryId(0), now + PAUSE);
    order.settle(DeliveryId(2), ACKNOWLEDGED, now);
    assert_eq!(send(&mut order), [3], "the other lane goes on");
    assert_eq!(order.next_due(), Some(now + PAUSE));
    order.wake(now + PAUSE / 2);
    assert_eq!(send(&mut order), [] as [u64; 0]);
    order.wake(now + PAUSE);
    assert_eq!(send(&mut order), [0], "before what is later");
    assert_eq!(order.next_due(), None);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send(&mut order), [1]);
}

#[test]
fn returns_are_counted_through_a_reset() {
    let (mut order, now) = fixed(1);
    order.push(0, LANE, OPEN, now);
    for count in 1..=3 {
        assert_eq!(send(&mut order), [0]);
        order.give_back(DeliveryId(0), now + PAUSE);
        assert_eq!(order.get(DeliveryId(0)).unwrap().returns, count);
        order.wake(now + PAUSE);
    }
    send(&mut order);
    order.reset(Pace::SlowStart, now);
    assert_eq!(order.get(DeliveryId(0)).unwrap().returns, 3);
    assert!(order.get(DeliveryId(7)).is_none());
}

#[test]
fn a_pause_outlasts_a_reset() {
    let (mut order, now) = fixed(1);
    order.push(0, LANE, OPEN, now);
    order.push(1, LANE, OPEN, now);
    send(&mut order);
    order.give_back(DeliveryId(0), now + PAUSE);
    assert_eq!(order.reset(Pace::SlowStart, now), 0);
    assert_eq!(send(&mut order), [] as [u64; 0]);
    order.wake(now + PAUSE);
    assert_eq!(send(&mut order), [0]);
}

#[test]
fn above_a_limit_of_one_what_is_ready_waits_for_what_came_back() {
    let (mut order, now) = fixed(2);
    for id in 0..5 {
        order.push(id, LANE, OPEN, now);
    }
    assert_eq!(send(&mut order), [0, 1]);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(order.next(), Some((DeliveryId(2), LANE, &2)));
    order.give_back(DeliveryId(1), now + PAUSE);
    assert_eq!(order.next(), None);
    order.wake(now + PAUSE);
    assert_eq!(send(&mut order), [1, 2]);
}

#[test]
fn of_two_that_came_back_the_earlier_goes_first() {
    let (mut order, now) = fixed(2);
    for id in 0..3 {
        order.push(id, LANE, OPEN, now);
    }
    send(&mut order);
    order.give_back(DeliveryId(1), now + PAUSE);
    order.give_back(DeliveryId(0), now + PAUSE / 2);
    assert_eq!(order.next_due(), Some(now + PAUSE), "the longer pause holds");
    order.wake(now + PAUSE);
    assert_eq!(send(&mut order), [0, 1]);
}

#[test]
fn a_skipped_delivery_leaves_no_pause_behind() {
    let (mut order, now) = fixed(1);
    order.push(0, LANE, OPEN, now);
    send(&mut order);
    order.give_back(DeliveryId(0), now + PAUSE);
    order.settle(DeliveryId(0), UNACKNOWLEDGED, now);
    order.wake(now + PAUSE);
    assert!(order.lanes.is_empty() && order.pauses.is_empty());
}

#[test]
fn lanes_without_end_leave_no_trace() {
    let (mut order, now) = fixed(1);
    // Each event has its own lane, and only the latest 100 events are unsettled.
    for id in 0..100_000 {
        order.push(id, Lane(id), OPEN, now);
        if id >= 100 {
            send(&mut order);
            order.settle(DeliveryId(id - 100), ACKNOWLEDGED, now);
        }
        assert!(order.lanes.len() <= 101);
    }
}

#[test]
fn a_lane_of_kafkas_is_remembered() {
    let (mut order, now) = order();
    order.push(0, LANE, OPEN, now);
    send(&mut order);
    order.settle(DeliveryId(0), ACKNOWLEDGED, now);
    order.push(1, LANE, OPEN, now);
    order.push(2, LANE, OPEN, now);
    assert_eq!(send(&mut order), [1, 2], "it had its first ack");
}

/// One step of a generated history for lanes with slow start.
#[derive(Clone, Debug)]
enum Step {
    /// An event is queued in this lane.
    Push(u64),
    /// The delivery at this index, modulo the number in flight, is acknowledged.
    Ack(usize),
    /// The sink resets. If the value is true, it then accepts only one event per lane at a time.
    Reset(bool),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0u64..3).prop_map(Step::Push),
        4 => any::<usize>().prop_map(Step::Ack),
        1 => any::<bool>().prop_map(Step::Reset),
    ]
}

fn pace(one_by_one: bool) -> Pace {
    if one_by_one { Pace::OneByOne } else { Pace::SlowStart }
}

proptest! {
    /// The broker acknowledges in any order, and the sink resets at any time. An event must be sent only when all
    /// earlier ones of its lane are settled or in flight. A lane without an acknowledgement must have at most one event
    /// in flight. In the end, every event must be settled.
    #[test]
    fn a_lane_never_overtakes_itself(steps in prop::collection::vec(step(), 0..200)) {
        let (mut order, now) = order();
        let mut next = 0;
        let mut lane_of = BTreeMap::new();
        let mut settled = std::collections::BTreeSet::new();
        let mut in_flight: Vec<u64> = Vec::new();
        let mut acknowledged_lanes = std::collections::BTreeSet::new();
        let mut steps = steps.into_iter().peekable();
        loop {
            match steps.next() {
                Some(Step::Push(lane)) => {
                    lane_of.insert(next, lane);
                    order.push(next, Lane(lane), OPEN, now);
                    next += 1;
                }
                Some(Step::Ack(which)) if !in_flight.is_empty() => {
                    let id = in_flight.remove(which % in_flight.len());
                    settled.insert(id);
                    acknowledged_lanes.insert(lane_of[&id]);
                    order.settle(DeliveryId(id), ACKNOWLEDGED, now);
                }
                Some(Step::Reset(one_by_one)) => {
                    prop_assert_eq!(order.reset(pace(one_by_one), now), in_flight.len() as u64);
                    in_flight.clear();
                    acknowledged_lanes.clear();
                }
                Some(Step::Ack(_)) => {}
                // After the last step, the remaining deliveries are acknowledged.
                None if in_flight.is_empty() => break,
                None => {
                    let id = in_flight.remove(0);
                    settled.insert(id);
                    acknowledged_lanes.insert(lane_of[&id]);
                    order.settle(DeliveryId(id), ACKNOWLEDGED, now);
                }
            }
            for id in send(&mut order) {
                let lane = lane_of[&id];
                let earlier = lane_of.iter().filter(|(other, its_lane)| **other < id && **its_lane == lane);
                for (other, _) in earlier {
                    prop_assert!(settled.contains(other) || in_flight.contains(other), "{other} < {id}");
                }
                let in_flight_in_lane = in_flight.iter().filter(|other| lane_of[other] == lane).count();
                if !acknowledged_lanes.contains(&lane) {
                    prop_assert_eq!(in_flight_in_lane, 0, "a second one in a cold lane");
                }
                in_flight.push(id);
            }
        }
        prop_assert_eq!(settled.len() as u64, next);
        prop_assert_eq!(order.unsettled(), 0);
    }
}

/// One step of a generated history for lanes with a fixed limit.
#[derive(Clone, Debug)]
enum SingleStep {
    /// An event is queued in this lane.
    Push(u64),
    /// The delivery at this index, modulo the number in flight, is acknowledged.
    Ack(usize),
    /// A delivery, chosen as for `Ack`, fails and pauses its lane for this many milliseconds.
    Return(usize, u64),
    /// The connection is lost.
    Reset,
    /// The sink takes up to this many deliveries.
    Send(usize),
    /// This many milliseconds pass.
    Wait(u64),
}

fn single_step() -> impl Strategy<Value = SingleStep> {
    prop_oneof![
        4 => (0u64..4).prop_map(SingleStep::Push),
        3 => any::<usize>().prop_map(SingleStep::Ack),
        3 => (any::<usize>(), 1u64..50).prop_map(|(which, pause)| SingleStep::Return(which, pause)),
        1 => Just(SingleStep::Reset),
        3 => (0usize..4).prop_map(SingleStep::Send),
        3 => (0u64..30).prop_map(SingleStep::Wait),
    ]
}

/// A model of a broker that returns deliveries one by one, together with the queue under test.
struct Broker {
    order: Order<u64>,
    now: Instant,
    /// The most events that one lane may have in flight.
    limit: usize,
    /// The lane of each event that was pushed.
    lane_of: BTreeMap<u64, u64>,
    settled: std::collections::BTreeSet<u64>,
    out: Vec<u64>,
    /// The end of each lane's latest pause.
    due: BTreeMap<u64, Instant>,
}

impl Broker {
    fn new(limit: usize) -> Self {
        let (order, now) = fixed(limit);
        Self {
            order,
            now,
            limit,
            lane_of: BTreeMap::new(),
            settled: BTreeSet::new(),
            out: Vec::new(),
            due: BTreeMap::new(),
        }
    }

    fn ack(&mut self, which: usize) {
        let id = self.out.remove(which % self.out.len());
        self.settled.insert(id);
        self.order.settle(DeliveryId(id), ACKNOWLEDGED, self.now);
    }

    fn give_back(&mut self, which: usize, pause_ms: u64) {
        let id = self.out.remove(which % self.out.len());
        let until = self.now + Duration::from_millis(pause_ms);
        let due = self.due.entry(self.lane_of[&id]).or_insert(until);
        *due = until.max(*due);
        self.order.give_back(DeliveryId(id), until);
    }

    /// Receives up to `room` deliveries, and checks each against its lane's pause, limit and order. Returns their number.
    fn take(&mut self, room: usize) -> Result<usize, TestCaseError> {
        self.order.wake(self.now);
        let mut taken = 0;
        while taken < room
            && let Some((DeliveryId(id), ..)) = self.order.next()
        {
            self.order.sent();
            let lane = self.lane_of[&id];
            let due = self.due.get(&lane).copied();
            prop_assert!(due.is_none_or(|due| due <= self.now), "{id} in a paused lane");
            let in_flight_in_lane =
                self.out.iter().filter(|other| self.lane_of[other] == lane).count();
            prop_assert!(in_flight_in_lane < self.limit, "{id} above the limit");
            let earlier =
                self.lane_of.iter().filter(|(other, its_lane)| **other < id && **its_lane == lane);
            for (other, _) in earlier {
                let settled = self.settled.contains(other);
                let is_pipelined = self.limit > 1 && self.out.contains(other);
                prop_assert!(settled || is_pipelined, "{id} before {other}");
            }
            self.out.push(id);
            taken += 1;
        }
        Ok(taken)
    }

    /// Receives and acknowledges all remaining events, and checks that the queue then keeps no state.
    fn finish(mut self) -> Result<(), TestCaseError> {
        loop {
            self.take(usize::MAX)?;
            if !self.out.is_empty() {
                self.ack(0);
                continue;
            }
            match self.order.next_due() {
                Some(due) => self.now = due,
                None => break,
            }
        }
        prop_assert_eq!(self.settled.len(), self.lane_of.len());
        prop_assert_eq!(self.order.unsettled(), 0);
        prop_assert!(self.order.deliveries.is_empty() && self.order.ready.is_empty());
        prop_assert!(self.order.lanes.is_empty() && self.order.pauses.is_empty());
        Ok(())
    }
}

proptest! {
    /// The broker acknowledges and returns deliveries in any order, loses its connection and runs out of room. With a
    /// limit of one, an event must be sent only when all earlier ones of its lane are settled. No lane may exceed its
    /// limit or send during a pause. In the end, every event must be acknowledged.
    #[test]
    fn a_returned_delivery_is_never_overtaken(
        limit in 1usize..4,
        steps in prop::collection::vec(single_step(), 0..300),
    ) {
        let mut broker = Broker::new(limit);
        for step in steps {
            match step {
                SingleStep::Push(lane) => {
                    let id = broker.lane_of.len() as u64;
                    broker.lane_of.insert(id, lane);
                    broker.order.push(id, Lane(lane), OPEN, broker.now);
                }
                SingleStep::Ack(which) if !broker.out.is_empty() => broker.ack(which),
                SingleStep::Return(which, pause) if !broker.out.is_empty() => {
                    broker.give_back(which, pause);
                }
                SingleStep::Ack(_) | SingleStep::Return(..) => {}
                SingleStep::Reset => {
                    let requeued = broker.order.reset(Pace::SlowStart, broker.now);
                    prop_assert_eq!(requeued, broker.out.len() as u64);
                    broker.out.clear();
                }
                SingleStep::Send(room) => {
                    broker.take(room)?;
                }
                SingleStep::Wait(millis) => broker.now += Duration::from_millis(millis),
            }
        }
        broker.finish()?;
    }
}
