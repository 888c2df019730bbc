//! Creates, connects, polls and closes the producers of a Kafka sink's pool.
//!
//! The producers are always replaced together, so they share one record of deliveries. The
//! `submission` module adds the methods that send events and buffer them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::{Lane, Pace};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::{Producer as _, PurgeConfig};
use tokio::time::Instant;

use super::admin::{ADMIN_TIMEOUT, TopicLookup, look_up_topic};
use super::client_limits::ClientLimits;
use super::merging::IS_PATCHED;
use super::producer::{self, Deliveries, Producer};
use super::shared::Shared;
use super::slow_path::{Connection, Totals};
use super::{properties, sockets};

const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long [`Producers::drain`] waits for working producers: without any progress, and in total.
const DRAIN_PROGRESS_TIMEOUT: Duration = Duration::from_millis(500);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The same limits for producers that have had a fatal error.
const FATAL_DRAIN_PROGRESS_TIMEOUT: Duration = Duration::from_millis(100);
const FATAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the delivery reports of purged events.
const PURGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The most bytes that a merged request can carry, whatever the properties. It mirrors
/// `merge_max_bytes` in librdkafka-patch.
const MAX_MERGED_REQUEST_BYTES: usize = 1_000_000;

pub(super) struct Producers {
    shared: Arc<Shared>,
    /// The first producer, which the monitor also uses to request the metadata of topics.
    pub(super) first: Arc<Producer>,
    others: Vec<Producer>,
    pub(super) deliveries: Arc<Deliveries>,
    /// The producers' `batch.size`, in bytes.
    pub(super) batch_size: u32,
    pub(super) limits: ClientLimits,
    /// Whether a request can have the batches of several partitions. It cannot during isolation,
    /// where a rejection must identify its event.
    pub(super) merges_requests: bool,
    /// Whether the cluster's ID, which reveals whether it is Redpanda, was known when the
    /// producers' properties were chosen.
    was_cluster_known: bool,
}

impl Producers {
    /// Creates `count` producers, with a batch size that every known topic accepts.
    pub(super) fn new(shared: &Arc<Shared>, count: usize, pace: Pace) -> Result<Self, Failure> {
        Self::with_batch_size(shared, count, pace, Self::max_batch_size(shared))
    }

    /// Returns the configured `batch.size`, or less if a known topic has a lower limit.
    pub(super) fn max_batch_size(shared: &Shared) -> u32 {
        shared.topics().batch_size(properties::batch_size(&shared.client_properties))
    }

    pub(super) fn with_batch_size(
        shared: &Arc<Shared>,
        count: usize,
        pace: Pace,
        batch_size: u32,
    ) -> Result<Self, Failure> {
        let deliveries = Arc::default();
        let cluster = shared.cluster.get();
        let properties = properties::for_cluster(&shared.producer_properties, cluster);
        let properties = properties::with_batching(&properties, pace, batch_size);
        let limits = ClientLimits::of(&properties);
        let merges_requests = IS_PATCHED && shared.merges_requests && pace == Pace::Normal;

        let create = || producer::create(shared, properties.clone(), merges_requests, &deliveries);
        let first = Arc::new(create()?);
        let others = (1..count).map(|_| create()).collect::<Result<_, _>>()?;
        Ok(Self {
            shared: Arc::clone(shared),
            first,
            others,
            deliveries,
            batch_size,
            limits,
            merges_requests,
            was_cluster_known: cluster.is_some(),
        })
    }

    /// Creates `count` producers for a resize of the pool, and blocks until each has reached every
    /// leader that the sink writes to. Returns `None` if one of them cannot, so that the old
    /// producers stay in use.
    pub(super) fn connect(shared: &Arc<Shared>, count: usize, batch_size: u32) -> Option<Self> {
        // The pool is never resized during isolation, so the pace is the normal one.
        let producers = Self::with_batch_size(shared, count, Pace::Normal, batch_size).ok()?;

        // Only a request for one of its partitions makes the client connect to a leader, so pick
        // one partition per leader.
        let mut partition_by_leader = BTreeMap::new();
        for topic in &shared.topics().list {
            let state = topic.lock();
            for (partition, leader) in &state.tracker.leaders {
                let has_leader = *leader >= 0;
                if has_leader && u32::try_from(*partition).is_ok_and(|id| state.accepts_events(id))
                {
                    let partition = i32::try_from(*partition).ok()?;
                    partition_by_leader
                        .entry(*leader)
                        .or_insert((Arc::clone(&topic.name), partition));
                }
            }
        }

        let reaches_all_leaders = |producer: &Producer| {
            producer::refresh_credentials(producer);
            // Fetch the topic's metadata, and then make a request that only the partition's leader
            // can answer.
            partition_by_leader.values().all(|(topic, partition)| {
                matches!(look_up_topic(producer.client(), topic), Ok(TopicLookup::Exists(_)))
                    && producer.client().fetch_watermarks(topic, *partition, ADMIN_TIMEOUT).is_ok()
            })
        };

        // Connect in parallel. A thread that cannot start counts as a failure.
        let has_connected = thread::scope(|scope| {
            let threads = Vec::from_iter(producers.iter().map(|producer| {
                thread::Builder::new().spawn_scoped(scope, || reaches_all_leaders(producer))
            }));
            threads
                .into_iter()
                .all(|spawned| spawned.is_ok_and(|thread| thread.join().unwrap_or(false)))
        });
        has_connected.then_some(producers)
    }

    /// Returns how many bytes one merged request of these producers can carry, or `None` if they do
    /// not merge requests.
    pub(super) fn merged_request_bytes(&self) -> Option<usize> {
        let client_limit = self.limits.max_message_bytes.min(self.batch_size as usize);
        self.merges_requests.then_some(client_limit.min(MAX_MERGED_REQUEST_BYTES))
    }

