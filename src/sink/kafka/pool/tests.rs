//! The pool under random histories, and its size against models of a broker.

mod slow_broker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::assignment::MAX_TOPIC_COPIES;
use super::scaling::{IDLE_TIMEOUT, MAX_TOPICS};
use super::*;
use crate::sink::kafka::partition::lane;

const HEALTHY: Observation = Observation {
    replacement: None,
    accepts_events: true,
    cluster: ClusterState::Healthy,
    pace: Pace::SlowStart,
    topics: 1,
    needs_renewal: false,
    has_connected: None,
};

/// A driver, a relay and a broker.
struct Model {
    pool: Pool,
    now: Instant,
    observed: Observation,
    connecting: Option<usize>,
    can_connect: bool,
    in_flight: VecDeque<Lane>,
    /// Since the last reset.
    producers: BTreeMap<Lane, usize>,
    /// The numbers of the last report, the last reset and the last report taken.
    reported: u64,
    reset: u64,
    taken: u64,
    /// The relay was refused, and waits for a report.
    is_waiting: bool,
    is_closed: bool,
    sizes: Vec<usize>,
    abandoned: usize,
}

impl Model {
    fn new(max_size: usize) -> Self {
        let now = Instant::now();
        Self {
            pool: Pool::new(max_size, now),
            now,
            observed: HEALTHY,
            connecting: None,
            can_connect: true,
            in_flight: VecDeque::new(),
            producers: BTreeMap::new(),
            reported: 0,
            reset: 0,
            taken: 0,
            is_waiting: false,
            is_closed: false,
            sizes: Vec::new(),
            abandoned: 0,
        }
    }

    fn send(&mut self, partition: u32, leader: i32) {
        let lane = lane(0, partition);
        let Some(producer) = self.pool.admit(lane, leader, self.taken) else {
            return self.is_waiting = true;
        };
        assert!(!self.is_closed && self.taken >= self.reset, "sent before the slow start");
        assert!(producer < self.pool.size());
        assert_eq!(*self.producers.entry(lane).or_insert(producer), producer, "a partition moved");
        assert_eq!(self.pool.on_sent(lane, || self.now), self.in_flight.is_empty());
        self.in_flight.push_back(lane);
    }

    fn take_reports(&mut self) {
        self.is_waiting &= mem::replace(&mut self.taken, self.reported) == self.reported;
    }

    fn step(&mut self, millis: u64, acknowledged: usize) {
        self.now += Duration::from_millis(millis);
        let lanes = Vec::from_iter(self.in_flight.drain(..acknowledged.min(self.in_flight.len())));
        self.pool.on_polled(&lanes, self.now);
        self.observed.has_connected = self.connecting.map(|_| self.can_connect);
        match self.pool.step(self.observed, self.now) {
            Action::Run(Command::Withdraw) => {
                self.observed.replacement = Some(Replacement::Withdrawn);
                self.observed.accepts_events = false;
            }
            Action::Wait(_) | Action::Run(_) => {}
            Action::Replace(_) => {
                self.connecting = None;
                self.is_closed = true;
                self.observed.replacement = None;
                self.in_flight.clear();
                self.pool.back_off(self.now + Duration::from_millis(100));
            }
            Action::Create(size) => self.activate(size),
            Action::Connect(size) => {
                assert!(size != self.pool.size() || self.observed.needs_renewal);
                assert!(self.connecting.replace(size).is_none());
            }
            Action::Switch(_) => {
                let size = self.connecting.take().unwrap();
                assert!(size < self.pool.size() || self.observed.cluster == ClusterState::Healthy);
                assert!(self.observed.replacement.is_none(), "a failure was discarded");
                self.activate(size);
            }
            Action::Abandon(_) => (self.connecting, self.abandoned) = (None, self.abandoned + 1),
            Action::Resume => {
                assert!(self.observed.accepts_events);
                self.reported += 1;
                self.pool.open(self.reported);
            }
        }
    }

    fn activate(&mut self, size: usize) {
        assert!(self.in_flight.is_empty(), "the reset would duplicate events");
        self.reported += 1;
        self.reset = self.reported;
        self.is_closed = false;
        self.producers.clear();
        self.sizes.push(size);
        self.pool.on_created(size, self.now);
        if self.observed.accepts_events {
            self.pool.open(self.reported);
        }
    }

