//! Implements the sink for Apache Kafka, through librdkafka.
//!
//! ```text
//!  relay ── lane, enqueue ─▶ KafkaSink ── send ──▶ producers ◀─ poll ── driver ── asks ─▶ inspector
//!    ▲                                               │ callbacks       │ replaces them
//!    │                                               ▼                 ▼
//!    └────────── Mailbox ◀────────────────────  Acknowledged     Rejected, Reset
//! ```
//!
//! This file is the side of the sink that the relay calls. The *driver* is the sink's background
//! thread. An event's lane is its partition. The partition count in use changes only between
//! sessions, or after the topic was retired.
//!
//! After a failure, no later event of the same lane is written, because a producer that has failed
//! is never used again. The sink also waits until the relay has taken a rejection or an
//! announcement from the [`Mailbox`](pgoutbox_sink::Mailbox), because later events could otherwise
//! overtake earlier ones.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Lookup | A request for one topic's metadata. It is *refused* if the broker answers with an error |
//! | Ping | A request for the cluster's metadata, which tests the brokers while there is no topic to look up |
//! | Open, closed | A topic is *open* while it accepts events, and *closed* while it is missing or rejects all writes |
//! | Retired | An idle topic is not looked up until its next event *reactivates* it |
//! | Stalled | A partition's oldest event in flight is overdue for its acknowledgement |
//! | Suspended | A stalled partition lacks a leader or replicas, and accepts no events |
//! | Silent | A leader neither acknowledges nor throttles anything |
//! | Block | To report with [`SinkUpdate::Blocked`] why a topic or the whole sink accepts no events |
//! | Announce | To send [`SinkUpdate::Relane`], so that the relay asks again where a lane's events can go |
//! | Waiting lane | The lane in which a topic's events queue until its partition count is announced |
//! | Purge | To make a producer fail all its unacknowledged events |
//! | Replacement | The producers are purged and closed, and new ones are created. A [`SinkUpdate::Reset`] follows |
//! | Resize | New producers connect, and take over once nothing is in flight, so that no event is duplicated |
//! | Suspect, culprit | A broker rejects a batch as a whole, and a gateway may reject a whole request, so each of their events is a suspect. *Isolation* sends each in a request of its own to find the culprit |
//! | Producer expiry | The time after which a broker forgets a producer, and no longer enforces the order of its batches |
//! | Pipelining | A partition has several batches in flight |
//! | Buffered | An accepted event waits outside librdkafka until its partition may have another batch in flight |
//!
//! # Modules
//!
//! | Module | Responsibility |
//! |---|---|
//! | `admin` | Requests for the metadata and settings of topics and brokers |
//! | `block` | Which destinations were reported as blocked, and what unblocks each |
//! | `buffered` | The record of a buffered event |
//! | `client_limits` | librdkafka's limits on the size of a message and of a batch |
//! | `cluster` | The inspection of brokers and topics for `pgoutbox check` |
//! | `create` | The creation of missing topics |
//! | `driver` | The thread that polls the producers, and carries out the decisions of `pool` |
//! | `error` | Messages and fixes for Kafka's error codes |
//! | `expiry_reader` | Periodically reading the producer expiry and the topics' retention from the brokers |
//! | `failures` | Finding the event or topic that made deliveries fail |
//! | `fetch` | Fetching committed records without a consumer group |
//! | `health` | Whether the cluster is reachable, and whether a partition hangs or is only slow |
//! | `history`, `loss_checker` | Deciding whether a topic has lost records, and reading the partitions' ends for that |
//! | `identity` | The cluster's ID, as receipts store it |
//! | `inspector` | Running lookups on another thread, because they can be slow |
//! | `log` | Reading records back from topics, for `pgoutbox verify` and `pgoutbox trace` |
//! | `login`, `token` | Renewing rotating credentials, and obtaining OAUTHBEARER tokens |
//! | `merging` | The switch for our patch to librdkafka, which merges Produce requests |
//! | `monitor`, `monitor_shell` | Deciding which topics accept events, and running that state machine in the driver |
//! | `outgoing` | The record that is written for an event |
//! | `partition` | Mapping keys to partitions, and partitions to lanes |
//! | `pipelining` | Buffering events where a broker that has forgotten the producer could reorder its batches |
//! | `pool` | Assigning partitions to producers, and deciding when to resize or replace the producers |
//! | `producer`, `producers` | One librdkafka producer with its callbacks, and the set of all current producers |
//! | `properties`, `validate` | Building librdkafka's configuration, and checking it without a broker |
//! | `replacement` | Closing the producers that are replaced, and reporting their failed events |
//! | `replication` | The replication factor of a new topic |
//! | `retention` | Choosing a record's timestamp, so that the topic's retention does not expire it on arrival |
//! | `safe_settings` | The size limit and `min.insync.replicas` of a new topic, where the brokers' defaults are too low |
//! | `settings` | The map of a topic's or broker's configuration entries |
//! | `shared` | The state that all of the sink's threads use |
//! | `size`, `size_settings` | Predicting whether an event is too large, and the topic settings that decide it |
//! | `sleepers` | Waking the threads that sleep until they have work, or their sink is gone |
//! | `slow_path` | How large requests may be, so that they cross a slow path to a broker in time |
//! | `sockets` | The producers' sockets, which discard their unsent requests when they close |
//! | `start` | Connecting the first producer, and spawning the driver |
//! | `statistics` | Reading librdkafka's statistics |
//! | `submission` | Giving events to the producers when `pipelining` allows it |
//! | `tails`, `tail_reader` | Deciding which events a partition already has, and reading its last records for that |
//! | `throttle` | How long brokers delay requests to enforce a quota |
//! | `time` | Predicting whether a topic will reject an event's timestamp |
//! | `topic` | The table of the sink's topics, and the state of each |
//! | `tracker` | When one topic's next lookup is due, and which of its partitions have overdue acknowledgements |
//! | `usage` | Whether one topic is in use, idle or retired |