    /// Whether the producers were created before the cluster turned out to be Redpanda, which needs
    /// other properties.
    pub(super) fn has_outdated_properties(&self) -> bool {
        !self.was_cluster_known && self.shared.cluster.get().is_some_and(properties::is_redpanda)
    }

    pub(super) fn size(&self) -> usize {
        1 + self.others.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Producer> {
        std::iter::once(&*self.first).chain(&self.others)
    }

    /// Whether the callbacks have received every delivery report.
    pub(super) fn is_empty(&self) -> bool {
        self.iter().all(|producer| producer.in_flight_count() == 0)
    }

    pub(super) fn fatal_error(&self) -> Option<(Code, String)> {
        self.iter().find_map(|it| it.client().fatal_error())
    }

    /// Returns the totals of the connections whose producer has new statistics.
    pub(super) fn take_totals(&self) -> Vec<(Connection, Totals)> {
        let mut all = Vec::new();
        for (index, producer) in self.iter().enumerate() {
            // A connection to a bootstrap server carries no events.
            for broker in producer::take_statistics(producer).iter().filter(|it| it.id >= 0) {
                let totals = Totals { sent_bytes: broker.sent_bytes, timeouts: broker.timeouts };
                all.push((Connection { producer: index, broker: broker.id }, totals));
            }
        }
        all
    }

    /// Runs the callbacks, and reports the acknowledged events. It then sends the buffered events
    /// whose partitions are ready for another batch. Returns the lane of each acknowledged event.
    pub(super) fn poll(&self) -> Vec<Lane> {
        self.iter().for_each(producer::poll);
        // Share the producer expiry with the rest of the sink. The offsets in the delivery reports
        // may have shown it to be shorter than the brokers' settings say.
        self.synchronize_expiry(&self.shared);
        let acknowledged = self.deliveries.report(&self.shared);
        self.release_buffered();
        acknowledged
    }

    /// Empties the producers before a replacement. It waits briefly for the events in flight, and
    /// purges the rest.
    pub(super) fn drain(&self) {
        self.purge_buffered();
        // A successful delivery report without an offset means that librdkafka has only inferred
        // the delivery, so that event and all later ones of its partition will be sent
        // again. librdkafka itself sees no failure, and would keep writing duplicates unless its
        // queue is purged.
        if self.deliveries.has_report_without_offset() {
            for producer in self.iter() {
                producer.purge(PurgeConfig::default().queue());
            }
        }

        let is_alive = |producer: &Producer| producer.client().fatal_error().is_none();
        // A recall ends the wait, during which the producers keep sending.
        let is_awaited =
            |it: &Producer| is_alive(it) && self.shared.mailbox.pending_recall().is_none();
        self.flush(is_awaited, DRAIN_PROGRESS_TIMEOUT, DRAIN_TIMEOUT);
        // A fatal error stops a producer, so only the responses to requests that it has already
        // sent still arrive.
        self.flush(
            |producer| !is_alive(producer),
            FATAL_DRAIN_PROGRESS_TIMEOUT,
            FATAL_DRAIN_TIMEOUT,
        );
        self.purge();
    }

    /// Empties the producers when the sink stops. It waits for the events in flight until
    /// `deadline` or the first failure, purges the rest, and disconnects.
    pub(super) fn close(&self, deadline: Instant) {
        let timeout = deadline.saturating_duration_since(Instant::now());
        if !timeout.is_zero() {
            self.release_buffered();
        }
        // A pause in the acknowledgements must not end this wait early, so the timeout without
        // progress equals the total.
        self.flush(|_| !self.deliveries.has_failed(), timeout, timeout);
        self.purge();
        self.disconnect();
    }

    /// Closes the producers' connections, which discards the requests that have not reached a
    /// broker yet.
    pub(super) fn disconnect(&self) {
        for producer in self.iter() {
            sockets::disconnect(producer.client());
        }
    }

    /// Fails all events that are buffered, queued or in flight, and waits for their delivery
    /// reports.
    pub(super) fn purge(&self) {
        self.purge_buffered();
        for producer in self.iter() {
            producer.purge(PurgeConfig::default().queue().inflight());
        }
        // Wait for all producers. Only the total time is limited, so both timeouts are equal.
        self.flush(|_| true, PURGE_TIMEOUT, PURGE_TIMEOUT);
    }

    /// Polls until the producers that `is_awaited` selects have nothing in flight. It returns early
    /// after `progress_timeout` without progress, or after `timeout` in total.
    fn flush(
        &self,
        is_awaited: impl Fn(&Producer) -> bool,
        progress_timeout: Duration,
        timeout: Duration,
    ) {
        let count_in_flight = || {
            self.iter()
                .filter(|producer| is_awaited(producer))
                .map(Producer::in_flight_count)
                .sum::<i32>()
        };
        let start = Instant::now();
        let mut in_flight = count_in_flight();
        let mut progress_at = start;
        while in_flight > 0 && start.elapsed() < timeout && progress_at.elapsed() < progress_timeout
        {
            thread::park_timeout(DRAIN_POLL_INTERVAL);
            self.poll();
            let still_in_flight = count_in_flight();
            if still_in_flight != in_flight {
                in_flight = still_in_flight;
                progress_at = Instant::now();
            }
        }
    }
}

impl Drop for Producers {
    /// Drops the additional producers in parallel, because each blocks until librdkafka's threads
    /// have ended. If no thread can be started for a producer, it is dropped on the current
    /// one.
    fn drop(&mut self) {
        thread::scope(|scope| {
            for producer in self.others.drain(..) {
                thread::Builder::new().spawn_scoped(scope, move || drop(producer)).ok();
            }
        });
    }
}
