//! Runs a topic monitor against a simulated cluster with one topic, for the monitor's tests.
//!
//! The fixture takes the place of `monitor_shell`, the relay and the brokers, and its clock
//! advances in whole seconds.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_sink::SinkUpdate;
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use crate::admin::{Replicas, TopicLookup};
use crate::error::ErrorContext;
use crate::health::Replacement;
use crate::monitor::{ClientState, FailedLookup, MonitorAction, TopicAnswer, TopicMonitor};
use crate::pool::ClusterState;
use crate::topic::{Topic, Topics};

/// The broker ID that Kafka reports as the leader of a partition that has none.
pub(super) const NO_LEADER: i32 = -1;

/// How often a healthy topic is looked up.
const REFRESH_INTERVAL: Duration = Duration::from_secs(20);
/// The producers' `socket.timeout.ms`. While the relay's window is full, a leader that is silent
/// for this long causes a replacement.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(18);
const EVENT_BYTES: usize = 100;

pub(super) struct MonitorFixture {
    pub(super) monitor: TopicMonitor,
    pub(super) topic: Arc<Topic>,
    /// What the monitor is told about the producers.
    pub(super) client: ClientState,
    pub(super) now: Instant,
    /// Whether the simulated cluster answers lookups.
    pub(super) is_reachable: bool,
    /// The broker ID of each partition's leader, indexed by partition. It is empty if the topic is
    /// missing.
    pub(super) leaders: Vec<i32>,
    pub(super) is_retired: bool,
    /// Whether the monitor has last marked the sink as connected.
    pub(super) is_connected: bool,
    /// The reason for each replacement of the producers so far.
    pub(super) replacements: Vec<Replacement>,
    /// The topics that are currently reported as blocked. `None` stands for the whole sink.
    pub(super) blocked: Vec<Option<String>>,
    /// The labels that [`Self::take_updates`] returns next.
    updates: Vec<String>,
}

impl MonitorFixture {
    /// Creates a fixture whose topic has not been looked up yet. Broker 1 leads all partitions.
    /// With 0 `partitions`, the topic does not exist.
    pub(super) fn with_partitions(partitions: usize) -> Self {
        let topic = Topics::default().add(&Arc::from("orders"));
        Self {
            monitor: TopicMonitor::new(ErrorContext::default(), REFRESH_INTERVAL, SOCKET_TIMEOUT),
            topic,
            client: ClientState { batch_size: 1000, has_several_producers: false, failure: None },
            now: Instant::now(),
            is_reachable: true,
            leaders: vec![1; partitions],
            is_retired: false,
            is_connected: true,
            replacements: Vec::new(),
            blocked: Vec::new(),
            updates: Vec::new(),
        }
    }

    /// Creates a fixture whose topic has been looked up, and accepts events.
    pub(super) fn with_open_partitions(partitions: usize) -> Self {
        let mut fixture = Self::with_partitions(partitions);
        fixture.run_seconds(1);
        assert_eq!(fixture.take_updates(), ["announced"]);
        fixture
    }

    /// Offers an event, and returns whether its partition has accepted it.
    pub(super) fn send(&mut self, partition: u32) -> bool {
        // Mark the topic as used. If that ends its retirement, tell the monitor to watch it again.
        let was_retired = self.topic.lock().usage.on_event();
        assert_eq!(was_retired, self.is_retired);
        if was_retired {
            self.is_retired = false;
            self.topic.update(|topic| self.monitor.on_activated(topic, self.now));
        }

        let mut state = self.topic.lock();
        // A missing topic must accept nothing. The sink's own check, `request_lane`, lets events
        // for missing partitions through, so `accepts_events` checks the availability as well.
        let is_open = state.request_lane(partition) && state.accepts_events(partition);
        if is_open {
            state.on_sent(partition as usize, EVENT_BYTES);
        }
        is_open
    }

    /// Acknowledges all events of a partition.
    pub(super) fn acknowledge(&self, partition: u32) {
        let mut state = self.topic.lock();
        let counters = &mut state.partition_counters[partition as usize];
        counters.acked = counters.sent;
    }

