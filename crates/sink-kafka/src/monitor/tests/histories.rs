//! Checks the monitor's invariants on random histories of faults.
//!
//! The simulated topic has two partitions, and `fixture.leaders` holds the broker ID of each one's
//! leader. Whatever has happened, both must accept events once the cluster is healthy again, and
//! nothing may remain reported as blocked. `fixture.send(partition)` offers one event, and returns
//! whether the partition has accepted it.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::fixture::{MonitorFixture, NO_LEADER};
use crate::pool::ClusterState;

#[test]
fn the_monitor_recovers_from_any_history_of_faults() {
    for seed in 0..100 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut fixture = MonitorFixture::with_open_partitions(2);
        // With several producers, the monitor has an additional timeout for overdue partitions, so
        // cover both cases.
        fixture.client.has_several_producers = random.random_bool(0.5);

        // Apply 30 random changes, up to 30 s apart.
        for _ in 0..30 {
            apply_random_change(&mut fixture, &mut random);
            for _ in 0..random.random_range(0..30_u32) {
                run_checked_second(&mut fixture, seed);
            }
        }

        // Repair the cluster, and keep sending for longer than the monitor's longest backoff.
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

fn apply_random_change(fixture: &mut MonitorFixture, random: &mut SmallRng) {
    let partition = random.random_range(0..2_u32);
    match random.random_range(0..9_u32) {
        0 => fixture.is_reachable = random.random_bool(0.6),
        // This deletes the topic.
        1 => fixture.leaders.clear(),
        2 => fixture.leaders = vec![1, NO_LEADER],
        3 => fixture.leaders = vec![1, 2],
        // A full window makes the monitor time out a silent leader sooner.
        4 => fixture.monitor.on_window_full(),
        5 | 6 => fixture.acknowledge(partition),
        _ => {
            fixture.send(partition);
        }
    }
}

/// Runs for one second, and asserts that the relay is told whenever a partition starts to accept
/// events, and that a partition which accepts none has none in flight.
fn run_checked_second(fixture: &mut MonitorFixture, seed: u64) {
    let was_open = [0, 1].map(|partition| fixture.topic.lock().accepts_events(partition));
    fixture.run_seconds(1);
    let updates = fixture.take_updates();
    // "announced" tells the relay that the whole topic accepts events again, and "relane" that one
    // partition does.
    let is_announced = updates.iter().any(|it| it == "announced" || it == "relane");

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
