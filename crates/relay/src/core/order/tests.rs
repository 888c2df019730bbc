//! Tests that a sink's delivery queue keeps each lane in order, with examples and with generated
//! histories.
//!
//! `reset` returns the number of deliveries that were in flight, and `next_due` is the end of the
//! earliest backoff of a lane.
//!
//! The events are numbers. Most tests push them from 0 upwards, so that each equals its delivery
//! ID.
//!
//! The submodule `partitions` tests the order of a key's events when a topic's partition count
//! changes.

mod partitions;

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::window::Window;
use proptest::prelude::*;

use super::lane::SLOW_START_AFTER_IDLE;
use super::*;

const LANE: Lane = Lane(1);
const OTHER_LANE: Lane = Lane(2);

// The states of a lane, for `push` and `reassign_lane`.
const OPEN: bool = true;
const CLOSED: bool = false;
// The outcomes of a delivery, for `end_delivery`.
const ACKNOWLEDGED: bool = true;
const UNACKNOWLEDGED: bool = false;

/// Returns an empty queue whose lanes use slow start, and the current time.
fn slow_start_queue() -> (DeliveryQueue<u64>, Instant) {
    (DeliveryQueue::new(LaneLimit::SlowStart), Instant::now())
}

/// Sends every delivery that is ready, and returns their events.
fn send_ready(order: &mut DeliveryQueue<u64>) -> Vec<u64> {
    let mut sent = Vec::new();
    while let Some((_, _, event)) = order.peek_ready() {
        sent.push(*event);
        order.record_next_sent();
    }
    sent
}

#[test]
fn a_lane_awaits_its_lookup_through_pushes_and_resets_until_it_is_reassigned() {
    let (mut order, now) = slow_start_queue();
    order.push(0, LANE, OPEN, now);
    order.await_lookup(LANE);
    order.push(1, LANE, OPEN, now);
    order.push(2, LANE, OPEN, now);
    order.push(3, OTHER_LANE, OPEN, now);
    order.reset(Pace::Normal, now);
    assert_eq!(send_ready(&mut order), [3]);

    order.reassign_lane(LANE, now, |_| (LANE, OPEN));
    assert_eq!(order.end_next_unsent(now).map(|delivery| delivery.event), Some(0));
    assert_eq!(send_ready(&mut order), [1], "the lane is still in its slow start");
}

#[test]
fn an_abandoned_request_holds_its_lane_until_it_is_answered_or_would_have_timed_out() {
    for is_cancelled in [false, true] {
        let now = Instant::now();
        let times_out_at = now + Duration::from_secs(15);
        let mut order = DeliveryQueue::new(LaneLimit::Fixed(1));
        let abandoned = order.push(0, LANE, OPEN, now);
        assert_eq!(send_ready(&mut order), [0]);
        order.hold_lane(abandoned, times_out_at);

        // The next session reads the event again, and one of another key.
        order.clear();
        order.push(0, LANE, OPEN, now);
        order.push(1, OTHER_LANE, OPEN, now);
        if is_cancelled {
            order.reset(Pace::Normal, now);
        }
        order.resume_due_lanes(now);
        assert_eq!(send_ready(&mut order), [1]);
        assert_eq!(order.next_due(), is_cancelled.then_some(times_out_at));

        order.resume_due_lanes(times_out_at);
        if !is_cancelled {
            assert!(send_ready(&mut order).is_empty(), "the sink still has the request");
            order.release_hold(abandoned, times_out_at);
        }
        assert_eq!(send_ready(&mut order), [0]);
    }
}

#[test]
fn a_lane_sends_one_event_until_its_first_ack() {
    let (mut order, now) = slow_start_queue();
    for id in 0..4 {
        order.push(id, LANE, OPEN, now);
    }
    order.push(4, OTHER_LANE, OPEN, now);
    assert_eq!(send_ready(&mut order), [0, 4]);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send_ready(&mut order), [1, 2, 3]);
}

