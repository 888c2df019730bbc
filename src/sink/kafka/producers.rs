//! The producers that start and end together: how they are created, connected, polled and emptied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::{Producer as _, PurgeConfig};
use tokio::time::Instant;

use super::admin::{Lookup, PATIENCE, look};
use super::client_limits::ClientLimits;
use super::producer::{self, Deliveries, Producer};
use super::properties;
use super::shared::Shared;
use crate::primitives::failure::Failure;
use crate::sink::{Lane, Pace};

const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct Producers {
    shared: Arc<Shared>,
    /// It also looks up topics.
    pub(super) first: Arc<Producer>,
    others: Vec<Producer>,
    pub(super) deliveries: Arc<Deliveries>,
    /// The most that a batch holds, in bytes.
    pub(super) batch_size: u32,
    pub(super) limits: ClientLimits,
    /// Whether the cluster had been identified when their properties were chosen.
    was_cluster_known: bool,
}

impl Producers {
    /// Their batches suit the topics that are known by now.
    pub(super) fn new(shared: &Arc<Shared>, size: usize, pace: Pace) -> Result<Self, Failure> {
        Self::with_batch_size(
            shared,
            size,
            pace,
            shared.topics().batch_size(properties::batch_size(&shared.client)),
        )
    }

    fn with_batch_size(
        shared: &Arc<Shared>,
        size: usize,
        pace: Pace,
        batch_size: u32,
    ) -> Result<Self, Failure> {
        let deliveries = Arc::default();
        let cluster = shared.cluster.get();
        let properties = properties::for_cluster(&shared.producer, cluster);
        let properties = properties::paced(&properties, pace, batch_size);
        let limits = ClientLimits::of(&properties);
        let create = || producer::create(shared, properties.clone(), &deliveries);
        let first = Arc::new(create()?);
        let others = (1..size).map(|_| create()).collect::<Result<_, _>>()?;
        Ok(Self {
            shared: Arc::clone(shared),
            first,
            others,
            deliveries,
            batch_size,
            limits,
            was_cluster_known: cluster.is_some(),
        })
    }

    /// Producers that have each reached every leader. `None` if one of them cannot. It blocks.
    pub(super) fn connect(shared: &Arc<Shared>, size: usize, batch_size: u32) -> Option<Self> {
        let producers = Self::with_batch_size(shared, size, Pace::SlowStart, batch_size).ok()?;
        let mut by_leader = BTreeMap::new();
        for topic in &shared.topics().list {
            let state = topic.lock();
            for (partition, leader) in
                state.tracker.leaders.iter().filter(|(_, leader)| **leader >= 0)
            {
                if u32::try_from(*partition).is_ok_and(|it| state.accepts_events(it)) {
                    by_leader
                        .entry(*leader)
                        .or_insert((Arc::clone(&topic.name), i32::try_from(*partition).ok()?));
                }
            }
        }
        let connect = |producer: &Producer| {
            producer::log_in(producer);
            // Only a request for one of its partitions makes the client connect to a leader.
            by_leader.values().all(|(topic, partition)| {
                matches!(look(producer.client(), topic), Ok(Lookup::Exists(_)))
                    && producer.client().fetch_watermarks(topic, *partition, PATIENCE).is_ok()
            })
        };
        let has_connected = thread::scope(|scope| {
            let threads = Vec::from_iter(
                producers
                    .iter()
                    .map(|it| thread::Builder::new().spawn_scoped(scope, || connect(it))),
            );
            threads.into_iter().all(|it| it.is_ok_and(|thread| thread.join().unwrap_or(false)))
        });
        has_connected.then_some(producers)
    }

    /// Whether the cluster has turned out to need other properties than those that they were created with.
    pub(super) fn has_outdated_properties(&self) -> bool {
        !self.was_cluster_known && self.shared.cluster.get().is_some_and(properties::is_redpanda)
    }

    pub(super) fn size(&self) -> usize {
        1 + self.others.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Producer> {
        std::iter::once(&*self.first).chain(&self.others)
    }

    pub(super) fn fatal_error(&self) -> Option<(Code, String)> {
        self.iter().find_map(|it| it.client().fatal_error())
    }

    /// Runs the callbacks, reports the acknowledged events, and sends those that waited for them. Returns the partition of each
    /// acknowledged event.
    pub(super) fn poll(&self) -> Vec<Lane> {
        self.iter().for_each(producer::poll);
        self.synchronize_expiry(&self.shared);
        let acknowledged = self.deliveries.report(&self.shared);
        self.release_held();
        acknowledged
    }

    /// Gives the events in flight a short time, and then purges them.
    pub(super) fn drain(&self) {
        self.purge_held();
        // librdkafka treats a report without an offset as a success, and would keep writing events that must all be retried.
        if self.deliveries.has_report_without_offset() {
            for producer in self.iter() {
                producer.purge(PurgeConfig::default().queue());
            }
        }

        let is_alive = |it: &Producer| it.client().fatal_error().is_none();
        self.flush(is_alive, Duration::from_millis(500), Duration::from_secs(5));
        // A fatal error stops a producer, so only the responses that are under way still arrive.
        self.flush(|it| !is_alive(it), Duration::from_millis(100), Duration::from_secs(1));
        self.purge();
    }

    /// The same until `deadline` or the first failure.
    pub(super) fn close(&self, deadline: Instant) {
        self.release_held();
        let timeout = deadline.saturating_duration_since(Instant::now());
        self.flush(|_| !self.deliveries.has_failed(), timeout, timeout);
        self.purge();
    }

    fn purge(&self) {
        self.purge_held();
        self.iter().for_each(|it| it.purge(PurgeConfig::default().queue().inflight()));
        let timeout = Duration::from_secs(2);
        self.flush(|_| true, timeout, timeout);
    }

    /// Polls until the awaited producers are empty, or have made no progress for `silence`.
    fn flush(&self, is_awaited: impl Fn(&Producer) -> bool, silence: Duration, timeout: Duration) {
        let count =
            || self.iter().filter(|it| is_awaited(it)).map(Producer::in_flight_count).sum::<i32>();
        let start = Instant::now();
        let mut in_flight = count();
        let mut progress_at = start;
        while in_flight > 0 && start.elapsed() < timeout && progress_at.elapsed() < silence {
            thread::park_timeout(DRAIN_POLL_INTERVAL);
            self.poll();
            if std::mem::replace(&mut in_flight, count()) != in_flight {
                progress_at = Instant::now();
            }
        }
    }
}

impl Drop for Producers {
    /// In parallel, because each waits for its threads. One that gets no thread is dropped in place.
    fn drop(&mut self) {
        thread::scope(|scope| {
            for producer in self.others.drain(..) {
                thread::Builder::new().spawn_scoped(scope, move || drop(producer)).ok();
            }
        });
    }
}
