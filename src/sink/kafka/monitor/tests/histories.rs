//! Checks the monitor's invariants on random histories of faults.

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::fixture::MonitorFixture;
use crate::sink::kafka::pool::ClusterState;

#[test]
fn no_history_strands_an_event_or_leaves_a_block() {
    for seed in 0..100 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut fixture = MonitorFixture::open(2);
        fixture.client.has_several_producers = random.random_bool(0.5);
        for _ in 0..30 {
            change_something(&mut fixture, &mut random);
            for _ in 0..random.random_range(0..30_u32) {
                run_checked_second(&mut fixture, seed);
            }
        }

        fixture.is_reachable = true;
        fixture.leaders = vec![1, 2];
        for _ in 0..90 {
            for partition in 0..2 {
                fixture.send(partition);
                fixture.acknowledge(partition);
            }
            run_checked_second(&mut fixture, seed);
        }
        assert!(fixture.send(0) && fixture.send(1), "seed {seed}");
        assert!(fixture.blocked.is_empty(), "seed {seed}: {:?}", fixture.blocked);
        assert_eq!(fixture.cluster_state(), ClusterState::Healthy, "seed {seed}");
    }
}

fn change_something(fixture: &mut MonitorFixture, random: &mut SmallRng) {
    let partition = random.random_range(0..2_u32);
    match random.random_range(0..9_u32) {
        0 => fixture.is_reachable = random.random_bool(0.6),
        1 => fixture.leaders.clear(),
        2 => fixture.leaders = vec![1, -1],
        3 => fixture.leaders = vec![1, 2],
        4 => fixture.monitor.on_window_full(),
        5 | 6 => fixture.acknowledge(partition),
        _ => {
            fixture.send(partition);
        }
    }
}

fn run_checked_second(fixture: &mut MonitorFixture, seed: u64) {
    let was_open = [0, 1].map(|partition| fixture.topic.lock().accepts_events(partition));
    fixture.run(1);
    let reports = fixture.take_reports();
    let is_announced = reports.iter().any(|it| it == "announced" || it == "relane");

    let state = fixture.topic.lock();
    for (partition, was_open) in (0_u32..).zip(was_open) {
        let counters = state.partition_counters[partition as usize];
        if state.accepts_events(partition) {
            assert!(was_open || is_announced, "seed {seed}: a lane opened silently");
        } else {
            assert_eq!(
                counters.sent, counters.acked,
                "seed {seed}: a closed lane has events in flight"
            );
        }
    }
}