#[test]
fn grouping_by_lane_keeps_the_order_within_each() {
    let mut order = DeliveryQueue::new(LaneLimit::Unlimited);
    let now = Instant::now();
    for id in 0..60 {
        order.push(id, Lane(id % 2), OPEN, now);
    }
    order.sort_ready_by_lane();
    let sorted: Vec<u64> = (0..60).step_by(2).chain((1..60).step_by(2)).collect();
    assert_eq!(send_ready(&mut order), sorted);
}

#[test]
fn an_idle_lane_starts_slowly_again() {
    let (mut order, now) = slow_start_queue();
    order.push(0, LANE, OPEN, now);
    send_ready(&mut order);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    let later = now + SLOW_START_AFTER_IDLE;
    order.push(1, LANE, OPEN, later);
    order.push(2, LANE, OPEN, later);
    assert_eq!(send_ready(&mut order), [1]);
}

#[test]
fn a_reset_sends_the_outstanding_deliveries_again_in_order() {
    let (mut order, now) = slow_start_queue();
    for id in 0..4 {
        order.push(id, LANE, OPEN, now);
    }
    send_ready(&mut order);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send_ready(&mut order), [1, 2, 3]);
    order.end_delivery(DeliveryId(2), ACKNOWLEDGED, now);
    assert_eq!(order.reset(Pace::Normal, now), 2);
    // The reset restarts the slow start, so event 3 waits until event 1 is acknowledged.
    assert_eq!(send_ready(&mut order), [1]);
    order.end_delivery(DeliveryId(1), ACKNOWLEDGED, now);
    assert_eq!(send_ready(&mut order), [3]);
}

#[test]
fn the_one_by_one_pace_lasts_until_the_next_reset() {
    let (mut order, now) = slow_start_queue();
    for id in 0..4 {
        order.push(id, LANE, OPEN, now);
    }
    order.reset(Pace::OneByOne, now);
    assert_eq!(send_ready(&mut order), [0]);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send_ready(&mut order), [1]);
    order.end_delivery(DeliveryId(1), ACKNOWLEDGED, now);
    order.reset(Pace::Normal, now);
    assert_eq!(send_ready(&mut order), [2]);
    order.end_delivery(DeliveryId(2), ACKNOWLEDGED, now);
    order.push(4, LANE, OPEN, now);
    assert_eq!(send_ready(&mut order), [3, 4]);
}

/// Removes and returns those of the `wanted` events that are not in flight.
fn take(order: &mut DeliveryQueue<u64>, wanted: &[u64], now: Instant) -> Vec<u64> {
    order.take_if(now, |event, _| wanted.contains(event))
}

#[test]
fn a_lane_continues_after_some_of_its_events_are_removed() {
    let (mut order, now) = slow_start_queue();
    for id in 0..4 {
        order.push(id, LANE, OPEN, now);
    }
    assert_eq!(send_ready(&mut order), [0]);
    // Event 0 cannot be taken, because the sink has it in flight.
    assert_eq!(take(&mut order, &[0, 1, 3], now), [1, 3], "one is with the sink");
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send_ready(&mut order), [2]);
    order.end_delivery(DeliveryId(2), ACKNOWLEDGED, now);
    assert_eq!(order.outstanding_count(), 0);
}

#[test]
fn a_ready_delivery_can_be_removed() {
    let (mut order, now) = slow_start_queue();
    for id in 0..3 {
        order.push(id, LANE, OPEN, now);
    }
    send_ready(&mut order);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(order.peek_ready(), Some((DeliveryId(1), LANE, &1)));
    assert_eq!(take(&mut order, &[1], now), [1]);
    assert_eq!(send_ready(&mut order), [2]);
    assert_eq!(order.reset(Pace::Normal, now), 1);
    assert_eq!(send_ready(&mut order), [2]);
}

