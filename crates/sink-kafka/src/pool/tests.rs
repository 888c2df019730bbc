//! Tests the producer pool's invariants under random histories, and the sizes that it chooses under
//! simulated load.
//!
//! `model.step(500, 1)` lets 500 ms pass and acknowledges one event. `lane(0, 0)` is the first
//! topic's first partition. `run_load(2000, 60, …)` keeps 60 partitions busy for 2,000 ticks, which
//! is 20 s. The submodule `slow_broker` tests growth with a more detailed model of slow writes.

mod slow_broker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pgoutbox_sink::SinkUpdate;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::assignment::MAX_EXTRA_TOPIC_PRODUCERS;
use super::scaling::{IDLE_TIMEOUT, MAX_TOPICS_TO_GROW};
use super::*;
use crate::partition::{self, lane};

/// What the driver observes when nothing is wrong, no resize is in progress, and the producers need
/// no *renewal*: a resize to the same size, which exchanges working producers for new ones.
const HEALTHY: Observation = Observation {
    replacement: None,
    accepts_events: true,
    cluster: ClusterState::Healthy,
    pace: Pace::Normal,
    active_topics: 1,
    needs_renewal: false,
    has_connected: None,
};

/// The broker ID that leads every partition, unless a test needs several leaders.
const LEADER: i32 = 1;

const SMALL_EVENT_BYTES: usize = 500;
const MERGED_REQUEST_BYTES: Option<usize> = Some(1_000_000);

/// An idle pool halves once per idle timeout. This is 3.1 such timeouts, at 100 ticks per second.
const TICKS_TO_HALVE_THREE_TIMES: u64 = IDLE_TIMEOUT.as_secs() * 310;

/// Models a broker that completes one request per producer in each tick, so that growth always
/// helps.
fn linear_capacity(pool_size: usize) -> usize {
    pool_size
}

/// Simulates the sink's driver, the relay and a broker around a real pool, and asserts the pool's
/// invariants.
struct Model {
    pool: Pool,
    now: Instant,
    /// What the driver passes to the pool's next step.
    observed: Observation,
    /// The number of new producers, while a resize is in progress.
    connecting: Option<usize>,
    /// Whether the new producers of a resize succeed in connecting.
    can_connect: bool,
    /// The size of each event that is sent from now on.
    event_bytes: usize,
    /// The lane of each event in flight, oldest first.
    in_flight: VecDeque<Lane>,
    /// The index of the producer that each partition has used since the last reset.
    producers: BTreeMap<Lane, usize>,
    mailbox: Mailbox,
    /// Whether the mailbox has a reset that the relay has not taken.
    has_unread_reset: bool,
    /// Whether the pool has declined an event, and the relay has taken no new update since.
    is_relay_waiting: bool,
    /// Whether a replacement has closed the producers, and has not created the new ones yet.
    are_producers_closed: bool,
    /// The pool's size after each resize or replacement.
    sizes: Vec<usize>,
    abandoned_resizes: usize,
}

impl Model {
    fn with_max_size(max_size: usize) -> Self {
        let now = Instant::now();
        let mailbox = Mailbox::default();
        Self {
            pool: Pool::new(max_size, mailbox.clone(), now),
            now,
            observed: HEALTHY,
            connecting: None,
            can_connect: true,
            event_bytes: SMALL_EVENT_BYTES,
            in_flight: VecDeque::new(),
            producers: BTreeMap::new(),
            mailbox,
            has_unread_reset: false,
            is_relay_waiting: false,
            are_producers_closed: false,
            sizes: Vec::new(),
            abandoned_resizes: 0,
        }
    }

    /// Offers one event to the pool, as the relay would.
    fn send(&mut self, partition: u32, leader: i32) {
        let topic_index = 0;
        let lane = lane(topic_index, partition);
        if !self.mailbox.admit() {
            self.is_relay_waiting = true;
            return;
        }
        let producer = self.pool.producer_for(lane, leader);
        // New producers must get no event before the relay has taken the reset update, which
        // restarts its slow start.
        assert!(!self.are_producers_closed && !self.has_unread_reset, "sent before the slow start");
        assert!(producer < self.pool.size());
        let first_producer = *self.producers.entry(lane).or_insert(producer);
        assert_eq!(first_producer, producer, "a partition moved");

        let was_idle = self.pool.on_sent(lane, self.event_bytes, || self.now);
        assert_eq!(was_idle, self.in_flight.is_empty());
        self.in_flight.push_back(lane);
    }