mod admin;
mod block;
mod buffered;
mod client_limits;
mod create;
pub mod cluster;
mod driver;
mod error;
mod expiry_reader;
mod failures;
mod fetch;
mod health;
mod history;
mod inspector;
pub mod log;
mod loss_checker;
mod merging;
mod monitor;
mod monitor_shell;
mod outgoing;
mod partition;
pub mod pipelining;
mod pool;
mod producer;
mod producers;
mod properties;
mod replacement;
mod replication;
pub mod retention;
mod safe_settings;
mod settings;
mod shared;
mod size;
pub mod size_settings;
mod sleepers;
mod slow_path;
mod sockets;
mod start;
mod statistics;
mod submission;
mod tail_reader;
pub mod tails;
mod throttle;
mod time;
mod token;
pub mod validate;
mod login;
mod topic;
mod tracker;
mod usage;
#[cfg(test)]
mod patch_tests;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::Thread;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{Destination, RoutedEvent};
use pgoutbox_sink::ClusterIdentity;
use pgoutbox_sink::{
    Capabilities, DeliveryId, Lane, LaneLimit, Lookup, Outcome, Recall, SessionNews, SinkClient,
    SinkDiagnostics, SinkUpdate,
};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::driver::ActivePool;
use self::failures::FailedDelivery;
use self::outgoing::OutgoingRecord;
pub use self::retention::{ORIGINAL_TIMESTAMP_HEADER, RecordTime};
use self::shared::Shared;
use self::size::SizeVerdict;
pub use self::start::KafkaStartOptions;
use self::submission::RecordToSend;
use self::tail_reader::TailReader;
use self::tails::{IdHeaders, Offer};
use self::topic::{Topic, TopicState, Topics};

/// The most requests that an idempotent producer has in flight on a connection.
const MAX_IN_FLIGHT: usize = 5;

/// How long the status lists a topic after its partition count has changed.
const PARTITION_CHANGE_REPORT_TIME: Duration = Duration::from_secs(600);
/// How long the driver may take to close its connections, after the deadline for acknowledgements.
const DRIVER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

pub struct KafkaSink {
    shared: Arc<Shared>,
    /// The current producers, and the state machine that assigns partitions to them.
    active: Arc<Mutex<ActivePool>>,
    /// A snapshot of the shared topic table. It is refreshed when an event names a new topic.
    topics: Arc<Topics>,
    /// How the records of events are recognized. It is `None` without `prevent_duplicates`.
    id_headers: Option<Arc<IdHeaders>>,
    /// This exists from the start of a session until it has caught up.
    tail_reader: Option<TailReader>,
    driver: Thread,
    /// Completes when the driver's thread ends.
    driver_exit: oneshot::Receiver<()>,
}

