use std::ops::Range;

use super::*;

fn push(slots: &mut RequestSlots, ids: Range<u64>, path: &str, is_probe: bool) {
    ids.for_each(|id| slots.push(DeliveryId(id), &Destination::Topic(path.into()), is_probe));
}

fn start_all(slots: &mut RequestSlots, now: Instant) -> Vec<u64> {
    let mut started = Vec::new();
    while slots.start(now, |id| {
        started.push(id.0);
        true
    }) {}
    started
}

fn fail_all(slots: &mut RequestSlots, failure: &Failure, now: Instant) {
    for id in start_all(slots, now) {
        slots.finish(DeliveryId(id), LoadSignal::Overloaded(failure), now);
    }
}

#[test]
fn destinations_take_turns_and_leave_the_last_slot_to_an_idle_one() {
    let mut slots = RequestSlots::new(5);
    let now = Instant::now();
    push(&mut slots, 0..10, "/a", false);
    push(&mut slots, 10..20, "/b", false);
    assert_eq!(start_all(&mut slots, now), [0, 10, 1, 11]);
    push(&mut slots, 20..30, "/c", false);
    assert_eq!(start_all(&mut slots, now), [20]);
}

#[test]
fn timeouts_lower_only_the_limit_of_their_destination() {
    let mut slots = RequestSlots::new(32);
    let now = Instant::now();
    push(&mut slots, 0..100, "/hangs", false);
    fail_all(&mut slots, &Failure::transient("silent").unconfirmed(), now);
    assert_eq!(start_all(&mut slots, now), [32]);
    push(&mut slots, 100..200, "/works", false);
    assert_eq!(start_all(&mut slots, now).len(), 30);
}

#[test]
fn probes_leave_half_of_the_slots_to_first_attempts() {
    let mut slots = RequestSlots::new(4);
    let now = Instant::now();
    push(&mut slots, 0..10, "/", true);
    assert_eq!(start_all(&mut slots, now), [0, 1]);
    push(&mut slots, 10..20, "/", false);
    assert_eq!(start_all(&mut slots, now), [10, 11]);
}

#[test]
fn retry_after_pauses_the_sink_only_if_no_destination_succeeds() {
    for (paths, is_paused) in [(1, false), (20, true)] {
        let mut slots = RequestSlots::new(32);
        let now = Instant::now();
        let pause = Duration::from_secs(30);
        (0..20).for_each(|id| push(&mut slots, id..id + 1, &format!("/{}", id % paths), false));
        fail_all(&mut slots, &Failure::transient("busy").with_retry_after(pause), now);
        push(&mut slots, 20..21, "/0", false);
        push(&mut slots, 21..22, "/other", false);
        assert_eq!(start_all(&mut slots, now), Vec::from_iter((!is_paused).then_some(21)));
        assert_eq!(slots.next_due(), Some(now + pause));
        assert_eq!(start_all(&mut slots, now + pause)[0], 20);
    }
}

#[test]
fn paths_with_ids_take_bounded_memory() {
    let mut slots = RequestSlots::new(4);
    let mut now = Instant::now();
    for id in 0..3 * MAX_IDLE as u64 {
        now += Duration::from_secs(1);
        push(&mut slots, id..id + 1, &format!("/{id}"), false);
        fail_all(&mut slots, &Failure::transient("busy"), now);
    }
    assert!(slots.destinations.len() <= MAX_IDLE);
}

#[test]
fn a_hanging_probe_takes_the_only_slot_half_of_the_time() {
    let mut slots = RequestSlots::new(1);
    let now = Instant::now();
    let timeout = Duration::from_secs(15);
    push(&mut slots, 0..2, "/hangs", true);
    assert_eq!(start_all(&mut slots, now), [0]);
    slots.finish(DeliveryId(0), LoadSignal::Nothing, now + timeout);
    assert!(start_all(&mut slots, now + timeout).is_empty());
    assert_eq!(start_all(&mut slots, now + 2 * timeout), [1]);
}

#[test]
fn a_rate_limit_is_found_for_one_path_and_for_paths_with_ids() {
    let requests = [1, 1000].map(requests_under_a_rate_limit);
    assert!(requests.iter().all(|it| *it < 1500), "{requests:?}");
}

fn requests_under_a_rate_limit(paths: u64) -> u32 {
    let mut slots = RequestSlots::new(32);
    let mut now = Instant::now();
    let busy = Failure::transient("busy");
    (0..1000).for_each(|id| push(&mut slots, id..id + 1, &format!("/{}", id % paths), false));
    let mut attempts = vec![0; 1000];
    let mut accepts_at = now;
    while !slots.turns.is_empty() {
        now += Duration::from_millis(1);
        for id in start_all(&mut slots, now) {
            attempts[id as usize] += 1;
            if now >= accepts_at {
                accepts_at = now + Duration::from_millis(50);
                slots.finish(DeliveryId(id), LoadSignal::Answered, now);
                continue;
            }
            let signal = if attempts[id as usize] == 1 {
                LoadSignal::Overloaded
            } else {
                LoadSignal::Repeated
            };
            slots.finish(DeliveryId(id), signal(&busy), now);
            push(&mut slots, id..id + 1, &format!("/{}", id % paths), true);
        }
    }
    attempts.iter().sum()
}