#[test]
fn take_if_tells_its_predicate_whether_the_lane_is_closed() {
    let (mut order, now) = slow_start_queue();
    order.push(0, LANE, CLOSED, now);
    order.push(1, OTHER_LANE, OPEN, now);
    assert_eq!(order.take_if(now, |_, is_closed| is_closed), [0]);
    assert_eq!(send_ready(&mut order), [1]);
}

#[test]
fn one_delivery_that_takes_long_does_not_make_the_queue_grow() {
    let (mut order, now) = slow_start_queue();
    order.push(0, OTHER_LANE, OPEN, now);
    send_ready(&mut order);
    for id in 1..100_000 {
        order.push(id, LANE, OPEN, now);
        send_ready(&mut order);
        order.end_delivery(DeliveryId(id), ACKNOWLEDGED, now);
        // `deliveries` has an entry for every ID from its oldest delivery to its newest, even for
        // ended ones. Event 0 is never acknowledged in this loop, so the queue must store
        // it separately once that range exceeds `MAX_ID_SPAN`.
        assert!(order.deliveries.len() <= MAX_ID_SPAN);
    }
    assert_eq!(order.events().collect::<Vec<_>>(), [&0]);
    assert_eq!(order.reset(Pace::Normal, now), 1);
    assert_eq!(send_ready(&mut order), [0]);
    assert_eq!(order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now).map(|it| it.event), Some(0));
    assert_eq!(order.outstanding_count(), 0);
}

#[test]
fn events_in_a_closed_lane_wait_until_they_are_reassigned() {
    let (mut order, now) = slow_start_queue();
    for id in 0..3 {
        order.push(id, LANE, CLOSED, now);
    }
    assert_eq!(send_ready(&mut order), [] as [u64; 0]);
    // Events 0 and 2 move to one new lane, and event 1 to another.
    order.reassign_lane(LANE, now, |event| (Lane(10 + event % 2), OPEN));
    assert_eq!(send_ready(&mut order), [0, 1]);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send_ready(&mut order), [2]);
}

#[test]
fn events_that_change_lanes_stay_ahead_of_later_ones() {
    for is_open in [false, true] {
        let (mut order, now) = slow_start_queue();
        for (id, lane) in (0..).zip([LANE, OTHER_LANE, LANE, OTHER_LANE]) {
            order.push(id, lane, is_open, now);
        }
        order.reassign_lane(LANE, now, |_| (OTHER_LANE, OPEN));
        assert_eq!(send_ready(&mut order), [0]);
        order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
        assert_eq!(send_ready(&mut order), [1, 2, 3]);
    }
}

#[test]
fn a_reopened_lane_resumes_in_order() {
    let (mut order, now) = slow_start_queue();
    order.push(0, LANE, CLOSED, now);
    order.push(1, LANE, CLOSED, now);
    // Reassigning the events to the lane that they are already in is how a lane is reopened.
    order.reassign_lane(LANE, now, |_| (LANE, OPEN));
    assert_eq!(send_ready(&mut order), [0]);
}

#[test]
fn delivery_ids_are_independent_of_the_events() {
    let (mut order, now) = slow_start_queue();
    let ids = [order.push(3, LANE, OPEN, now), order.push(7, OTHER_LANE, OPEN, now)];
    assert_eq!(ids, [DeliveryId(0), DeliveryId(1)]);
    assert_eq!(send_ready(&mut order), [3, 7]);
    assert_eq!(order.events().next(), Some(&3));
    let ended =
        ids.map(|id| order.end_delivery(id, ACKNOWLEDGED, now).map(|delivery| delivery.event));
    assert_eq!(ended, [Some(3), Some(7)]);
    assert_eq!(order.outstanding_count(), 0);
    assert!(order.deliveries.is_empty());
}

