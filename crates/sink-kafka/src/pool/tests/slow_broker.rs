//! Runs the pool against a model of the relay's slow start, librdkafka's request queue, and a
//! broker with slow writes.
//!
//! The model is that of `merge_requests: false`. Each request carries the events of one partition,
//! and a producer has at most `MAX_IN_FLIGHT` requests in flight, so more producers serve more
//! partitions at once.

use std::collections::VecDeque;
use std::time::Duration;
use std::{iter, mem};

use pgoutbox_sink::{Lane, Mailbox};
use tokio::time::Instant;

use super::{HEALTHY, LEADER, SMALL_EVENT_BYTES};
use crate::MAX_IN_FLIGHT;
use crate::partition::lane;
use crate::pool::{Action, Observation, Pool};

/// One event is committed per tick, which gives 100 events/s.
const TICK: Duration = Duration::from_millis(10);
const CONNECT_TIME: Duration = Duration::from_secs(3);
const MAX_POOL_SIZE: usize = 8;

/// The undelivered events of one partition. An event is represented by its commit time.
#[derive(Clone, Default)]
struct ModelPartition {
    /// The events that the relay has not given to a producer yet.
    in_relay: VecDeque<Instant>,
    /// The events that librdkafka has queued, but not yet put into a request.
    in_client: Vec<Instant>,
    /// The number of events that are in `in_client` or in a request.
    unacknowledged: usize,
    has_ended_slow_start: bool,
}

#[derive(Clone)]
struct ModelRequest {
    partition: usize,
    events: Vec<Instant>,
}

#[derive(Clone, Default)]
struct ModelProducer {
    /// The partitions that the pool has assigned to this producer.
    partitions: Vec<usize>,
    /// How often librdkafka's broker thread has woken. It determines the partition at which the
    /// search for the next request's events starts. As in librdkafka, that start advances with
    /// every wakeup, even if no request can be sent. Partitions are therefore not served strictly
    /// in turn, and some wait much longer than others.
    wakeups: usize,
    /// The one request that librdkafka builds ahead while the connection has no room for it.
    next_request: Option<ModelRequest>,
    /// The requests that were sent, each with the time at which its response arrives.
    in_flight: VecDeque<(Instant, ModelRequest)>,
}

impl ModelProducer {
    /// Sends as many requests as the connection allows. The broker answers them at `response_at`.
    fn send_requests(&mut self, partitions: &mut [ModelPartition], response_at: Instant) {
        while let Some(request) =
            self.next_request.take().or_else(|| self.build_request(partitions))
        {
            if self.in_flight.len() == MAX_IN_FLIGHT {
                self.next_request = Some(request);
                return;
            }
            self.in_flight.push_back((response_at, request));
        }
    }

    /// Moves the queued events of the next partition that has any into a request.
    fn build_request(&mut self, partitions: &mut [ModelPartition]) -> Option<ModelRequest> {
        let count = self.partitions.len();
        let partition = (0..count)
            .map(|offset| self.partitions[(self.wakeups + offset) % count])
            .find(|index| !partitions[*index].in_client.is_empty())?;
        self.wakeups += 1;
        Some(ModelRequest { partition, events: mem::take(&mut partitions[partition].in_client) })
    }
}

struct SlowBrokerModel {
    pool: Pool,
    now: Instant,
    rng_state: u64,
    /// Maps the pool's size to the milliseconds that a write takes.
    write_millis: fn(u64) -> u64,
    partitions: Vec<ModelPartition>,
    producers: Vec<ModelProducer>,
    /// The number of new producers, and when they are connected.
    connecting: Option<(usize, Instant)>,
    /// The pool's size after each resize.
    sizes: Vec<usize>,
    /// The time from commit to acknowledgement of each delivered event.
    latencies: Vec<Duration>,
}

impl SlowBrokerModel {
    /// Creates a model with one producer. Each growth doubles the pool, so a pool that reaches its
    /// maximum has the `sizes` 2, 4 and 8.
    fn new(partitions: usize, write_millis: fn(u64) -> u64) -> Self {
        let now = Instant::now();
        Self {
            pool: Pool::new(MAX_POOL_SIZE, Mailbox::default(), now),
            now,
            rng_state: 1,
            write_millis,
            partitions: vec![ModelPartition::default(); partitions],
            producers: vec![ModelProducer::default()],
            connecting: None,
            sizes: Vec::new(),
            latencies: Vec::new(),
        }
    }