impl KafkaSink {
    /// Why the event cannot go to this partition, as far as that is known without asking a broker.
    fn local_rejection(
        &self,
        topic: &Topic,
        partition: u32,
        event: &RoutedEvent,
        time: &RecordTime,
        size: usize,
    ) -> Option<Failure> {
        let error_context = &self.shared.error_context;
        let mut state = topic.lock();
        let partitions = state.partition_counters.len();
        if event.partition.is_some() && partition as usize >= partitions {
            return Some(error_context.missing_partition(&topic.name, partition, partitions));
        }

        let now = Instant::now();
        // The topic limits how far a timestamp may be from the current time.
        if let (Some(limit), Some(timestamp_ms)) = (&state.timestamp_limit, time.timestamp_ms)
            && limit.would_reject(timestamp_ms, now_ms(), now)
        {
            return Some(error_context.topic_failure(&topic.name, Code::InvalidTimestamp));
        }

        match state.size_limit.check_event(size, self.shared.is_compressed, now) {
            SizeVerdict::Fits => None,
            SizeVerdict::TooLarge => Some(error_context.too_large(
                &topic.name,
                size,
                &state.size_limit,
                self.shared.max_event_size,
            )),
            // The topic has just rejected an event that was no larger, but this one may compress
            // better.
            SizeVerdict::PossiblyTooLarge => {
                Some(error_context.possibly_too_large(&topic.name, size))
            }
            // The brokers recently did not answer a request with a similarly large event.
            SizeVerdict::MayStall => {
                Some(error_context.large_request_unanswered(&topic.name, size))
            }
        }
    }

    /// Rejects an event without sending it. No other event is accepted until the relay has taken
    /// the update.
    fn reject(&self, id: DeliveryId, failure: Failure) {
        // If this event is a suspect, it now has its outcome, so isolation must no longer wait for
        // it.
        self.shared.suspects.lock().remove(&id);
        // The relay's next event may have the same key, and would overtake this one.
        let rejection = SinkUpdate::Outcome(id, Outcome::Rejected(failure));
        self.shared.mailbox.put_barrier([rejection, SinkUpdate::Room]);
    }

    /// Tells the driver to stop. Events in flight may be acknowledged until `deadline`. Only the
    /// first call has an effect.
    fn request_stop(&self, deadline: Instant) {
        self.active.lock().pool.request_stop(deadline);
        self.driver.unpark();
    }

    /// Keeps a topic from being retired, or activates it again.
    fn record_use(&self, topic: &Arc<Topic>, state: &mut TopicState) {
        let was_retired = state.usage.on_event();
        if was_retired {
            self.topics.activate(topic);
            self.driver.unpark();
        }
    }

    /// Returns whether the event must wait, because its topic was retired after the event got its
    /// lane. The partition count may have changed unnoticed since then, so this also sends
    /// `SinkUpdate::Relane`, and the event gets its lane again.
    fn defer_if_retired(&self, topic: &Arc<Topic>, lane: Lane) -> bool {
        let mut state = topic.lock();
        self.record_use(topic, &mut state);
        // Until the relay has taken the announcement of a new partition count, `lane` may be based
        // on the old one.
        let is_announced = state.announced_count(self.shared.mailbox.updates_taken()).is_some();
        let must_wait = state.awaits_lookup() || !is_announced;
        drop(state);

        if must_wait {
            self.shared.mailbox.put_all([SinkUpdate::Relane(lane), SinkUpdate::Room]);
        }
        must_wait
    }

    /// Describes the quota by which the brokers throttle the sink, if they do. Azure Event Hubs has
    /// different quotas, and so gets its own description.
    fn throttling(&self) -> Option<String> {
        let is_throttled = self.shared.is_throttled.load(Ordering::Relaxed);
        let is_event_hubs = properties::is_event_hubs(&self.shared.error_context.brokers);
        let times = self.shared.throttle_times.lock();
        times.describe(is_throttled, is_event_hubs, Instant::now()).map(str::to_owned)
    }