#[test]
fn a_window_reservation_is_freed_when_its_last_delivery_ends() {
    let window = Window::new(10 * 1024);
    let now = Instant::now();
    let mut order = DeliveryQueue::new(LaneLimit::Unlimited);
    // Deliveries 0 and 1 share one buffer of 1 KiB, and deliveries 2 and 3 share another.
    for _ in 0..2 {
        let reservation = window.try_reserve(1024).unwrap();
        order.push(reservation.clone(), LANE, OPEN, now);
        order.push(reservation, LANE, OPEN, now);
    }
    // The second buffer is freed first, because its deliveries end first.
    for (id, buffers_left) in [(2, 2), (3, 1), (1, 1), (0, 0)] {
        order.end_delivery(DeliveryId(id), ACKNOWLEDGED, now);
        assert_eq!(
            window.reserved_bytes(),
            buffers_left * 1024,
            "{id}: the second buffer goes before the first"
        );
    }
}

#[test]
fn reports_about_an_earlier_session_are_ignored() {
    let (mut order, now) = slow_start_queue();
    let earlier = order.push(3, LANE, OPEN, now);
    // The pace `OneByOne` survives `clear`, so the next session sends its events 3 and 4 one at a
    // time.
    order.reset(Pace::OneByOne, now);
    // Clearing the queue ends the session. Delivery IDs are not reused, so event 3 gets the ID 1
    // next.
    order.clear();
    for event in 3..5 {
        order.push(event, LANE, OPEN, now);
    }
    assert!(order.end_delivery(earlier, ACKNOWLEDGED, now).is_none());
    assert_eq!(send_ready(&mut order), [3]);
    order.end_delivery(DeliveryId(1), ACKNOWLEDGED, now);
    assert_eq!((send_ready(&mut order), order.outstanding_count()), (vec![4], 1));
}

/// Returns an empty queue whose lanes allow `limit` events in flight, and the current time.
fn fixed_limit_queue(limit: usize) -> (DeliveryQueue<u64>, Instant) {
    (DeliveryQueue::new(LaneLimit::Fixed(limit)), Instant::now())
}

const BACKOFF: Duration = Duration::from_secs(1);

#[test]
fn a_lane_with_a_limit_of_one_waits_for_each_ack() {
    let (mut order, now) = fixed_limit_queue(1);
    for id in 0..3 {
        order.push(id, LANE, OPEN, now);
    }
    order.push(3, OTHER_LANE, OPEN, now);
    assert_eq!(send_ready(&mut order), [0, 3]);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send_ready(&mut order), [1]);
}

#[test]
fn a_returned_delivery_delays_only_its_own_lane() {
    let (mut order, now) = fixed_limit_queue(1);
    for id in 0..2 {
        order.push(id, LANE, OPEN, now);
    }
    order.push(2, OTHER_LANE, OPEN, now);
    order.push(3, OTHER_LANE, OPEN, now);
    assert_eq!(send_ready(&mut order), [0, 2]);
    order.requeue(DeliveryId(0), now + BACKOFF);
    order.end_delivery(DeliveryId(2), ACKNOWLEDGED, now);
    assert_eq!(send_ready(&mut order), [3], "the other lane goes on");
    assert_eq!(order.next_due(), Some(now + BACKOFF));
    order.resume_due_lanes(now + BACKOFF / 2);
    assert_eq!(send_ready(&mut order), [] as [u64; 0]);
    order.resume_due_lanes(now + BACKOFF);
    // The returned event 0 is sent again before the later event 1 of its lane.
    assert_eq!(send_ready(&mut order), [0], "before what is later");
    assert_eq!(order.next_due(), None);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(send_ready(&mut order), [1]);
}

#[test]
fn the_count_of_failed_attempts_survives_a_reset() {
    let (mut order, now) = fixed_limit_queue(1);
    order.push(0, LANE, OPEN, now);
    for count in 1..=3 {
        assert_eq!(send_ready(&mut order), [0]);
        order.requeue(DeliveryId(0), now + BACKOFF);
        assert_eq!(order.get(DeliveryId(0)).unwrap().failed_attempts, count);
        order.resume_due_lanes(now + BACKOFF);
    }
    send_ready(&mut order);
    order.reset(Pace::Normal, now);
    assert_eq!(order.get(DeliveryId(0)).unwrap().failed_attempts, 3);
    // No delivery was ever given the ID 7.
    assert!(order.get(DeliveryId(7)).is_none());
}

