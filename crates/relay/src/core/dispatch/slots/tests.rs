//! Tests how a sink's request slots are shared among its destinations. These are the URL paths of
//! an HTTP sink, or the queue of a sink that sends batches.

use std::ops::Range;

use super::*;

// The values of the `is_probe` argument.
const FIRST_ATTEMPT: bool = false;
const PROBE: bool = true;

/// Queues one delivery to `path` for each of the `ids`.
fn push(slots: &mut RequestSlots, ids: Range<u64>, path: &str, is_probe: bool) {
    // The HTTP sink represents a URL path as a `Topic`.
    ids.for_each(|id| slots.push(DeliveryId(id), &Destination::Topic(path.into()), is_probe));
}

/// Starts every request that gets a slot, and returns their IDs in order.
fn start_all(slots: &mut RequestSlots, now: Instant) -> Vec<u64> {
    let mut started = Vec::new();
    // Returning `true` tells `start_next` that the request was sent, so that it takes a slot.
    let mut send = |DeliveryId(id)| {
        started.push(id);
        true
    };
    while slots.start_next(now, &mut send) {}
    started
}

/// Starts every request that gets a slot, and fails each one as an overload.
fn fail_all(slots: &mut RequestSlots, failure: &Failure, now: Instant) {
    for id in start_all(slots, now) {
        slots.finish(DeliveryId(id), LoadSignal::Overloaded(failure), now);
    }
}

#[test]
fn destinations_take_turns_and_leave_the_last_slot_to_an_idle_one() {
    let mut slots = RequestSlots::new(5);
    let now = Instant::now();
    push(&mut slots, 0..10, "/a", FIRST_ATTEMPT);
    push(&mut slots, 10..20, "/b", FIRST_ATTEMPT);
    // Only four of the five slots are used. The last is kept for a destination with nothing in
    // flight, such as `/c`.
    assert_eq!(start_all(&mut slots, now), [0, 10, 1, 11]);
    push(&mut slots, 20..30, "/c", FIRST_ATTEMPT);
    assert_eq!(start_all(&mut slots, now), [20]);
}

#[test]
fn timeouts_lower_only_the_limit_of_their_destination() {
    let mut slots = RequestSlots::new(32);
    let now = Instant::now();
    push(&mut slots, 0..100, "/hangs", FIRST_ATTEMPT);
    // `unacknowledged` marks the failure as a request that was sent but never answered.
    let timeout = Failure::transient("silent").unacknowledged();
    fail_all(&mut slots, &timeout, now);
    // Deliveries 0 to 31 have timed out, which limits their destination to one request.
    assert_eq!(start_all(&mut slots, now), [32]);

    // Of the 32 slots, delivery 32 has one, and one is kept for an idle destination. `/works` gets
    // all the others.
    push(&mut slots, 100..200, "/works", FIRST_ATTEMPT);
    assert_eq!(start_all(&mut slots, now).len(), 30);
}

#[test]
fn probes_leave_half_of_the_slots_to_first_attempts() {
    let mut slots = RequestSlots::new(4);
    let now = Instant::now();
    push(&mut slots, 0..10, "/", PROBE);
    assert_eq!(start_all(&mut slots, now), [0, 1]);
    push(&mut slots, 10..20, "/", FIRST_ATTEMPT);
    // With only one destination, the last slot is not kept for another.
    assert_eq!(start_all(&mut slots, now), [10, 11]);
}

#[test]
fn retry_after_delays_the_sink_only_if_no_destination_succeeds() {
    // A `Retry-After` delays the whole sink once eight destinations have failed with no success in
    // between. Twenty failures on one path delay only that path, whereas one failure on each of
    // 20 paths delays the sink.
    for (paths, is_delayed) in [(1, false), (20, true)] {
        let mut slots = RequestSlots::new(32);
        let now = Instant::now();
        let delay = Duration::from_secs(30);
        for id in 0..20 {
            push(&mut slots, id..id + 1, &format!("/{}", id % paths), FIRST_ATTEMPT);
        }
        fail_all(&mut slots, &Failure::transient("busy").with_retry_after(delay), now);

        // Delivery 20 is for a path that has failed. Delivery 21 is for a new path, so only a
        // delayed sink delays it.
        push(&mut slots, 20..21, "/0", FIRST_ATTEMPT);
        push(&mut slots, 21..22, "/other", FIRST_ATTEMPT);
        let expected = if is_delayed { Vec::new() } else { vec![21] };
        assert_eq!(start_all(&mut slots, now), expected);
        assert_eq!(slots.next_due(), Some(now + delay));
        assert_eq!(start_all(&mut slots, now + delay)[0], 20);
    }
}

#[test]
fn memory_is_bounded_if_every_event_has_its_own_path() {
    let mut slots = RequestSlots::new(4);
    let mut now = Instant::now();
    for id in 0..3 * MAX_IDLE_DESTINATIONS as u64 {
        // Overloads add a short delay between the sink's requests. A second outlasts it, so that
        // each request starts.
        now += Duration::from_secs(1);
        push(&mut slots, id..id + 1, &format!("/{id}"), FIRST_ATTEMPT);
        fail_all(&mut slots, &Failure::transient("busy"), now);
    }
    assert!(slots.destinations.len() <= MAX_IDLE_DESTINATIONS);
}

