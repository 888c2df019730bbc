//! Generated histories of a topic whose number of partitions changes, and of a relay that loses its
//! source and its process at any moment.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

#[derive(Clone, Debug)]
enum Step {
    /// An event of this key.
    Write(u64),
    /// The next one in the lane of some event that is with the broker.
    Acknowledge(usize),
    /// The server hears what is confirmed.
    Confirm,
    /// The topic has so many partitions from now on.
    Resize(u64),
    /// What was handed over is gone; so many of it had been written all the same.
    Fail(usize, Ending),
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    /// A new producer.
    Reset,
    /// The source is lost, and the same process goes on from where it was.
    Lost,
    /// The relay has noticed how many partitions there are, and begins a new session.
    Renewed,
    /// Another process begins where the server says, with what the topic has.
    Killed,
}

fn step() -> impl Strategy<Value = Step> {
    let ending = prop_oneof![
        Just(Ending::Reset),
        Just(Ending::Lost),
        Just(Ending::Renewed),
        Just(Ending::Killed)
    ];
    prop_oneof![
        6 => (0u64..12).prop_map(Step::Write),
        8 => any::<usize>().prop_map(Step::Acknowledge),
        1 => Just(Step::Confirm),
        1 => (1u64..6).prop_map(Step::Resize),
        2 => (0usize..5, ending).prop_map(|(written, ending)| Step::Fail(written, ending)),
    ]
}

struct World {
    now: Instant,
    /// The key of each event, in commit order.
    events: Vec<u64>,
    /// Events in the order of each partition's log.
    logs: BTreeMap<u64, Vec<u64>>,
    partitions: u64,
    /// Everything before it is confirmed, as the server knows.
    server: u64,
    order: Order<u64>,
    /// The number of partitions that this session's lanes are made by.
    lanes: u64,
    out: Vec<(DeliveryId, u64)>,
    unsettled: BTreeSet<u64>,
}

impl World {
    fn new() -> Self {
        let (order, now) = order();
        let (events, logs, out, unsettled) = Default::default();
        Self { now, events, logs, partitions: 3, server: 0, order, lanes: 3, out, unsettled }
    }

    fn lane(&self, event: u64) -> u64 {
        self.events[event as usize] % self.lanes
    }

    fn push(&mut self, event: u64) {
        self.unsettled.insert(event);
        self.order.push(event, Lane(self.lane(event)), true, self.now);
    }

    fn write(&mut self, event: u64) {
        self.logs.entry(self.lane(event)).or_default().push(event);
    }

    fn acknowledge(&mut self, which: usize) {
        let lane = self.lane(self.out[which % self.out.len()].1);
        let first = self.out.iter().position(|(_, event)| self.lane(*event) == lane).unwrap();
        let (id, event) = self.out.remove(first);
        self.write(event);
        self.unsettled.remove(&event);
        self.order.settle(id, true, self.now);
    }

    fn confirmed(&self) -> u64 {
        self.unsettled.first().copied().unwrap_or(self.events.len() as u64)
    }

    fn fail(&mut self, written: usize, ending: Ending) {
        for (_, event) in std::mem::take(&mut self.out).into_iter().take(written) {
            self.write(event);
        }
        let start = match ending {
            Ending::Reset => {
                self.order.reset(Pace::SlowStart, self.now);
                return;
            }
            Ending::Lost => self.confirmed(),
            Ending::Renewed => {
                self.server = self.confirmed();
                self.lanes = self.partitions;
                self.server
            }
            Ending::Killed => {
                self.lanes = self.partitions;
                self.server
            }
        };
        self.order.clear();
        self.unsettled.clear();
        (start..self.events.len() as u64).for_each(|event| self.push(event));
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Write(key) => {
                self.events.push(key);
                self.push(self.events.len() as u64 - 1);
            }
            Step::Acknowledge(which) if !self.out.is_empty() => self.acknowledge(which),
            Step::Acknowledge(_) => {}
            Step::Confirm => self.server = self.confirmed(),
            Step::Resize(partitions) => self.partitions = partitions,
            Step::Fail(written, ending) => self.fail(written, ending),
        }
        while let Some((id, _, event)) = self.order.next() {
            self.out.push((id, *event));
            self.order.sent();
        }
    }
}

proptest! {
    /// Within each partition the events of a key come for the first time in commit order, and all
    /// events come somewhere.
    #[test]
    fn a_changed_partition_count_reorders_no_partition(
        steps in prop::collection::vec(step(), 0..300),
    ) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.take(step));
        while !world.out.is_empty() {
            world.take(Step::Acknowledge(0));
        }
        for (partition, log) in &world.logs {
            let mut last: BTreeMap<u64, u64> = BTreeMap::new();
            let mut seen = BTreeSet::new();
            for event in log.iter().filter(|event| seen.insert(**event)) {
                let before = last.insert(world.events[*event as usize], *event);
                prop_assert!(before < Some(*event), "{event} after {before:?} in {partition}");
            }
        }
        let arrived: BTreeSet<u64> = world.logs.into_values().flatten().collect();
        prop_assert_eq!(arrived.len(), world.events.len());
    }
}