    /// Keeps an event in flight on each partition. `capacity` is the requests per 10 ms for a size of the pool.
    fn load(&mut self, ticks: u64, partitions: u32, capacity: fn(usize) -> usize) -> &mut Self {
        for _ in 0..ticks {
            self.take_reports();
            let busy = self
                .in_flight
                .iter()
                .fold(0_u64, |all, it| all | 1 << super::super::partition::parts(*it).1);
            (0..partitions).filter(|it| busy >> it & 1 == 0).for_each(|it| self.send(it, 1));
            self.step(10, capacity(self.pool.size()));
        }
        self
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(72), cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn partitions_move_only_with_a_reset_and_the_relay_always_resumes(
        max_size in 1..10_usize,
        history in prop::collection::vec((0..20_u8, 0..60_u8), 0..80),
    ) {
        let mut model = Model::new(max_size);
        for (kind, value) in history {
            match kind {
                0 => model.observed.replacement = Some([Replacement::Failed, Replacement::TimedOut][usize::from(value % 2)]),
                1 => model.observed.cluster = [ClusterState::Throttled, ClusterState::Degraded][usize::from(value % 2)],
                2 => _ = model.pool.submit([Command::Withdraw, Command::WithdrawStalled][usize::from(value % 2)]),
                3 => model.can_connect = value > 20,
                4 => model.pool.on_queue_full(),
                5 => model.step(u64::from(value) * 3000, 100),
                6 | 7 => model.step(u64::from(value) * 20, 0),
                8 | 9 => model.step(1, value.into()),
                10 | 11 => model.send(value.into(), (kind % 2).into()),
                12..15 => (model.observed.cluster, model.observed.accepts_events) = (ClusterState::Healthy, true),
                _ => _ = model.load(u64::from(value) * 4, 60, |size| size),
            }
            prop_assert!((1..=max_size).contains(&model.pool.size()));
        }
        // Even without another acknowledgement.
        let resumes = (0..100).any(|_| {
            model.observed.accepts_events = true;
            model.step(100, 0);
            model.take_reports();
            !model.is_waiting && model.pool.admit(lane(0, 0), 1, model.taken).is_some()
        });
        prop_assert!(resumes);
        model.pool.submit(Command::Stop(model.now));
        prop_assert_eq!(model.pool.step(model.observed, model.now), Action::Run(Command::Stop(model.now)));
        prop_assert_eq!(model.pool.admit(lane(0, 0), 1, u64::MAX), None);
    }

    #[test]
    fn each_leader_has_equally_loaded_producers(size in 1..10_usize, partitions in prop::collection::vec((0..10_u32, 0..3_u8), 0..200)) {
        let (mut assignment, mut counts) = (Assignment::new(size), vec![vec![0; size]; 3]);
        for (partition, (topic, leader)) in (0..).zip(partitions) {
            counts[usize::from(leader)][assignment.producer(lane(topic, partition), leader.into())] += 1;
        }
        prop_assert!(counts.iter().all(|it| it.iter().max().unwrap() - it.iter().min().unwrap() <= 1));
    }
}

#[test]
fn many_topics_are_not_copied_to_every_producer() {
    let mut assignment = Assignment::new(8);
    let copies = BTreeSet::from_iter(
        (0..6000).map(|it| (it / 6, assignment.producer(lane(it / 6, it % 6), 1))),
    );
    assert_eq!(copies.len(), 1000 + MAX_TOPIC_COPIES);
}

#[test]
fn it_doubles_while_requests_queue_and_halves_when_idle() {
    let sizes = |max_size, partitions| {
        Model::new(max_size).load(2000, partitions, |size| size).sizes.clone()
    };
    assert_eq!(
        [sizes(6, 60), sizes(8, 20), sizes(8, 5), sizes(1, 60)],
        [&[2, 4, 6][..], &[2, 4], &[], &[]]
    );
    let mut model = Model::new(8);
    model.load(2000, 60, |size| size).load(IDLE_TIMEOUT.as_secs() * 310, 0, |size| size);
    assert_eq!(model.sizes, [2, 4, 8, 4, 2, 1]);
}

#[test]
fn one_producer_stays_while_its_latency_is_low() {
    let grows = |capacity| !Model::new(8).load(2000, 60, capacity).sizes.is_empty();
    assert_eq!([grows(|size| size * 15), grows(|size| size * 10)], [false, true]);
}

#[test]
fn many_topics_return_it_to_one_producer() {
    let mut model = Model::new(4);
    model.load(2000, 60, |size| size).observed.topics = MAX_TOPICS + 1;
    assert_eq!(model.load(2000, 60, |size| size).sizes, [2, 4, 1]);
}

#[test]
fn growth_that_does_not_help_is_undone_and_retried_with_backoff() {
    assert_eq!(Model::new(8).load(10_000, 60, |size| size.min(2) * 3).sizes, [2, 4, 2, 4, 2, 4, 2]);
}

#[test]
fn it_does_not_grow_under_a_quota_or_in_an_outage() {
    let mut model = Model::new(8);
    model.load(1000, 60, |_| 0);
    for cluster in [ClusterState::Throttled, ClusterState::Degraded] {
        model.observed.cluster = cluster;
        model.load(2000, 60, |size| size);
    }
    assert_eq!((model.sizes.len(), model.abandoned), (0, 0));
}

#[test]
fn a_stalled_drain_is_abandoned() {
    let mut model = Model::new(8);
    while !model.is_waiting {
        model.load(1, 60, |size| size);
    }
    model.load(110, 60, |_| 0);
    assert_eq!((model.sizes.len(), model.abandoned, model.is_waiting), (0, 1, false));
}

#[test]
fn a_drain_that_progresses_is_abandoned_only_after_a_minute() {
    let mut model = Model::new(8);
    while model.connecting.is_none() {
        model.load(1, 60, |size| size);
    }
    for partition in 0..200 {
        model.send(partition, 1);
    }
    for _ in 0..120 {
        model.step(500, 1);
    }
    assert_eq!(model.abandoned, 0);
    model.step(1000, 1);
    assert_eq!(model.abandoned, 1);
}

fn model_with_min_size(min_size: usize) -> Model {
    let mut model = Model::new(8);
    model.pool = Pool::new(8, model.now).with_min_size(min_size);
    model
}

#[test]
fn neither_idleness_nor_many_topics_shrink_it_below_its_minimum() {
    let mut model = model_with_min_size(3);
    model.load(2000, 60, |size| size);
    model.load(IDLE_TIMEOUT.as_secs() * 310, 0, |size| size);
    assert_eq!(model.sizes, [6, 8, 4, 3]);

    let mut model = model_with_min_size(3);
    model.load(2000, 60, |size| size);
    model.observed.topics = MAX_TOPICS + 1;
    model.load(2000, 60, |size| size);
    assert_eq!(model.sizes, [6, 8, 3]);
}

#[test]
fn it_restarts_at_its_minimum_after_an_outage() {
    let mut model = model_with_min_size(3);
    model.observed.replacement = Some(Replacement::Withdrawn);
    model.load(100, 0, |size| size);
    assert_eq!(model.sizes, [3]);
}

#[test]
fn after_a_timeout_it_returns_to_its_minimum_once_the_producers_can_connect() {
    let mut model = model_with_min_size(3);
    model.can_connect = false;
    model.observed.replacement = Some(Replacement::TimedOut);
    model.load(1000, 0, |size| size);
    assert_eq!(model.sizes, [1]);
    assert_eq!(model.abandoned, 1);

    model.can_connect = true;
    model.load(1000, 0, |size| size);
    assert_eq!(model.sizes, [1, 3]);
}

#[test]
fn a_renewal_waits_for_the_events_in_flight() {
    let mut model = Model::new(8);
    model.send(0, 1);
    model.observed.needs_renewal = true;
    for _ in 0..5 {
        model.step(5, 0);
    }
    assert!(model.sizes.is_empty());
    model.step(5, 1);
    assert_eq!(model.sizes, [1]);
}