    fn recently_repartitioned_topics(&self) -> Vec<String> {
        let is_recent = |changed: Instant| changed.elapsed() < PARTITION_CHANGE_REPORT_TIME;
        let topics = self.topics.list.iter();
        let changed = topics.filter(|topic| topic.lock().count_changed_at.is_some_and(is_recent));
        changed.map(|topic| topic.name.to_string()).collect()
    }

    /// Returns the event's topic. A new topic is added to the table, and the driver is woken to
    /// look it up.
    fn topic(&mut self, event: &RoutedEvent) -> Arc<Topic> {
        // The configuration ensures that a route to a Kafka sink has a topic. RabbitMQ's `Exchange`
        // is only here to make the pattern exhaustive.
        let (Destination::Topic(name) | Destination::Exchange { exchange: name, .. }) =
            &event.destination;
        if let Some(topic) = self.topics.find(name) {
            return Arc::clone(topic);
        }
        let topic = self.shared.add_topic(name);
        self.topics = self.shared.topics();
        self.driver.unpark();
        topic
    }
}

impl SinkClient for KafkaSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities::streaming(LaneLimit::SlowStart)
    }

    fn status(&self) -> SinkDiagnostics {
        SinkDiagnostics {
            throttling: self.throttling(),
            repartitioned_topics: self.recently_repartitioned_topics(),
            recreated_topics: self.shared.losses.recent(&self.shared.name),
            ..SinkDiagnostics::default()
        }
    }

    /// Returns the lane of the event's partition or the topic's waiting lane, and whether that lane
    /// accepts events now. An event without a key is partitioned by its ID.
    fn lane(&mut self, event: &RoutedEvent) -> (Lane, bool) {
        let topic = self.topic(event);
        let mut state = topic.lock();
        self.record_use(&topic, &mut state);
        let Some(partitions) = state.announced_count(self.shared.mailbox.updates_taken()) else {
            return (partition::waiting_lane(topic.index), false);
        };
        // The partition depends only on the event, so that a retry goes to the same one.
        let by_key = || partition::of_key(event.key.as_ref().unwrap_or(&event.id), partitions);
        let partition = event.partition.unwrap_or_else(by_key);
        // If the partition is closed, a `SinkUpdate::Relane` will tell the relay when it opens.
        let is_open = state.request_lane(partition);
        (partition::lane(topic.index, partition), is_open)
    }

    fn has_new_lanes(&self) -> bool {
        self.topics.list.iter().any(|topic| topic.lock().pending_count.is_some())
    }

    fn inform(&mut self, news: SessionNews<'_>) {
        match news {
            SessionNews::Began(_) => {
                for topic in &self.shared.topics().list {
                    topic.lock().begin_session();
                }
                let id_headers = self.id_headers.as_ref();
                self.tail_reader = id_headers.map(|names| TailReader::new(&self.shared, names));
            }
            SessionNews::CaughtUp => self.tail_reader = None,
            SessionNews::LatestRecords(records) => {
                let own = records.iter().filter(|record| record.sink == self.shared.name);
                *self.shared.receipted_records.lock() = own.cloned().collect();
                self.shared.sleepers.wake();
            }
            // The closed topics are looked up without delay, and the broker judges the events that
            // exceed a topic's cached limits, because an operator may have raised those.
            SessionNews::RetryRequested => {
                let now = Instant::now();
                for topic in &self.topics.list {
                    topic.lock().on_retry_request(now);
                }
                self.driver.unpark();
            }
            SessionNews::UnconfirmedAge(age) => *self.shared.unconfirmed_age.lock() = age,
        }
    }

    /// Returns `None` until the brokers have reported the cluster's identity.
    fn cluster(&self) -> Option<&ClusterIdentity> {
        self.shared.cluster.get()
    }

    fn adopt_new_lanes(&mut self) {
        for topic in &self.topics.list {
            topic.lock().adopt_pending_count();
        }
    }

    /// Looks for the record that [`Self::enqueue`] would write, in the [`tails`] of the session.
    fn find(&mut self, lane: Lane, event: &RoutedEvent, is_candidate: bool) -> Lookup {
        let Some(reader) = &mut self.tail_reader else { return Lookup::Absent };
        let (topic_index, _) = partition::topic_and_partition(lane);
        let Some(topic) = self.topics.by_index(topic_index) else { return Lookup::Absent };

        let state = topic.lock();
        let time = RecordTime::choose(event, state.retention, now_ms());
        // A tail that was read before a loss shows records that are gone.
        let is_candidate = is_candidate && !state.history.has_loss_in_session();
        drop(state);

        let has_in_flight = self.topics.has_in_flight(lane);
        reader.find(Offer { lane, event, time: &time, is_candidate, has_in_flight })
    }

    /// Gives one event to a producer, which copies it. An event that the broker would certainly
    /// reject is rejected locally, even if earlier events of its lane are still in flight.
    fn enqueue(&mut self, id: DeliveryId, lane: Lane, event: &RoutedEvent) -> bool {
        // The lock keeps the mailbox from closing before a producer has the event.
        let mut active = self.active.lock();
        // Not even a rejection may be reported ahead of what the relay has yet to take.
        if !self.shared.mailbox.admit() {
            return false;
        }
        let (topic_index, partition) = partition::topic_and_partition(lane);
        let Some(topic) = self.topics.by_index(topic_index) else { return false };
        if self.defer_if_retired(topic, lane) {
            return false;
        }

        let now_ms = now_ms();
        let retention = topic.lock().retention;
        let time = RecordTime::choose(event, retention, now_ms);
        let size = OutgoingRecord::new(event, &time).size();
        if let Some(failure) = self.local_rejection(topic, partition, event, &time, size) {
            self.reject(id, failure);
            return true;
        }

        // There are no producers while they are being replaced.
        let ActivePool { pool, producers: Some(producers) } = &mut *active else { return false };
        // If the partition has closed or a delivery has failed, a `SinkUpdate::Reset` will make the
        // relay offer the event again.
        let Some(leader) = topic.lock().leader_if_open(partition) else { return false };
        if producers.deliveries.has_failed() {
            return false;
        }

        let producer_index = pool.producer_for(lane, leader);
        let record =
            RecordToSend { id, lane, topic: &topic.name, producer_index, event, time, size };
        match producers.submit(&record, now_ms) {
            Ok(()) => {
                topic.lock().on_sent(partition as usize, size);
                // The driver needs waking if nothing was in flight before. The pool reads the clock
                // only in that case.
                let must_wake_driver = pool.on_sent(lane, size, Instant::now);
                if must_wake_driver {
                    self.driver.unpark();
                }
                true
            }
            Err(Code::QueueFull) => {
                // The driver reopens the mailbox, and reports room.
                self.shared.mailbox.close();
                false
            }
            // The event exceeds librdkafka's own size limit, so it was not queued.
            Err(Code::MessageSizeTooLarge) => {
                self.reject(id, error::too_large_for_client(size));
                true
            }
            // Any other error counts as a failed delivery, so the driver replaces the producers.
            // librdkafka has not queued the event, so no broker can have written it.
            Err(code) => {
                producers.deliveries.fail(FailedDelivery {
                    id,
                    lane,
                    code,
                    size,
                    has_key: event.key.is_some(),
                    may_be_written: false,
                });
                self.driver.unpark();
                false
            }
        }
    }

    /// Wakes the driver if it can now send buffered events.
    fn end_batch(&mut self) {
        if self.active.lock().producers.as_ref().is_some_and(|it| it.can_release()) {
            self.driver.unpark();
        }
    }

    fn recall(&mut self, reason: Recall) {
        // The lock keeps the pool from deciding on a recall while it changes.
        let mut active = self.active.lock();
        if reason == Recall::Stalled {
            active.pool.request_early_timeout();
        } else if self.shared.mailbox.begin_recall(reason) {
            self.driver.unpark();
        }
    }

    fn stop(mut self: Box<Self>, grace: Duration) -> BoxFuture<'static, ()> {
        self.tail_reader = None;
        Box::pin(async move {
            self.request_stop(Instant::now() + grace);
            let timeout = grace + DRIVER_EXIT_TIMEOUT;
            tokio::time::timeout(timeout, &mut self.driver_exit).await.ok();
        })
    }
}

impl Drop for KafkaSink {
    fn drop(&mut self) {
        self.request_stop(Instant::now());
    }
}

impl fmt::Debug for KafkaSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaSink").field("name", &self.shared.name).finish_non_exhaustive()
    }
}

/// Returns the current time in the unit of a record's timestamp.
fn now_ms() -> i64 {
    Timestamp::now().as_micros().div_euclid(1000)
}