#[test]
fn a_backoff_outlasts_a_reset() {
    let (mut order, now) = fixed_limit_queue(1);
    order.push(0, LANE, OPEN, now);
    order.push(1, LANE, OPEN, now);
    send_ready(&mut order);
    order.requeue(DeliveryId(0), now + BACKOFF);
    assert_eq!(order.reset(Pace::Normal, now), 0);
    assert_eq!(send_ready(&mut order), [] as [u64; 0]);
    order.resume_due_lanes(now + BACKOFF);
    assert_eq!(send_ready(&mut order), [0]);
}

#[test]
fn a_ready_delivery_waits_for_an_earlier_one_that_is_returned() {
    let (mut order, now) = fixed_limit_queue(2);
    for id in 0..5 {
        order.push(id, LANE, OPEN, now);
    }
    assert_eq!(send_ready(&mut order), [0, 1]);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    assert_eq!(order.peek_ready(), Some((DeliveryId(2), LANE, &2)));
    order.requeue(DeliveryId(1), now + BACKOFF);
    assert_eq!(order.peek_ready(), None);
    order.resume_due_lanes(now + BACKOFF);
    assert_eq!(send_ready(&mut order), [1, 2]);
}

#[test]
fn returned_deliveries_are_retried_in_their_original_order() {
    let (mut order, now) = fixed_limit_queue(2);
    for id in 0..3 {
        order.push(id, LANE, OPEN, now);
    }
    send_ready(&mut order);
    order.requeue(DeliveryId(1), now + BACKOFF);
    order.requeue(DeliveryId(0), now + BACKOFF / 2);
    assert_eq!(order.next_due(), Some(now + BACKOFF), "the longer backoff holds");
    order.resume_due_lanes(now + BACKOFF);
    assert_eq!(send_ready(&mut order), [0, 1]);
}

#[test]
fn a_skipped_delivery_leaves_no_backoff_behind() {
    let (mut order, now) = fixed_limit_queue(1);
    order.push(0, LANE, OPEN, now);
    send_ready(&mut order);
    order.requeue(DeliveryId(0), now + BACKOFF);
    // The delivery is removed during its backoff, as when an operator skips the event.
    order.end_delivery(DeliveryId(0), UNACKNOWLEDGED, now);
    order.resume_due_lanes(now + BACKOFF);
    assert!(order.lanes.is_empty() && order.backoff_ends.is_empty());
}

#[test]
fn empty_lanes_with_a_fixed_limit_are_forgotten() {
    let (mut order, now) = fixed_limit_queue(1);
    // Each event has its own lane, and only the latest 100 events are unsettled.
    for id in 0..100_000 {
        order.push(id, Lane(id), OPEN, now);
        if id >= 100 {
            send_ready(&mut order);
            order.end_delivery(DeliveryId(id - 100), ACKNOWLEDGED, now);
        }
        assert!(order.lanes.len() <= 101);
    }
}

#[test]
fn an_empty_slow_start_lane_remembers_its_first_ack() {
    let (mut order, now) = slow_start_queue();
    order.push(0, LANE, OPEN, now);
    send_ready(&mut order);
    order.end_delivery(DeliveryId(0), ACKNOWLEDGED, now);
    order.push(1, LANE, OPEN, now);
    order.push(2, LANE, OPEN, now);
    assert_eq!(send_ready(&mut order), [1, 2], "it had its first ack");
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
    if one_by_one { Pace::OneByOne } else { Pace::Normal }
}

