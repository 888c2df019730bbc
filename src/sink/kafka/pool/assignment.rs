//! Assigns each partition to one producer of the pool, and tracks the load on each connection. A partition keeps its producer,
//! which preserves its order.

use foldhash::HashMap;

use crate::sink::Lane;
use crate::sink::kafka::partition;

/// A producer keeps statistics and the state of every partition for each topic that it has written. Topics get at most this many
/// additional producers in total. The busiest ones send first, and so get them.
pub(super) const MAX_TOPIC_COPIES: usize = 256;

#[derive(Debug)]
pub(super) struct Assignment {
    size: usize,
    partitions: HashMap<Lane, AssignedPartition>,
    /// The key is the leader's broker ID and the producer's index.
    connections: HashMap<(i32, usize), ConnectionLoad>,
    /// The producers of each topic.
    topics: HashMap<u32, Vec<usize>>,
    topic_copies: usize,
    in_flight: usize,
}

#[derive(Debug)]
struct AssignedPartition {
    producer: usize,
    leader: i32,
    in_flight: usize,
}

/// The load on one producer's connection to one broker, as numbers of partitions.
#[derive(Debug, Default)]
struct ConnectionLoad {
    assigned: usize,
    /// The number of partitions with events in flight. Each needs at least one request.
    busy: usize,
}

impl Assignment {
    pub(super) fn new(size: usize) -> Self {
        Self {
            size,
            partitions: HashMap::default(),
            connections: HashMap::default(),
            topics: HashMap::default(),
            topic_copies: 0,
            in_flight: 0,
        }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Returns the number of unacknowledged events.
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// The most partitions with events in flight on one connection.
    pub(super) fn depth(&self) -> usize {
        self.connections.values().map(|it| it.busy).max().unwrap_or_default()
    }

    /// Assigns a partition at its first event. A new leader does not change its producer.
    pub(super) fn producer(&mut self, lane: Lane, leader: i32) -> usize {
        let Some(known) = self.partitions.get_mut(&lane) else { return self.assign(lane, leader) };
        if known.leader != leader {
            let busy = usize::from(known.in_flight > 0);
            let old = self.connections.entry((known.leader, known.producer)).or_default();
            old.assigned -= 1;
            old.busy -= busy;
            let new = self.connections.entry((leader, known.producer)).or_default();
            new.assigned += 1;
            new.busy += busy;
            known.leader = leader;
        }
        known.producer
    }

    fn assign(&mut self, lane: Lane, leader: i32) -> usize {
        let topic_producers = self.topics.entry(partition::parts(lane).0).or_default();
        let may_add = topic_producers.is_empty() || self.topic_copies < MAX_TOPIC_COPIES;
        let assigned =
            |producer: usize| self.connections.get(&(leader, producer)).map_or(0, |it| it.assigned);
        let candidates = (0..self.size).filter(|it| may_add || topic_producers.contains(it));
        // The least loaded connection wins. On a tie, a producer that already has the topic is preferred.
        let producer = candidates
            .min_by_key(|it| (assigned(*it), !topic_producers.contains(it)))
            .unwrap_or_default();
        if !topic_producers.contains(&producer) {
            if !topic_producers.is_empty() {
                self.topic_copies += 1;
            }
            topic_producers.push(producer);
        }
        self.connections.entry((leader, producer)).or_default().assigned += 1;
        self.partitions.insert(lane, AssignedPartition { producer, leader, in_flight: 0 });
        producer
    }

    pub(super) fn on_sent(&mut self, lane: Lane) {
        let Some(partition) = self.partitions.get_mut(&lane) else { return };
        if partition.in_flight == 0 {
            self.connections.entry((partition.leader, partition.producer)).or_default().busy += 1;
        }
        partition.in_flight += 1;
        self.in_flight += 1;
    }

    pub(super) fn on_acknowledged(&mut self, lane: Lane) {
        let Some(partition) = self.partitions.get_mut(&lane).filter(|it| it.in_flight > 0) else {
            return;
        };
        partition.in_flight -= 1;
        self.in_flight -= 1;
        if partition.in_flight == 0 {
            self.connections.entry((partition.leader, partition.producer)).or_default().busy -= 1;
        }
    }
}