    fn take_updates(&mut self) {
        let mut updates = Vec::new();
        self.mailbox.take(&mut updates);
        if !updates.is_empty() {
            self.has_unread_reset = false;
            self.is_relay_waiting = false;
        }
    }

    /// Advances the clock by `millis`, acknowledges up to `acknowledged` events, and carries out
    /// the pool's next action.
    fn step(&mut self, millis: u64, acknowledged: usize) {
        self.now += Duration::from_millis(millis);
        let lanes = Vec::from_iter(self.in_flight.drain(..acknowledged.min(self.in_flight.len())));
        // The real driver learns of acknowledgements by polling the producers.
        self.pool.on_polled(&lanes, self.now);

        self.observed.has_connected =
            if self.connecting.is_some() { Some(self.can_connect) } else { None };
        match self.pool.step(self.observed, self.now) {
            Action::Wait(_) | Action::TimeOutEarly | Action::Stop(_) => {}
            Action::Replace(_) => {
                if self.mailbox.pending_recall().is_some() {
                    self.observed.accepts_events = false;
                    self.mailbox.end_recall();
                }
                self.connecting = None;
                self.are_producers_closed = true;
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
                // Only shrinking is allowed while the cluster is not healthy.
                assert!(size < self.pool.size() || self.observed.cluster == ClusterState::Healthy);
                // A pending replacement must take precedence over the switch.
                assert!(self.observed.replacement.is_none(), "a failure was discarded");
                self.activate(size);
            }
            Action::Abandon(_) => {
                self.connecting = None;
                self.abandoned_resizes += 1;
            }
            Action::Resume => {
                assert!(self.observed.accepts_events);
                self.mailbox.open([SinkUpdate::Room]);
            }
        }
    }

    /// Starts to use `size` new producers, and reports a reset.
    fn activate(&mut self, size: usize) {
        assert!(self.in_flight.is_empty(), "the reset would duplicate events");
        self.has_unread_reset = true;
        self.are_producers_closed = false;
        self.producers.clear();
        self.sizes.push(size);
        self.pool.on_created(size, self.now);
        let reset = SinkUpdate::Reset(Pace::Normal);
        if self.observed.accepts_events {
            self.mailbox.open([reset]);
        } else {
            self.mailbox.put(reset);
        }
    }

    /// Runs for `ticks` of 10 ms, and keeps one event in flight on each of `partitions` partitions,
    /// which must be at most 64. `capacity` maps the pool's size to the number of requests that
    /// the broker completes per tick.
    fn run_load(&mut self, ticks: u64, partitions: u32, capacity: fn(usize) -> usize) -> &mut Self {
        for _ in 0..ticks {
            self.take_updates();

            // Bit `n` is set if partition `n` has an event in flight.
            let mut busy_mask = 0_u64;
            for busy_lane in &self.in_flight {
                let (_, partition) = partition::topic_and_partition(*busy_lane);
                busy_mask |= 1 << partition;
            }
            for partition in 0..partitions {
                if busy_mask & (1 << partition) == 0 {
                    self.send(partition, LEADER);
                }
            }

            self.step(10, capacity(self.pool.size()));
        }
        self
    }