proptest! {
    /// The broker acknowledges in any order, and the sink resets at any time. An event must be sent
    /// only when all earlier ones of its lane have ended or are in flight. A lane without an
    /// acknowledgement must have at most one event in flight. In the end, every event must be
    /// settled.
    #[test]
    fn a_lane_never_overtakes_itself(steps in prop::collection::vec(step(), 0..200)) {
        let (mut order, now) = slow_start_queue();
        // The number of the next event to push.
        let mut next = 0;
        let mut lane_of = BTreeMap::new();
        let mut ended = std::collections::BTreeSet::new();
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
                    ended.insert(id);
                    acknowledged_lanes.insert(lane_of[&id]);
                    order.end_delivery(DeliveryId(id), ACKNOWLEDGED, now);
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
                    ended.insert(id);
                    acknowledged_lanes.insert(lane_of[&id]);
                    order.end_delivery(DeliveryId(id), ACKNOWLEDGED, now);
                }
            }
            for id in send_ready(&mut order) {
                let lane = lane_of[&id];
                let earlier = lane_of.iter().filter(|(other, its_lane)| **other < id && **its_lane == lane);
                for (other, _) in earlier {
                    prop_assert!(ended.contains(other) || in_flight.contains(other), "{other} < {id}");
                }
                let in_flight_in_lane = in_flight.iter().filter(|other| lane_of[other] == lane).count();
                // A lane is "cold" from the start or a reset until its next acknowledgement.
                if !acknowledged_lanes.contains(&lane) {
                    prop_assert_eq!(in_flight_in_lane, 0, "a second one in a cold lane");
                }
                in_flight.push(id);
            }
        }
        prop_assert_eq!(ended.len() as u64, next);
        prop_assert_eq!(order.outstanding_count(), 0);
    }
}

/// One step of a generated history for lanes with a fixed limit.
#[derive(Clone, Debug)]
enum FixedLimitStep {
    /// An event is queued in this lane.
    Push(u64),
    /// The delivery at this index, modulo the number in flight, is acknowledged.
    Ack(usize),
    /// A delivery, chosen as for `Ack`, fails and delays its lane for this many milliseconds.
    Return(usize, u64),
    /// The connection is lost.
    Reset,
    /// The sink takes up to this many deliveries.
    Send(usize),
    /// This many milliseconds pass.
    Wait(u64),
}

fn fixed_limit_step() -> impl Strategy<Value = FixedLimitStep> {
    prop_oneof![
        4 => (0u64..4).prop_map(FixedLimitStep::Push),
        3 => any::<usize>().prop_map(FixedLimitStep::Ack),
        3 => (any::<usize>(), 1u64..50).prop_map(|(which, backoff)| FixedLimitStep::Return(which, backoff)),
        1 => Just(FixedLimitStep::Reset),
        3 => (0usize..4).prop_map(FixedLimitStep::Send),
        3 => (0u64..30).prop_map(FixedLimitStep::Wait),
    ]
}

/// A model of a broker that can fail individual deliveries, together with the queue under test.
struct Broker {
    order: DeliveryQueue<u64>,
    now: Instant,
    /// The most events that one lane may have in flight.
    limit: usize,
    /// The lane of each event that was pushed.
    lane_of: BTreeMap<u64, u64>,
    ended: std::collections::BTreeSet<u64>,
    in_flight: Vec<u64>,
    /// The end of each lane's latest backoff.
    backoff_end: BTreeMap<u64, Instant>,
}

impl Broker {
    fn new(limit: usize) -> Self {
        let (order, now) = fixed_limit_queue(limit);
        Self {
            order,
            now,
            limit,
            lane_of: BTreeMap::new(),
            ended: BTreeSet::new(),
            in_flight: Vec::new(),
            backoff_end: BTreeMap::new(),
        }
    }

    /// Acknowledges the delivery at the index `which`, modulo the number in flight.
    fn ack(&mut self, which: usize) {
        let id = self.in_flight.remove(which % self.in_flight.len());
        self.ended.insert(id);
        self.order.end_delivery(DeliveryId(id), ACKNOWLEDGED, self.now);
    }

