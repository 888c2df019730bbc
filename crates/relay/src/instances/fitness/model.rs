//! Runs three [`FitnessTracker`]s against each other, with random faults, delays and deaths.
//!
//! Time advances in whole seconds. A set of faults is a bit mask, with one bit for each sink.

use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::tests::outage_of;
use super::{Fitness, FitnessTracker, Observation};
use crate::instances::{InstanceEntry, InstanceState};
use crate::ownership::Ownership;

const INSTANCES: usize = 3;
const SINKS: u8 = 2;
const CONFIG: &str = "same";
const RETEST_SECONDS: u64 = 5;
/// A test that finds a fault may have waited this long for a connection.
const MAX_TEST_SECONDS: u64 = 10;
const YIELD_SECONDS: u64 = 30;
const ENTRY_LIFETIME_SECONDS: u64 = 60;
/// This is enough for a dead instance's entry to expire, and for a handover to each other instance.
const SETTLING_SECONDS: u64 = 240;

#[derive(Clone, Copy, Debug)]
enum Change {
    /// The first value is the instance, and the second its new faults.
    OwnFaults(usize, u8),
    SharedFaults(u8),
    Death(usize),
    Restart(usize),
    /// The database ends the session, and every instance may take the stream.
    FreeStream,
}

#[derive(Default)]
struct Instance {
    tracker: FitnessTracker,
    faults: u8,
    died_at: Option<u64>,
    /// The time at which the running test ends, and the faults that it will report.
    test: Option<(u64, u8)>,
    next_test_at: u64,
    /// The entry that the others read, and the time at which it is next written.
    entry: Option<InstanceEntry>,
    next_write_at: u64,
}

struct World {
    instances: [Instance; INSTANCES],
    active: Option<usize>,
    free_since: u64,
    /// How often an active instance has made way.
    handovers: u32,
    start: Instant,
    second: u64,
    rng: StdRng,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            instances: Default::default(),
            active: None,
            free_since: 0,
            handovers: 0,
            start: Instant::now(),
            second: 0,
            rng: StdRng::seed_from_u64(seed),
        };
        world.run_for(RETEST_SECONDS);
        world
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::OwnFaults(index, faults) => self.instances[index].faults = faults,
            Change::SharedFaults(faults) => {
                for instance in &mut self.instances {
                    instance.faults = faults;
                }
            }
            Change::Death(index) | Change::Restart(index) => {
                if self.active == Some(index) {
                    self.free_stream();
                }
                let instance = &mut self.instances[index];
                if matches!(change, Change::Death(_)) {
                    instance.died_at.get_or_insert(self.second);
                } else {
                    *instance = Instance { faults: instance.faults, ..Instance::default() };
                }
            }
            Change::FreeStream => self.free_stream(),
        }
    }

    fn free_stream(&mut self) {
        self.active = None;
        self.free_since = self.second;
    }

    fn run_for(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second += 1;
            let first = self.rng.random_range(0..INSTANCES);
            for index in (first..INSTANCES).chain(0..first) {
                if self.instances[index].died_at.is_none() {
                    self.run_test(index);
                    self.decide(index);
                    self.write_entry(index);
                }
            }
        }
    }

    fn run_test(&mut self, index: usize) {
        let instance = &mut self.instances[index];
        let is_due = instance.tracker.needs_test && self.second >= instance.next_test_at;
        if is_due && instance.test.is_none() {
            let longest = if instance.faults == 0 { 1 } else { MAX_TEST_SECONDS };
            instance.test =
                Some((self.second + self.rng.random_range(0..=longest), instance.faults));
        }
        if let Some((_, faults)) = instance.test.take_if(|(ends_at, _)| self.second >= *ends_at) {
            let faults = sink_names(faults).iter().map(|sink| outage_of(sink)).collect();
            instance.tracker.record_test(faults);
            instance.next_test_at = self.second + RETEST_SECONDS;
        }
    }

    /// Lets the instance compare itself with the others, and then make way or take a free stream.
    fn decide(&mut self, index: usize) {
        let others = self.roster_of(index);
        let ownership = match self.active {
            Some(active) if active == index => Ownership::Owner,
            Some(_) => Ownership::Standby { holder: String::new() },
            None => Ownership::Unowned,
        };
        let now = self.start + Duration::from_secs(self.second);
        let Instance { tracker, faults, .. } = &mut self.instances[index];
        tracker.observe(Observation {
            others: &others,
            ownership: &ownership,
            down_sinks: &sink_names(*faults),
            now,
        });

        let has_yielded = self.second >= self.free_since + YIELD_SECONDS;
        if self.active.is_none() && (has_yielded || !tracker.must_yield(CONFIG, &others)) {
            self.active = Some(index);
        } else if tracker.reason_to_make_way(CONFIG, &others, now).is_some() {
            assert!(ownership.is_owner());
            self.handovers += 1;
            self.free_stream();
        }
    }

    fn roster_of(&self, reader: usize) -> Vec<InstanceEntry> {
        let mut others = Vec::new();
        for (index, other) in self.instances.iter().enumerate() {
            let has_expired =
                other.died_at.is_some_and(|at| self.second >= at + ENTRY_LIFETIME_SECONDS);
            if index != reader
                && !has_expired
                && let Some(entry) = other.entry.clone()
            {
                let is_active = entry.is_active && self.active == Some(index);
                others.push(InstanceEntry { is_active, ..entry });
            }
        }
        others
    }

    fn write_entry(&mut self, index: usize) {
        let instance = &mut self.instances[index];
        if self.second < instance.next_write_at {
            return;
        }
        instance.next_write_at = self.second + self.rng.random_range(1..=2);
        let is_active = self.active == Some(index);
        let is_ready = !is_active && instance.tracker.fitness == Fitness::Fit;
        instance.entry = Some(InstanceEntry {
            state: if is_ready { InstanceState::Standby } else { InstanceState::default() },
            is_active,
            config_digest: CONFIG.to_owned(),
            faults: instance
                .tracker
                .fault_ids()
                .map(|ids| ids.into_iter().map(|id| id.digest).collect()),
            ..InstanceEntry::default()
        });
    }

    fn living(&self) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(|instance| instance.died_at.is_none())
    }
}

