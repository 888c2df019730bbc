//! Checks that no partition receives a key's events out of order when a topic's partition count
//! changes.
//!
//! In the generated histories, the relay can lose its producer, its source or its process at any
//! moment. Events are numbered in commit order, and a position is the number of the first event
//! that is not confirmed. Every lane is `OPEN`, which means that its partition accepts events.
//!
//! The code under test is the `DeliveryQueue`, with slow start.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

#[derive(Clone, Debug)]
enum Step {
    /// The application commits an event with this key.
    Write(u64),
    /// The broker acknowledges the oldest event in flight of one lane. The value is a random number
    /// that picks the lane.
    Acknowledge(usize),
    /// The relay confirms its settled position to PostgreSQL.
    Confirm,
    /// The topic has this many partitions from now on.
    Resize(u64),
    /// The events in flight get no acknowledgement, although the broker has written this many of
    /// them.
    Fail(usize, Interruption),
}

#[derive(Clone, Copy, Debug)]
enum Interruption {
    /// The sink replaces its producer, and the session continues.
    ProducerReset,
    /// The same process resumes from its settled position, with the old partition count.
    SourceLost,
    /// The relay confirms its position, and starts a new session with the current partition count.
    SessionReopened,
    /// A new process starts from the slot's position, with the current partition count.
    Killed,
}

fn step() -> impl Strategy<Value = Step> {
    let interruption = prop_oneof![
        Just(Interruption::ProducerReset),
        Just(Interruption::SourceLost),
        Just(Interruption::SessionReopened),
        Just(Interruption::Killed)
    ];
    prop_oneof![
        6 => (0u64..12).prop_map(Step::Write),
        8 => any::<usize>().prop_map(Step::Acknowledge),
        1 => Just(Step::Confirm),
        1 => (1u64..6).prop_map(Step::Resize),
        2 => (0usize..5, interruption).prop_map(|(written, interruption)| Step::Fail(written, interruption)),
    ]
}

/// A model of the outbox, the slot and the topic, around the delivery queue under test.
struct Model {
    now: Instant,
    /// The key of each event, in commit order.
    event_keys: Vec<u64>,
    /// Each partition's events, in the order in which the broker wrote them.
    logs: BTreeMap<u64, Vec<u64>>,
    /// The topic's actual partition count.
    partitions: u64,
    /// The position that the relay has last confirmed to PostgreSQL.
    slot_position: u64,
    /// The queue under test, whose items are event numbers.
    order: DeliveryQueue<u64>,
    /// The partition count by which the current session assigns events to lanes. It can be
    /// outdated.
    lane_count: u64,
    /// The delivery ID and the number of each event in flight, oldest first.
    in_flight: Vec<(DeliveryId, u64)>,
    unsettled: BTreeSet<u64>,
}

impl Model {
    fn new() -> Self {
        let (order, now) = slow_start_queue();
        Self {
            now,
            event_keys: Vec::new(),
            logs: BTreeMap::new(),
            partitions: 3,
            slot_position: 0,
            order,
            lane_count: 3,
            in_flight: Vec::new(),
            unsettled: BTreeSet::new(),
        }
    }

    fn lane(&self, event: u64) -> u64 {
        self.event_keys[event as usize] % self.lane_count
    }

    /// Lets the relay read this event, and queue it in its lane.
    fn push(&mut self, event: u64) {
        self.unsettled.insert(event);
        self.order.push(event, Lane(self.lane(event)), OPEN, self.now);
    }

    fn append_to_log(&mut self, event: u64) {
        self.logs.entry(self.lane(event)).or_default().push(event);
    }

    /// Delivers the oldest event in flight of one lane. The random number `which` picks the lane.
    fn acknowledge(&mut self, which: usize) {
        let (_, selected_event) = self.in_flight[which % self.in_flight.len()];
        let lane = self.lane(selected_event);
        let first = self.in_flight.iter().position(|(_, event)| self.lane(*event) == lane).unwrap();
        let (id, event) = self.in_flight.remove(first);
        self.append_to_log(event);
        self.unsettled.remove(&event);
        self.order.end_delivery(id, ACKNOWLEDGED, self.now);
    }

    fn settled_position(&self) -> u64 {
        self.unsettled.first().copied().unwrap_or(self.event_keys.len() as u64)
    }

    /// Loses all events in flight, of which the first `written` still reach their partitions, and
    /// then recovers.
    fn fail(&mut self, written: usize, interruption: Interruption) {
        for (_, event) in std::mem::take(&mut self.in_flight).into_iter().take(written) {
            self.append_to_log(event);
        }
        let start = match interruption {
            Interruption::ProducerReset => {
                // The events that were in flight return to their lanes, and are sent again.
                self.order.reset(Pace::Normal, self.now);
                return;
            }
            Interruption::SourceLost => self.settled_position(),
            Interruption::SessionReopened => {
                self.slot_position = self.settled_position();
                self.lane_count = self.partitions;
                self.slot_position
            }
            Interruption::Killed => {
                self.lane_count = self.partitions;
                self.slot_position
            }
        };

        // A new session reads every event from `start` again.
        self.order.clear();
        self.unsettled.clear();
        for event in start..self.event_keys.len() as u64 {
            self.push(event);
        }
    }

    /// Applies one step, and then sends every event that is ready.
    fn apply(&mut self, step: Step) {
        match step {
            Step::Write(key) => {
                self.event_keys.push(key);
                self.push(self.event_keys.len() as u64 - 1);
            }
            Step::Acknowledge(which) if !self.in_flight.is_empty() => self.acknowledge(which),
            Step::Acknowledge(_) => {}
            Step::Confirm => self.slot_position = self.settled_position(),
            Step::Resize(partitions) => self.partitions = partitions,
            Step::Fail(written, interruption) => self.fail(written, interruption),
        }
        while let Some((id, _lane, event)) = self.order.peek_ready() {
            self.in_flight.push((id, *event));
            self.order.record_next_sent();
        }
    }
}

proptest! {
    /// Apart from duplicates, each partition must have a key's events in commit order. Every event must arrive.
    #[test]
    fn a_changed_partition_count_reorders_no_partition(
        steps in prop::collection::vec(step(), 0..300),
    ) {
        let mut model = Model::new();
        for step in steps {
            model.apply(step);
        }
        while !model.in_flight.is_empty() {
            model.apply(Step::Acknowledge(0));
        }

        for (partition, log) in &model.logs {
            let mut last_event_of_key: BTreeMap<u64, u64> = BTreeMap::new();
            let mut seen = BTreeSet::new();
            for event in log {
                let is_duplicate = !seen.insert(*event);
                if is_duplicate {
                    continue;
                }
                let key = model.event_keys[*event as usize];
                let before = last_event_of_key.insert(key, *event);
                let is_in_order = before.is_none_or(|before| before < *event);
                prop_assert!(is_in_order, "{event} after {before:?} in {partition}");
            }
        }
        let arrived: BTreeSet<u64> = model.logs.into_values().flatten().collect();
        prop_assert_eq!(arrived.len(), model.event_keys.len());
    }
}