    /// Advances the clock, and runs the monitor's periodic work after each second.
    pub(super) fn run_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            if self.is_retired {
                continue;
            }
            self.look_up_if_due();
            self.sample_progress();
            self.topic.update(|topic| {
                self.monitor.retire_if_idle(topic, self.is_connected, self.now);
            });
            self.perform_actions();
            self.replace_if_requested();
        }
    }

    pub(super) fn cluster_state(&self) -> ClusterState {
        self.monitor.cluster_state(self.is_connected, self.now)
    }

    /// Returns a label for each update since the last call, without consecutive repeats.
    ///
    /// | Label | Meaning |
    /// |---|---|
    /// | An error code | The topic or the sink is blocked for this reason |
    /// | `unblocked` | That block has ended |
    /// | `announced` | The relay is told that the topic accepts events, and which partitions it has |
    /// | `changed` | The topic's partition count has changed |
    /// | `relane` | One lane is announced |
    /// | `stalled` | A stalled partition's leader is silent |
    /// | `room` | The relay may again offer an event that the sink has declined |
    pub(super) fn take_updates(&mut self) -> Vec<String> {
        self.updates.dedup();
        mem::take(&mut self.updates)
    }

    fn look_up_if_due(&mut self) {
        let now = self.now;
        let due_at = self.monitor.next_lookup(&self.topic.lock(), self.is_connected, now);
        if due_at > now {
            return;
        }

        if !self.is_reachable {
            // Record the attempt, so that the next one is not due at once.
            self.topic.lock().tracker.on_lookup(now);
            // The request times out on the producer's connection. The whole cluster is down, so no
            // other client gets an answer either.
            let lookup = FailedLookup {
                code: Code::OperationTimedOut,
                used_producer: true,
                new_client_answered: false,
            };
            self.monitor.on_lookup_failed(lookup, &self.client, now);
            return;
        }

        let answer = self.lookup_answer();
        self.monitor.on_broker_answered(now);
        // If this answer ends a cluster outage, the monitor has queued `DeductOutage`. Perform it
        // before the monitor reads the answer, so that the outage's duration does not make
        // the partitions look stalled.
        self.perform_actions();
        self.topic.update(|topic| self.monitor.on_topic_answer(topic, &answer, &self.client, now));
    }

    /// Returns what a lookup of the topic would find now.
    pub(super) fn lookup_answer(&self) -> TopicAnswer {
        let mut partitions = Vec::new();
        for (partition, leader) in (0..).zip(&self.leaders) {
            partitions.push(Replicas { partition, leader: *leader, count: 1, in_sync: 1 });
        }
        let found = if partitions.is_empty() {
            TopicLookup::Refused(Code::UnknownTopicOrPartition)
        } else {
            TopicLookup::Exists(partitions)
        };

        let state = self.topic.lock();
        TopicAnswer {
            availability: state.tracker.availability,
            was_stalled: state.tracker.stall.is_some(),
            found,
            // Without settings, the topic has no size limit, and `min.insync.replicas` counts as 1.
            settings: BTreeMap::new(),
        }
    }

    /// Shows the monitor the partitions' counts of sent and acknowledged events, from which it
    /// detects stalls and recoveries.
    fn sample_progress(&mut self) {
        let progress = self.monitor.observe_topic(&mut self.topic.lock(), self.now);
        let samples = BTreeMap::from([("orders", progress)]);
        let acked = self.topic.lock().acked();
        self.monitor.on_observed(&samples, acked, &self.client, self.now);
    }

    /// Simulates a replacement of the producers, which purges the events in flight, if the monitor
    /// has requested one.
    fn replace_if_requested(&mut self) {
        let Some(reason) = self.monitor.health.replacement() else { return };
        self.replacements.push(reason);
        self.topic.lock().clear_in_flight();
        self.monitor.on_purged();
        // This cluster never rejects a batch, so there are no suspects.
        let suspected_poison_events = 0;
        self.monitor.health.on_replaced(suspected_poison_events, self.now);
    }

    fn perform_actions(&mut self) {
        for action in self.monitor.take_actions() {
            match action {
                MonitorAction::SendUpdates(updates) => {
                    for update in &updates {
                        self.record(update);
                    }
                }
                MonitorAction::Announce { .. } => self.updates.push("announced".to_owned()),
                MonitorAction::DeductOutage(outage) => {
                    self.topic.lock().tracker.deduct_outage(outage, self.now);
                }
                MonitorAction::Retire(_) => {
                    assert!(!self.topic.lock().has_in_flight());
                    self.is_retired = true;
                }
                MonitorAction::MarkConnected => self.is_connected = true,
                MonitorAction::MarkDisconnected => self.is_connected = false,
                MonitorAction::LogPartitionChange { .. } => self.updates.push("changed".to_owned()),
            }
        }
    }

    /// Appends the update's label to `updates`, and keeps `blocked` up to date.
    fn record(&mut self, update: &SinkUpdate) {
        let label = match update {
            SinkUpdate::Blocked { destination, failure } => {
                self.blocked.push(destination.clone());
                failure.error_code().unwrap()
            }
            SinkUpdate::Unblocked { destination } => {
                assert!(self.blocked.contains(destination));
                self.blocked.retain(|it| it != destination);
                "unblocked"
            }
            SinkUpdate::Relane(_) => "relane",
            SinkUpdate::Stalled { .. } => "stalled",
            SinkUpdate::Room => "room",
            other => panic!("unexpected update: {other:?}"),
        };
        self.updates.push(label.to_owned());
    }
}