fn sink_names(faults: u8) -> Vec<String> {
    (0..SINKS).filter(|sink| faults & (1 << sink) != 0).map(|sink| sink.to_string()).collect()
}

fn any_faults() -> impl Strategy<Value = u8> {
    0..1_u8 << SINKS
}

fn any_change() -> impl Strategy<Value = Change> {
    prop_oneof![
        6 => (0..INSTANCES, any_faults()).prop_map(|(index, faults)| Change::OwnFaults(index, faults)),
        2 => any_faults().prop_map(Change::SharedFaults),
        1 => (0..INSTANCES).prop_map(Change::Death),
        1 => (0..INSTANCES).prop_map(Change::Restart),
        1 => Just(Change::FreeStream),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn handovers_end_with_no_better_instance_left(
        changes in prop::collection::vec((any_change(), 0..40_u64), 1..12),
        seed: u64,
    ) {
        let mut world = World::new(seed);
        for (change, seconds) in changes {
            world.apply(change);
            world.run_for(seconds);
        }
        prop_assume!(world.living().next().is_some());

        world.run_for(SETTLING_SECONDS);
        let handovers = world.handovers;
        world.run_for(SETTLING_SECONDS);
        prop_assert_eq!(world.handovers, handovers);

        let active = &world.instances[world.active.unwrap()];
        for other in world.living() {
            let is_better = other.faults != active.faults && other.faults & !active.faults == 0;
            prop_assert!(!is_better, "{:b} is active beside {:b}", active.faults, other.faults);
        }
    }

    #[test]
    fn a_shared_outage_moves_nothing_however_often_it_begins_and_ends(
        outages in prop::collection::vec((any_faults(), 1..30_u64), 1..40),
        seed: u64,
    ) {
        let mut world = World::new(seed);
        for (faults, seconds) in outages {
            world.apply(Change::SharedFaults(faults));
            world.run_for(seconds);
        }
        prop_assert_eq!(world.handovers, 0);

        world.run_for(SETTLING_SECONDS);
        prop_assert!(world.living().all(|instance| instance.tracker.fitness == Fitness::Fit));
    }
}
