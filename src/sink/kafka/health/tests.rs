use super::*;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn start() -> (ProducerHealth, impl Fn(u64) -> Instant) {
    let start = Instant::now();
    (ProducerHealth::new(seconds(18)), move |count| start + seconds(count))
}

#[test]
fn a_throttling_leader_keeps_the_producer_and_hides_no_other() {
    let (mut health, at) = start();
    health.on_throttled(1, at(100));
    assert_eq!(health.on_stall(1, seconds(90), at(90)), StallVerdict::Slow);
    health.on_window_full(at(90));
    assert_eq!(health.replacement(), None);
    assert_eq!(
        [true, false].map(|it| health.explains_lookup_timeout(seconds(5), it, at(90))),
        [true, false]
    );
    assert_eq!(health.on_stall(2, seconds(10), at(90)), StallVerdict::Hanging);
    assert_eq!(health.on_stall(1, seconds(110), at(110)), StallVerdict::Hanging);
}

#[test]
fn a_leader_that_acknowledges_other_partitions_keeps_the_producer() {
    let (mut health, at) = start();
    for (time, verdict) in [(30, StallVerdict::Slow), (300, StallVerdict::Starved)] {
        health.on_acknowledged(1, at(time - 2));
        assert_eq!(health.on_stall(1, seconds(time), at(time)), verdict);
        health.on_window_full(at(time));
        assert_eq!(health.replacement(), None);
    }
}

#[test]
fn a_silent_leader_times_out_sooner_if_the_window_is_full() {
    for (is_full, timeout) in [(true, 18), (false, 60)] {
        let (mut health, at) = start();
        let replaced = (10..).find(|time| {
            health.on_stall(1, seconds(*time), at(*time));
            if is_full {
                health.on_window_full(at(*time));
            }
            health.replacement() == Some(Replacement::TimedOut)
        });
        assert_eq!(replaced, Some(timeout));
        health.on_replaced(0, at(60));
        health.on_window_full(at(99));
        assert_eq!(health.replacement(), None);
    }
}

#[test]
fn an_unreachable_cluster_costs_the_producer_only_if_it_answers_others() {
    let (mut health, at) = start();
    health.on_lookup_failed(false, at(0));
    assert!(!health.is_unreachable(at(9)) && health.is_unreachable(at(10)));
    health.on_lookup_failed(true, at(100));
    assert_eq!(health.replacement(), None);
    health.on_lookup_failed(true, at(115));
    assert_eq!(health.replacement(), Some(Replacement::Disconnected));
    assert!(health.on_lookup_answered() && health.is_available());
}

#[test]
fn a_withdrawal_lasts_until_a_broker_answers() {
    let (mut health, _) = start();
    health.on_withdrawal();
    assert!(!health.resume() && !health.accepts_events());
    health.on_lookup_answered();
    assert!(health.resume() && health.accepts_events());
}

#[test]
fn isolation_ends_without_suspects_or_progress() {
    for (suspects, is_in_flight, time, is_over) in
        [(0, true, 0, true), (5, false, 1, true), (5, true, 60, true), (4, true, 60, false)]
    {
        let (mut health, at) = start();
        health.on_replaced(5, at(0));
        assert_eq!(health.pace(), Pace::OneByOne);
        assert_eq!(health.on_suspects(suspects, is_in_flight, at(time)), is_over);
    }
}

#[test]
fn an_acknowledgement_resets_the_backoff() {
    let (mut health, _) = start();
    assert_eq!([7, 7, 7, 8].map(|it| health.on_unexplained_failure(it)), [0, 1, 2, 0]);
}