    /// Applies one entry of a random history. `kind`, which is below 20, selects what happens, and
    /// the width of each arm is its weight. `value`, which is below 60, supplies the parameter.
    fn apply_random_input(&mut self, kind: u8, value: u8) {
        let coin_flip = usize::from(value % 2);
        match kind {
            0 => {
                let reasons = [Replacement::Failed, Replacement::TimedOut];
                self.observed.replacement = Some(reasons[coin_flip]);
            }
            1 => {
                let states = [ClusterState::Throttled, ClusterState::Degraded];
                self.observed.cluster = states[coin_flip];
            }
            2 if value < 20 => self.pool.request_early_timeout(),
            2 => _ = self.mailbox.begin_recall([Recall::Outage, Recall::LostStream][coin_flip]),
            // New producers can connect in about two cases out of three.
            3 => self.can_connect = value > 20,
            // librdkafka's queue is full, so the pool declines events until its next
            // `Action::Resume`.
            4 => self.mailbox.close(),
            // Up to three minutes pass, and up to 100 events are acknowledged.
            5 => self.step(u64::from(value) * 3000, 100),
            // Up to 1.2 s pass without an acknowledgement.
            6 | 7 => self.step(u64::from(value) * 20, 0),
            8 | 9 => self.step(1, value.into()),
            // One event is sent. Its leader is broker 0 or 1, so that a partition's leader
            // sometimes changes.
            10 | 11 => {
                let partition = u32::from(value);
                let leader = i32::from(kind % 2);
                self.send(partition, leader);
            }
            12..15 => {
                self.observed.cluster = ClusterState::Healthy;
                self.observed.accepts_events = true;
            }
            _ => {
                let ticks = u64::from(value) * 4;
                self.run_load(ticks, 60, linear_capacity);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(72), cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn partitions_move_only_with_a_reset_and_the_relay_always_resumes(
        max_size in 1..10_usize,
        history in prop::collection::vec((0..20_u8, 0..60_u8), 0..80),
    ) {
        let mut model = Model::with_max_size(max_size);
        for (kind, value) in history {
            model.apply_random_input(kind, value);
            prop_assert!((1..=max_size).contains(&model.pool.size()));
        }

        // The relay must be able to send again within 10 s, even if nothing more is acknowledged.
        let mut has_resumed = false;
        for _ in 0..100 {
            model.observed.accepts_events = true;
            model.step(100, 0);
            model.take_updates();
            if !model.is_relay_waiting && model.mailbox.admit() {
                has_resumed = true;
                break;
            }
        }
        prop_assert!(has_resumed);

        // A stop takes effect at the next step, after which the pool accepts no event.
        model.pool.request_stop(model.now);
        prop_assert_eq!(model.pool.step(model.observed, model.now), Action::Stop(model.now));
        model.take_updates();
        prop_assert!(!model.mailbox.admit());
    }

    #[test]
    fn each_leader_has_equally_loaded_producers(
        size in 1..10_usize,
        // Each partition belongs to one of 10 topics, and has one of 3 leaders.
        partitions in prop::collection::vec((0..10_u32, 0..3_u8), 0..200),
    ) {
        let mut assignment = Assignment::new(size);
        // This is indexed by leader, and then by producer.
        let mut partition_counts = vec![vec![0_usize; size]; 3];
        for (partition, (topic, leader)) in (0..).zip(partitions) {
            let producer = assignment.producer_for(lane(topic, partition), leader.into());
            partition_counts[usize::from(leader)][producer] += 1;
        }

        for per_producer in &partition_counts {
            let most = per_producer.iter().max().unwrap();
            let fewest = per_producer.iter().min().unwrap();
            prop_assert!(most - fewest <= 1);
        }
    }
}

/// A producer keeps state for each topic that it writes to, so spreading every topic over all
/// producers would cost too much memory.
#[test]
fn only_a_limited_number_of_topics_get_extra_producers() {
    let mut assignment = Assignment::new(8);
    let mut topic_producer_pairs = BTreeSet::new();
    for topic in 0..1000 {
        for partition in 0..6 {
            let producer = assignment.producer_for(lane(topic, partition), LEADER);
            topic_producer_pairs.insert((topic, producer));
        }
    }
    // Every topic uses one producer, and all topics share the limit on further producers.
    assert_eq!(topic_producer_pairs.len(), 1000 + MAX_EXTRA_TOPIC_PRODUCERS);
}

#[test]
fn the_pool_doubles_while_requests_queue_and_halves_when_idle() {
    let sizes = |max_size, partitions| {
        Model::with_max_size(max_size).run_load(2000, partitions, linear_capacity).sizes.clone()
    };
    // Growth ends at the maximum size, or once no producer has more partitions than its five
    // requests in flight.
    assert_eq!(sizes(6, 60), [2, 4, 6]);
    assert_eq!(sizes(8, 20), [2, 4]);
    assert!(sizes(8, 5).is_empty());
    assert!(sizes(1, 60).is_empty());

    let mut model = Model::with_max_size(8);
    model.run_load(2000, 60, linear_capacity);
    model.run_load(TICKS_TO_HALVE_THREE_TIMES, 0, linear_capacity);
    assert_eq!(model.sizes, [2, 4, 8, 4, 2, 1]);
}

fn model_with_merged_requests() -> Model {
    let mut model = Model::with_max_size(8);
    model.pool.set_merged_request_bytes(MERGED_REQUEST_BYTES);
    model
}

#[test]
fn many_busy_partitions_do_not_grow_a_pool_that_merges_requests() {
    let mut model = model_with_merged_requests();
    model.run_load(2000, 60, linear_capacity);
    assert!(model.sizes.is_empty(), "{:?}", model.sizes);
}

#[test]
fn a_pool_that_merges_requests_grows_for_a_backlog_and_shrinks_under_live_traffic() {
    let mut model = model_with_merged_requests();
    // The 60 events in flight fill 15 requests of 1 MB. A producer allows five in flight, so two
    // producers are too few, and four suffice.
    model.event_bytes = 250_000;
    model.run_load(2000, 60, linear_capacity);
    assert_eq!(model.sizes, [2, 4]);

    model.event_bytes = SMALL_EVENT_BYTES;
    model.run_load(TICKS_TO_HALVE_THREE_TIMES, 60, linear_capacity);
    assert_eq!(model.sizes, [2, 4, 2, 1]);
}

#[test]
fn the_bytes_in_flight_follow_a_partition_to_its_new_leader() {
    let mut assignment = Assignment::new(1);
    let lanes = [lane(0, 0), lane(0, 1)];
    for lane in lanes {
        assignment.producer_for(lane, LEADER);
        assignment.on_sent(lane, 600_000);
        assignment.on_sent(lane, 1);
    }
    // Together, the two partitions exceed the 1 MB of a merged request.
    assert_eq!(assignment.max_needed_requests(MERGED_REQUEST_BYTES), 2);

    // Once they have different leaders, one request to each leader suffices.
    assignment.producer_for(lanes[0], LEADER + 1);
    assert_eq!(assignment.max_needed_requests(MERGED_REQUEST_BYTES), 1);

    for lane in lanes {
        assignment.on_acknowledged(lane);
        assignment.on_acknowledged(lane);
    }
    assert_eq!(assignment.max_needed_requests(MERGED_REQUEST_BYTES), 0);
}

#[test]
fn a_pool_of_one_producer_does_not_grow_while_its_latency_is_low() {
    let grows = |capacity| !Model::with_max_size(8).run_load(2000, 60, capacity).sizes.is_empty();
    // The pool grows only at `MIN_LATENCY_TO_GROW` or more. If the broker completes 15 of the 60
    // requests per tick, the other 45 need three more ticks, or 30 ms. If it completes 10, the
    // other 50 need 50 ms.
    assert!(!grows(|size| size * 15));
    assert!(grows(|size| size * 10));
}

/// Every producer costs memory per topic, so the pool returns to its minimum size if more than
/// `MAX_TOPICS_TO_GROW` topics are in use.
#[test]
fn many_topics_shrink_the_pool_to_one_producer() {
    let mut model = Model::with_max_size(4);
    model.run_load(2000, 60, linear_capacity);
    model.observed.active_topics = MAX_TOPICS_TO_GROW + 1;
    model.run_load(2000, 60, linear_capacity);
    assert_eq!(model.sizes, [2, 4, 1]);
}

#[test]
fn growth_that_does_not_help_is_undone_and_retried_with_backoff() {
    // The broker gains nothing from more than two producers. In 100 s, the backoff allows three
    // attempts to use four.
    assert_eq!(
        Model::with_max_size(8).run_load(10_000, 60, |size| size.min(2) * 3).sizes,
        [2, 4, 2, 4, 2, 4, 2]
    );
}

#[test]
fn the_pool_does_not_grow_under_a_quota_or_in_an_outage() {
    let mut model = Model::with_max_size(8);
    // In the outage, the broker completes no requests. Afterwards it does, but enforces a quota,
    // and then has a partial failure.
    model.run_load(1000, 60, |_| 0);
    for cluster in [ClusterState::Throttled, ClusterState::Degraded] {
        model.observed.cluster = cluster;
        model.run_load(2000, 60, linear_capacity);
    }
    assert_eq!((model.sizes.len(), model.abandoned_resizes), (0, 0));
}

#[test]
fn a_stalled_drain_is_abandoned() {
    let mut model = Model::with_max_size(8);
    // Run until a resize begins to drain, which makes the relay wait.
    while !model.is_relay_waiting {
        model.run_load(1, 60, linear_capacity);
    }

    // The broker acknowledges nothing for 1.1 s, which is longer than `MIN_SILENCE`.
    model.run_load(110, 60, |_| 0);
    assert!(model.sizes.is_empty());
    assert_eq!(model.abandoned_resizes, 1);
    assert!(!model.is_relay_waiting);
}

#[test]
fn a_drain_that_progresses_is_abandoned_only_after_a_minute() {
    let mut model = Model::with_max_size(8);
    // Run until a resize begins, and then add more events than its drain can finish in a minute.
    while model.connecting.is_none() {
        model.run_load(1, 60, linear_capacity);
    }
    for partition in 0..200 {
        model.send(partition, LEADER);
    }

    // One event is acknowledged every 500 ms for a minute, which is too slow to finish the drain.
    for _ in 0..120 {
        model.step(500, 1);
    }
    assert_eq!(model.abandoned_resizes, 0);
    model.step(1000, 1);
    assert_eq!(model.abandoned_resizes, 1);
}

fn model_with_min_size(min_size: usize) -> Model {
    let mut model = Model::with_max_size(8);
    model.pool = Pool::new(8, model.mailbox.clone(), model.now).with_min_size(min_size);
    model
}

#[test]
fn neither_idleness_nor_many_topics_shrink_the_pool_below_its_minimum() {
    let mut model = model_with_min_size(3);
    model.run_load(2000, 60, linear_capacity);
    model.run_load(TICKS_TO_HALVE_THREE_TIMES, 0, linear_capacity);
    assert_eq!(model.sizes, [6, 8, 4, 3]);

    let mut model = model_with_min_size(3);
    model.run_load(2000, 60, linear_capacity);
    model.observed.active_topics = MAX_TOPICS_TO_GROW + 1;
    model.run_load(2000, 60, linear_capacity);
    assert_eq!(model.sizes, [6, 8, 3]);
}

#[test]
fn an_abort_withdraws_only_events_that_are_still_in_flight_after_the_poll() {
    for is_acknowledged in [false, true] {
        let mut model = Model::with_max_size(1);
        model.send(0, LEADER);
        model.mailbox.begin_recall(Recall::LostStream);
        if is_acknowledged {
            model.pool.on_polled(&[lane(0, 0)], model.now);
        }
        let action = model.pool.step(model.observed, model.now);
        assert_eq!(action == Action::Replace(Replacement::Withdrawn), !is_acknowledged);
        // Otherwise the recall lasts until the driver has closed the producers.
        assert_eq!(model.mailbox.pending_recall().is_none(), is_acknowledged);
    }
}

#[test]
fn a_stop_gives_aborted_events_no_time_to_be_sent() {
    let mut model = Model::with_max_size(1);
    model.send(0, LEADER);
    model.mailbox.begin_recall(Recall::LostStream);
    model.pool.request_stop(model.now + Duration::from_secs(2));
    assert_eq!(model.pool.step(model.observed, model.now), Action::Stop(model.now));
}

/// During an outage, the relay withdraws the events in flight to park them. The pool sees the
/// outage as `Replacement::Withdrawn`, a reason to replace its producers.
#[test]
fn the_pool_restarts_at_its_minimum_after_an_outage() {
    let mut model = model_with_min_size(3);
    model.observed.replacement = Some(Replacement::Withdrawn);
    model.run_load(100, 0, linear_capacity);
    assert_eq!(model.sizes, [3]);
}

/// A broker's connection limit can cause a timeout, so the pool restarts with one producer, even
/// below its minimum. It then tries to resize to the minimum, and retries after a backoff.
#[test]
fn after_a_timeout_the_pool_returns_to_its_minimum_once_the_producers_can_connect() {
    let mut model = model_with_min_size(3);
    model.can_connect = false;
    model.observed.replacement = Some(Replacement::TimedOut);
    model.run_load(1000, 0, linear_capacity);
    assert_eq!(model.sizes, [1]);
    assert_eq!(model.abandoned_resizes, 1);

    model.can_connect = true;
    model.run_load(1000, 0, linear_capacity);
    assert_eq!(model.sizes, [1, 3]);
}

/// A renewal must not duplicate an event.
#[test]
fn a_renewal_waits_for_the_events_in_flight() {
    let mut model = Model::with_max_size(8);
    model.send(0, LEADER);
    model.observed.needs_renewal = true;
    // Five steps would suffice to connect and switch, but none of them acknowledges the event.
    for _ in 0..5 {
        model.step(5, 0);
    }
    assert!(model.sizes.is_empty());

    model.step(5, 1);
    assert_eq!(model.sizes, [1]);
}
