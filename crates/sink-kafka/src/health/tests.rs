//! Tests how `ProducerHealth` judges stalled partitions and failed lookups, and when it requests
//! new producers.
//!
//! `on_stall` takes a partition's leader, how long the partition has waited, and the time.
//! `on_window_full` hastens the replacement of the producers, but must do so only if a leader
//! hangs.

use super::*;

const LEADER: i32 = 1;
const OTHER_LEADER: i32 = 2;
/// The client's `socket.timeout.ms`. It lies between `STALL_TIMEOUT` and `PROGRESS_TIMEOUT`, so
/// that the tests can tell all three apart.
const SOCKET_TIMEOUT_SECONDS: u64 = 18;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns a new `ProducerHealth`, and a function that converts seconds since the start into an
/// instant.
fn start() -> (ProducerHealth, impl Fn(u64) -> Instant) {
    let start = Instant::now();
    (ProducerHealth::new(seconds(SOCKET_TIMEOUT_SECONDS)), move |count| start + seconds(count))
}

#[test]
fn throttling_excuses_only_the_stalls_of_the_throttling_leader() {
    let (mut health, at) = start();
    let throttled_until = at(100);
    health.on_throttled(LEADER, throttled_until);
    assert_eq!(health.on_stall(LEADER, seconds(90), at(90)), StallVerdict::Slow);
    health.on_window_full(at(90));
    assert_eq!(health.replacement(), None);

    // A lookup that times out is no sign of an outage if throttling has delayed it. That is
    // possible only if the lookup shared the producer's connection.
    let lookup_timeout = seconds(5);
    for used_producer in [true, false] {
        let is_explained = health.explains_lookup_timeout(lookup_timeout, used_producer, at(90));
        assert_eq!(is_explained, used_producer);
    }

    // Another leader is not excused, and neither is this one 10 s after its throttling has ended.
    assert_eq!(health.on_stall(OTHER_LEADER, seconds(10), at(90)), StallVerdict::Hanging);
    assert_eq!(health.on_stall(LEADER, seconds(110), at(110)), StallVerdict::Hanging);
}

#[test]
fn the_producer_is_not_replaced_while_the_leader_acknowledges_other_partitions() {
    let (mut health, at) = start();
    // A partition counts as starved once it has waited for `PROGRESS_TIMEOUT`.
    for (time, verdict) in [(30, StallVerdict::Slow), (300, StallVerdict::Starved)] {
        // The partition has waited since the start, but its leader acknowledged another partition
        // two seconds ago.
        health.on_acknowledged(LEADER, at(time - 2));
        assert_eq!(health.on_stall(LEADER, seconds(time), at(time)), verdict);
        health.on_window_full(at(time));
        assert_eq!(health.replacement(), None);
    }
}

#[test]
fn a_silent_leader_times_out_sooner_if_the_window_is_full() {
    // With a full window, the socket timeout applies, and otherwise `PROGRESS_TIMEOUT`.
    for (is_full, timeout) in [(true, SOCKET_TIMEOUT_SECONDS), (false, 60)] {
        let (mut health, at) = start();
        // The stall is reported every second, from when the leader counts as hanging
        // (`STALL_TIMEOUT`) until a replacement is requested.
        let replaced_at = (10..).find(|time| {
            health.on_stall(LEADER, seconds(*time), at(*time));
            if is_full {
                health.on_window_full(at(*time));
            }
            health.replacement() == Some(Replacement::TimedOut)
        });
        assert_eq!(replaced_at, Some(timeout));

        // The old stall does not count against the new producers, which start without suspects.
        let events_of_rejected_batches = 0;
        health.on_replaced(events_of_rejected_batches, at(60));
        health.on_window_full(at(99));
        assert_eq!(health.replacement(), None);
    }
}

/// After a failed lookup, the sink tests the brokers with a new client. If they answer that one,
/// the producer is at fault.
#[test]
fn failed_lookups_replace_the_producer_only_if_brokers_answer_another_client() {
    let (mut health, at) = start();
    // The cluster counts as unreachable after lookups have failed for `UNREACHABLE_AFTER`.
    let other_client_answered = false;
    health.on_lookup_failed(other_client_answered, at(0));
    assert!(!health.is_unreachable(at(9)) && health.is_unreachable(at(10)));

    // The producer is replaced after brokers have answered another client for
    // `DISCONNECTED_TIMEOUT`.
    let other_client_answered = true;
    health.on_lookup_failed(other_client_answered, at(100));
    assert_eq!(health.replacement(), None);
    health.on_lookup_failed(other_client_answered, at(115));
    assert_eq!(health.replacement(), Some(Replacement::Disconnected));

    let was_unreachable = health.on_lookup_answered();
    assert!(was_unreachable && health.is_available());
}

#[test]
fn after_the_relay_withdraws_its_events_none_is_accepted_until_a_broker_answers() {
    let (mut health, _) = start();
    health.on_withdrawal();
    // `resume` returns whether it has resumed the sink.
    assert!(!health.resume() && !health.accepts_events());
    health.on_lookup_answered();
    assert!(health.resume() && health.accepts_events());
}

/// `on_suspects` takes how many suspects remain and whether any of their partitions has an event in
/// flight, and returns whether isolation is over.
#[test]
fn isolation_ends_without_suspects_or_progress() {
    let initial_suspects = 5;
    for (suspects, is_in_flight, time, is_over) in [
        // Every suspect has an outcome.
        (0, true, 0, true),
        // Nothing has been in flight for a second, so the relay must have parked the suspects.
        (5, false, 1, true),
        // No suspect was cleared in 60 s.
        (5, true, 60, true),
        // One suspect was cleared, so the search continues.
        (4, true, 60, false),
    ] {
        let (mut health, at) = start();
        // New producers begin with isolation if there are suspects.
        health.on_replaced(initial_suspects, at(0));
        assert_eq!(health.pace(), Pace::OneByOne);
        assert_eq!(health.on_suspects(suspects, is_in_flight, at(time)), is_over);
    }
}

/// `on_unexplained_failure` returns how many such failures directly preceded this one, which
/// determines the backoff before new producers are created.
#[test]
fn an_acknowledgement_resets_the_backoff() {
    let (mut health, _) = start();
    // Each failure comes with the sink's total of acknowledged events, which rises before the last
    // one.
    let acknowledged_totals = [7, 7, 7, 8];
    let backoff_steps = acknowledged_totals.map(|total| health.on_unexplained_failure(total));
    assert_eq!(backoff_steps, [0, 1, 2, 0]);
}