    fn run_seconds(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.commit_event();
            self.enqueue_events();
            self.poll_producers();
            self.step_pool();
            self.now += TICK;
        }
    }

    /// Adds one event to a pseudorandom partition.
    fn commit_event(&mut self) {
        // This is the MINSTD generator.
        self.rng_state = self.rng_state * 48_271 % 2_147_483_647;
        let index = usize::try_from(self.rng_state).unwrap() % self.partitions.len();
        self.partitions[index].in_relay.push_back(self.now);
    }

    /// Moves events from the relay to their producers, as far as the slow start and the pool allow.
    fn enqueue_events(&mut self) {
        for (index, partition) in self.partitions.iter_mut().enumerate() {
            while !partition.in_relay.is_empty()
                && (partition.has_ended_slow_start || partition.unacknowledged == 0)
            {
                // The pool declines the event during a drain.
                if !self.pool.mailbox.admit() {
                    return;
                }
                let producer = self.pool.producer_for(lane_of(index), LEADER);
                let producer = &mut self.producers[producer];
                if !producer.partitions.contains(&index) {
                    producer.partitions.push(index);
                }
                // The first event in a partition's empty queue wakes the broker thread.
                if partition.in_client.is_empty() {
                    producer.wakeups += 1;
                }
                partition.in_client.extend(partition.in_relay.pop_front());
                partition.unacknowledged += 1;
                self.pool.on_sent(lane_of(index), SMALL_EVENT_BYTES, || self.now);
            }
        }
    }

    /// Receives the responses that are due, and sends further requests.
    fn poll_producers(&mut self) {
        let now = self.now;
        let write_time = Duration::from_millis((self.write_millis)(self.pool.size() as u64));
        let mut acknowledged = Vec::new();
        for producer in &mut self.producers {
            while producer.in_flight.front().is_some_and(|(response_at, _)| *response_at <= now) {
                let (_, request) = producer.in_flight.pop_front().unwrap();
                producer.wakeups += 1;
                let partition = &mut self.partitions[request.partition];
                partition.unacknowledged -= request.events.len();
                partition.has_ended_slow_start = true;
                acknowledged
                    .extend(iter::repeat_n(lane_of(request.partition), request.events.len()));
                self.latencies.extend(request.events.iter().map(|committed| now - *committed));
            }
            producer.send_requests(&mut self.partitions, now + write_time);
        }
        self.pool.on_polled(&acknowledged, now);
    }

    fn step_pool(&mut self) {
        let is_connected = self.connecting.is_some_and(|(_, at)| self.now > at);
        let observed = Observation { has_connected: is_connected.then_some(true), ..HEALTHY };
        match self.pool.step(observed, self.now) {
            Action::Wait(_) => {}
            Action::Connect(size) => self.connecting = Some((size, self.now + CONNECT_TIME)),
            Action::Switch(_) => self.switch_to_new_producers(),
            action => panic!("unexpected {action:?} after the sizes {:?}", self.sizes),
        }
    }

    fn switch_to_new_producers(&mut self) {
        let (size, _) = self.connecting.take().unwrap();
        for partition in &mut self.partitions {
            assert_eq!(partition.unacknowledged, 0, "the reset would duplicate events");
            partition.has_ended_slow_start = false;
        }
        self.producers = vec![ModelProducer::default(); size];
        self.sizes.push(size);
        self.pool.on_created(size, self.now);
        // This model of the relay needs no updates.
        self.pool.mailbox.open([]);
    }
}

fn lane_of(partition: usize) -> Lane {
    let topic_index = 0;
    lane(topic_index, u32::try_from(partition).unwrap())
}

#[test]
fn p99_latency_is_under_three_seconds_after_two_minutes_of_growth() {
    let mut model = SlowBrokerModel::new(128, |_| 500);
    model.run_seconds(120);
    model.latencies.clear();
    model.run_seconds(30);
    assert_eq!(model.sizes, [2, 4, 8]);

    model.latencies.sort_unstable();
    let p99 = model.latencies[model.latencies.len() * 99 / 100];
    assert!(p99 < Duration::from_secs(3), "{p99:?}");

    // Less than two seconds' worth of events is undelivered.
    let backlog: usize =
        model.partitions.iter().map(|it| it.in_relay.len() + it.unacknowledged).sum();
    assert!(backlog < 200, "{backlog}");
}

/// The pool abandons a resize whose drain takes too long, and `step_pool` would panic on that
/// action.
#[test]
fn a_drain_has_time_for_one_request_per_partition() {
    // Draining the first producer takes about 26 s: 256 partitions need one request each, five at a
    // time, at 500 ms per write.
    let mut model = SlowBrokerModel::new(256, |_| 500);
    model.run_seconds(120);
    assert_eq!(model.sizes, [2, 4, 8]);
}

/// The pool does not resize while the brokers seem to have stopped acknowledging. On a fast
/// cluster, it assumes such an outage after `MIN_SILENCE` without an acknowledgement. Here every
/// write takes 1.2 s, so the pool grows only if that limit rises with the measured latency.
#[test]
fn a_write_of_more_than_a_second_is_not_an_outage() {
    let mut model = SlowBrokerModel::new(48, |_| 1200);
    model.run_seconds(120);
    assert_eq!(model.sizes, [2, 4, 8]);
}

#[test]
fn growth_is_undone_if_the_broker_completes_no_more_requests() {
    // Writes slow down in proportion to the number of producers, so the throughput stays the same.
    let mut model = SlowBrokerModel::new(128, |size| 500 * size);
    model.run_seconds(75);
    assert_eq!(model.sizes, [2, 1]);
}