    /// Returns a delivery as failed, which delays its lane. It is chosen as in [`Self::ack`].
    fn nack(&mut self, which: usize, backoff_ms: u64) {
        let id = self.in_flight.remove(which % self.in_flight.len());
        let until = self.now + Duration::from_millis(backoff_ms);
        let due = self.backoff_end.entry(self.lane_of[&id]).or_insert(until);
        *due = until.max(*due);
        self.order.requeue(DeliveryId(id), until);
    }

    /// Receives up to `room` deliveries, and checks each against its lane's backoff, limit and
    /// order. Returns their number.
    fn receive(&mut self, room: usize) -> Result<usize, TestCaseError> {
        self.order.resume_due_lanes(self.now);
        let mut taken = 0;
        while taken < room
            && let Some((DeliveryId(id), ..)) = self.order.peek_ready()
        {
            self.order.record_next_sent();
            let lane = self.lane_of[&id];
            let due = self.backoff_end.get(&lane).copied();
            prop_assert!(due.is_none_or(|due| due <= self.now), "{id} in a backoff");
            let in_flight_in_lane =
                self.in_flight.iter().filter(|other| self.lane_of[other] == lane).count();
            prop_assert!(in_flight_in_lane < self.limit, "{id} above the limit");
            let earlier =
                self.lane_of.iter().filter(|(other, its_lane)| **other < id && **its_lane == lane);
            for (other, _) in earlier {
                let ended = self.ended.contains(other);
                let is_pipelined = self.limit > 1 && self.in_flight.contains(other);
                prop_assert!(ended || is_pipelined, "{id} before {other}");
            }
            self.in_flight.push(id);
            taken += 1;
        }
        Ok(taken)
    }

    /// Receives and acknowledges all remaining events, and checks that the queue then keeps no
    /// state.
    fn finish(mut self) -> Result<(), TestCaseError> {
        loop {
            self.receive(usize::MAX)?;
            if !self.in_flight.is_empty() {
                self.ack(0);
                continue;
            }
            match self.order.next_due() {
                Some(due) => self.now = due,
                None => break,
            }
        }
        prop_assert_eq!(self.ended.len(), self.lane_of.len());
        prop_assert_eq!(self.order.outstanding_count(), 0);
        prop_assert!(self.order.deliveries.is_empty() && self.order.ready.is_empty());
        prop_assert!(self.order.lanes.is_empty() && self.order.backoff_ends.is_empty());
        Ok(())
    }
}

proptest! {
    /// The broker acknowledges and returns deliveries in any order, loses its connection and runs
    /// out of room. With a limit of one, an event must be sent only when all earlier ones of its
    /// lane have ended. No lane may exceed its limit or send during a backoff. In the end, every
    /// event must be acknowledged.
    #[test]
    fn a_returned_delivery_is_never_overtaken(
        limit in 1usize..4,
        steps in prop::collection::vec(fixed_limit_step(), 0..300),
    ) {
        let mut broker = Broker::new(limit);
        for step in steps {
            match step {
                FixedLimitStep::Push(lane) => {
                    let id = broker.lane_of.len() as u64;
                    broker.lane_of.insert(id, lane);
                    broker.order.push(id, Lane(lane), OPEN, broker.now);
                }
                FixedLimitStep::Ack(which) if !broker.in_flight.is_empty() => broker.ack(which),
                FixedLimitStep::Return(which, backoff) if !broker.in_flight.is_empty() => {
                    broker.nack(which, backoff);
                }
                FixedLimitStep::Ack(_) | FixedLimitStep::Return(..) => {}
                FixedLimitStep::Reset => {
                    let requeued = broker.order.reset(Pace::Normal, broker.now);
                    prop_assert_eq!(requeued, broker.in_flight.len() as u64);
                    broker.in_flight.clear();
                }
                FixedLimitStep::Send(room) => {
                    broker.receive(room)?;
                }
                FixedLimitStep::Wait(millis) => broker.now += Duration::from_millis(millis),
            }
        }
        broker.finish()?;
    }
}