#[test]
fn a_hanging_probe_takes_the_only_slot_half_of_the_time() {
    let mut slots = RequestSlots::new(1);
    let now = Instant::now();
    let timeout = Duration::from_secs(15);
    push(&mut slots, 0..2, "/hangs", PROBE);
    assert_eq!(start_all(&mut slots, now), [0]);
    slots.finish(DeliveryId(0), LoadSignal::Inconclusive, now + timeout);
    // The failed probe occupied the slot for 15 s, so the slot is now kept free for healthy events
    // for another 15 s.
    assert!(start_all(&mut slots, now + timeout).is_empty());
    assert_eq!(start_all(&mut slots, now + 2 * timeout), [1]);
}

#[test]
fn the_limits_adapt_to_a_rate_limit_with_one_path_or_a_path_per_event() {
    let requests = [1, 1000].map(requests_under_a_rate_limit);
    // The 1,000 events need fewer than 500 retries.
    assert!(requests.iter().all(|it| *it < 1500), "{requests:?}");
}

/// Counts the requests that deliver 1,000 events over this many paths, to a receiver that accepts
/// one request per 50 ms.
fn requests_under_a_rate_limit(paths: u64) -> u32 {
    let mut slots = RequestSlots::new(32);
    let mut now = Instant::now();
    let busy = Failure::transient("busy");
    for id in 0..1000 {
        push(&mut slots, id..id + 1, &format!("/{}", id % paths), FIRST_ATTEMPT);
    }

    let mut attempts = vec![0; 1000];
    let mut accepts_at = now;
    let has_queued_deliveries = |slots: &RequestSlots| !slots.turns.is_empty();
    while has_queued_deliveries(&slots) {
        now += Duration::from_millis(1);
        for id in start_all(&mut slots, now) {
            attempts[id as usize] += 1;
            if now >= accepts_at {
                accepts_at = now + Duration::from_millis(50);
                slots.finish(DeliveryId(id), LoadSignal::Answered, now);
                continue;
            }
            let signal = if attempts[id as usize] == 1 {
                LoadSignal::Overloaded(&busy)
            } else {
                LoadSignal::RepeatedFailure(&busy)
            };
            slots.finish(DeliveryId(id), signal, now);
            push(&mut slots, id..id + 1, &format!("/{}", id % paths), PROBE);
        }
    }
    attempts.iter().sum()
}

#[test]
fn a_failed_batch_halves_the_limit_once_and_leaves_at_least_one_full_batch() {
    // Up to 40 events may be in flight, in batches of 10. In each round, the first batch times out,
    // and the other batches say nothing about the receiver's load.
    let mut slots = RequestSlots::for_batches(40, 10);
    let now = Instant::now();
    let timeout = Failure::transient("silent").unacknowledged();
    push(&mut slots, 0..100, "queue", FIRST_ATTEMPT);
    for expected_events in [40, 20, 10, 10] {
        let ids = Vec::from_iter(start_all(&mut slots, now).into_iter().map(DeliveryId));
        assert_eq!(ids.len(), expected_events);
        slots.finish_batch(&ids[..10], LoadSignal::Overloaded(&timeout), now);
        slots.finish_batch(&ids[10..], LoadSignal::Inconclusive, now);
    }
}

#[test]
fn probes_go_alone_after_a_failed_probe_until_one_succeeds() {
    // There is one slot, for a batch of up to three events.
    let mut slots = RequestSlots::for_batches(3, 3);
    let now = Instant::now();
    push(&mut slots, 0..10, "queue", PROBE);
    assert_eq!(start_all(&mut slots, now), [0, 1, 2]);
    slots.finish_batch(&[0, 1, 2].map(DeliveryId), LoadSignal::Inconclusive, now);
    assert_eq!(start_all(&mut slots, now), [3]);
    slots.finish(DeliveryId(3), LoadSignal::Answered, now);
    assert_eq!(start_all(&mut slots, now), [4, 5, 6]);
}

#[test]
fn a_shared_quota_slows_down_the_other_destinations_too() {
    // If only `/a` is throttled, the sink keeps its 32 slots. If the throttling concerns the whole
    // sink, they are halved to 16.
    for (scope, expected_requests) in [(FailureScope::Destination, 31), (FailureScope::Sink, 15)] {
        let mut slots = RequestSlots::new(32);
        let now = Instant::now();
        let throttled =
            Failure::transient("busy").with_kind(FailureKind::Throttled).with_scope(scope);
        push(&mut slots, 0..1, "/a", FIRST_ATTEMPT);
        fail_all(&mut slots, &throttled, now);

        // One slot is kept for an idle destination.
        push(&mut slots, 1..100, "/b", FIRST_ATTEMPT);
        assert_eq!(start_all(&mut slots, now).len(), expected_requests);
    }
}
