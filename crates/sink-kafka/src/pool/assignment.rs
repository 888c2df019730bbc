//! Assigns each partition to one producer of the Kafka sink's pool, and tracks the load on each
//! connection.
//!
//! A partition keeps its producer, which preserves its order. The pool starts a new assignment
//! whenever its producers change. A producer is identified by its index in the pool, a partition by
//! its lane, and a leader by its broker ID.

use foldhash::HashMap;
use pgoutbox_sink::Lane;

use crate::partition;

/// Limits how widely topics are spread over the producers. Every topic may use one producer, and
/// each further one counts towards this limit, which all topics share. For example, a topic whose
/// partitions use three producers counts as two.
///
/// This bounds memory, because a producer keeps statistics and state for every partition of each
/// topic that it has written to. Extra producers go to the topics that send first, which tend to be
/// the busiest.
pub(super) const MAX_EXTRA_TOPIC_PRODUCERS: usize = 256;

#[derive(Debug)]
pub(super) struct Assignment {
    /// The number of producers.
    size: usize,
    partitions: HashMap<Lane, AssignedPartition>,
    /// The key is the leader's broker ID and the producer's index.
    connections: HashMap<(i32, usize), ConnectionLoad>,
    /// The producers that write to each topic, by the topic's index.
    producers_by_topic: HashMap<u32, Vec<usize>>,
    /// How much of [`MAX_EXTRA_TOPIC_PRODUCERS`] is used.
    extra_topic_producers: usize,
    events_in_flight: usize,
}

#[derive(Debug)]
struct AssignedPartition {
    producer: usize,
    leader: i32,
    events_in_flight: usize,
    /// An estimate of the size of those events, before compression.
    bytes_in_flight: usize,
}

/// The load on one producer's connection to one broker.
#[derive(Debug, Default)]
struct ConnectionLoad {
    /// The number of partitions that use this connection.
    assigned: usize,
    /// The number of partitions with events in flight.
    busy: usize,
    /// The sum of those partitions' `bytes_in_flight`.
    bytes_in_flight: usize,
}

impl ConnectionLoad {
    /// Estimates how many requests the events in flight need, from which `scaling` decides whether
    /// to add producers. A partition counts for at most one request, because it can use only one
    /// producer.
    fn needed_requests(&self, merged_request_bytes: Option<usize>) -> usize {
        match merged_request_bytes {
            Some(limit) => self.bytes_in_flight.div_ceil(limit).min(self.busy),
            None => self.busy,
        }
    }
}

impl Assignment {
    pub(super) fn new(size: usize) -> Self {
        Self {
            size,
            partitions: HashMap::default(),
            connections: HashMap::default(),
            producers_by_topic: HashMap::default(),
            extra_topic_producers: 0,
            events_in_flight: 0,
        }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Returns the number of unacknowledged events.
    pub(super) fn in_flight(&self) -> usize {
        self.events_in_flight
    }

    /// Returns how many requests the events in flight need on the busiest connection.
    /// `merged_request_bytes` is the capacity of a merged request, or `None` if each partition
    /// needs its own request.
    pub(super) fn max_needed_requests(&self, merged_request_bytes: Option<usize>) -> usize {
        let needed = self.connections.values().map(|it| it.needed_requests(merged_request_bytes));
        needed.max().unwrap_or_default()
    }

    /// Returns the partition's producer, and assigns one at the first call. If the leader has
    /// changed, the partition keeps its producer, and its load moves to that producer's
    /// connection to the new leader.
    pub(super) fn producer_for(&mut self, lane: Lane, leader: i32) -> usize {
        let Some(known) = self.partitions.get_mut(&lane) else { return self.assign(lane, leader) };
        if known.leader != leader {
            let is_busy = known.events_in_flight > 0;
            let old_connection =
                self.connections.entry((known.leader, known.producer)).or_default();
            old_connection.assigned -= 1;
            old_connection.bytes_in_flight -= known.bytes_in_flight;
            if is_busy {
                old_connection.busy -= 1;
            }

            let new_connection = self.connections.entry((leader, known.producer)).or_default();
            new_connection.assigned += 1;
            new_connection.bytes_in_flight += known.bytes_in_flight;
            if is_busy {
                new_connection.busy += 1;
            }
            known.leader = leader;
        }
        known.producer
    }

    /// Chooses, records and returns the producer of a partition that has none yet.
    fn assign(&mut self, lane: Lane, leader: i32) -> usize {
        let (topic_index, _) = partition::topic_and_partition(lane);
        let topic_producers = self.producers_by_topic.entry(topic_index).or_default();
        let may_add_producer =
            topic_producers.is_empty() || self.extra_topic_producers < MAX_EXTRA_TOPIC_PRODUCERS;
        let candidates = (0..self.size)
            .filter(|producer| may_add_producer || topic_producers.contains(producer));

        // The least loaded connection wins. On a tie, a producer that already has the topic is
        // preferred.
        let least_loaded = candidates.min_by_key(|producer| {
            let connection = self.connections.get(&(leader, *producer));
            let assigned_partitions = connection.map_or(0, |load| load.assigned);
            let is_new_to_topic = !topic_producers.contains(producer);
            (assigned_partitions, is_new_to_topic)
        });
        let producer = least_loaded.unwrap_or_default();

        if !topic_producers.contains(&producer) {
            if !topic_producers.is_empty() {
                self.extra_topic_producers += 1;
            }
            topic_producers.push(producer);
        }
        self.connections.entry((leader, producer)).or_default().assigned += 1;
        let assigned =
            AssignedPartition { producer, leader, events_in_flight: 0, bytes_in_flight: 0 };
        self.partitions.insert(lane, assigned);
        producer
    }

    pub(super) fn on_sent(&mut self, lane: Lane, bytes: usize) {
        let Some(partition) = self.partitions.get_mut(&lane) else { return };
        let connection =
            self.connections.entry((partition.leader, partition.producer)).or_default();
        if partition.events_in_flight == 0 {
            connection.busy += 1;
        }
        connection.bytes_in_flight += bytes;
        partition.bytes_in_flight += bytes;
        partition.events_in_flight += 1;
        self.events_in_flight += 1;
    }

    pub(super) fn on_acknowledged(&mut self, lane: Lane) {
        let Some(partition) = self.partitions.get_mut(&lane) else { return };
        if partition.events_in_flight == 0 {
            return;
        }

        // The event's own size is not kept, so the partition's mean stands in for it. The last
        // event takes all remaining bytes.
        let bytes = partition.bytes_in_flight / partition.events_in_flight;
        let connection =
            self.connections.entry((partition.leader, partition.producer)).or_default();
        connection.bytes_in_flight -= bytes;
        partition.bytes_in_flight -= bytes;
        partition.events_in_flight -= 1;
        self.events_in_flight -= 1;
        if partition.events_in_flight == 0 {
            connection.busy -= 1;
        }
    }
}
