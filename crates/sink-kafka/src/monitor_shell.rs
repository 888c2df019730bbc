//! Runs the [monitor](super::monitor) in the [driver](super::driver)'s thread. This shell reads the
//! clock and the shared state, requests metadata, and carries out the monitor's actions. No topic
//! is locked while an action is carried out.
//!
//! The topics that are due are looked up one after another, on a background thread. A
//! sink without topics to look up sends a ping instead.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use pgoutbox_sink::SinkUpdate;
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::block::Until;
use super::health::ProducerHealth;
use super::inspector::{LookupResult, PingResult, ping_cluster, spawn_lookups};
use super::monitor::{
    ClientState, FailedLookup, MonitorAction, RECHECK_INTERVAL, TopicAnswer, TopicMonitor,
};
use super::pool::ClusterState;
use super::producers::Producers;
use super::properties;
use super::shared::Shared;
use super::topic::Topic;
use super::tracker::TopicAvailability;
use super::usage::TopicUsage;

/// How often a healthy topic is looked up, unless `topic.metadata.refresh.interval.ms` is set.
const DEFAULT_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// How often the progress of partitions is sampled.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(1);

/// How often the active topics are searched for due lookups. They are also searched at once when a
/// topic is activated or a lookup thread ends.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// How many healthy topics one lookup thread covers at most. This keeps the thread short-lived,
/// because a new topic cannot be looked up, and so accepts no events, until the running thread has
/// ended.
const MAX_REFRESHES_PER_THREAD: usize = 8;

/// Owns the monitor, and the timers and background requests that supply its inputs.
pub(super) struct MonitorShell {
    shared: Arc<Shared>,
    monitor: TopicMonitor,
    /// The topics that are not retired, by their index in the sink's topic table.
    active_topics: BTreeMap<u32, Arc<Topic>>,
    /// Whether any topic has ever been active.
    has_used_topics: bool,
    next_scan: Instant,
    next_retirement_check: Instant,
    /// When the progress of the partitions was last sampled.
    observed_at: Instant,
    /// Receives the result of the running ping, if there is one.
    ping: Option<Receiver<PingResult>>,
    /// Receives the answers of the running lookup thread, if there is one.
    answers: Option<Receiver<LookupResult>>,
    /// Receives the answers for retired topics that have events again. Those topics get lookup
    /// threads of their own, because a thread with a failing topic can take many seconds.
    reactivation_answers: Option<Receiver<LookupResult>>,
    /// The running thread's answers about stalled topics, which are handled together when it ends.
    /// Handling one at once could cause a replacement. The other stalled topics would then
    /// have nothing in flight, and the causes of their stalls would go unreported.
    deferred_answers: Vec<LookupResult>,
    /// Whether the pool has, or is about to have, more than one producer. The driver sets it
    /// before each poll, for [`ClientState::has_several_producers`].
    pub(super) has_several_producers: bool,
}

impl MonitorShell {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        // Before the first event, the sink knows only the topics that routes name without
        // placeholders. Marking them as `Literal` keeps them from ever being retired.
        for topic in &shared.topics().list {
            topic.lock().usage = TopicUsage::Literal;
        }

        let refresh_interval = match properties::number::<u64>(
            &shared.client_properties,
            "topic.metadata.refresh.interval.ms",
        ) {
            None | Some(0) => DEFAULT_REFRESH_INTERVAL,
            Some(millis) => Duration::from_millis(millis),
        };
        let socket_timeout = properties::socket_timeout(&shared.client_properties);
        Self {
            monitor: TopicMonitor::new(
                shared.error_context.clone(),
                refresh_interval,
                socket_timeout,
            ),
            active_topics: BTreeMap::new(),
            has_used_topics: false,
            next_scan: Instant::now(),
            next_retirement_check: Instant::now(),
            observed_at: Instant::now(),
            ping: None,
            answers: None,
            reactivation_answers: None,
            deferred_answers: Vec::new(),
            has_several_producers: false,
            shared,
        }
    }

    /// Returns the monitor's record of the brokers' reachability and throttling, which also holds
    /// any request for a replacement.
    pub(super) fn health(&mut self) -> &mut ProducerHealth {
        &mut self.monitor.health
    }

    pub(super) fn cluster_state(&self) -> ClusterState {
        self.monitor.cluster_state(self.shared.mailbox.is_connected(), Instant::now())
    }

    /// Gives the results of finished lookups to the monitor, and starts those that are due. Returns
    /// how long the caller may wait.
    pub(super) fn poll_lookups(&mut self, producers: &Producers) -> Duration {
        self.receive_activated_topics();
        self.receive_ping(producers);
        self.receive_answers(producers);
        self.receive_reactivation_answers(producers);

        let now = Instant::now();
        if now < self.next_scan {
            return self.next_scan - now;
        }
        self.start_lookups(producers, now)
    }

    /// Gives the monitor the brokers' throttle times and, once per `OBSERVATION_INTERVAL`, the
    /// progress of each partition.
    pub(super) fn observe(&mut self, producers: &Producers) {
        let now = Instant::now();
        // When the relay withdraws its events, the sink stops accepting any and replaces its
        // producers. Check whether it can accept them again.
        self.monitor.resume_if_answered();
        self.read_throttle_times(now);
        if now >= self.observed_at + OBSERVATION_INTERVAL {
            self.observed_at = now;
            self.observe_topics(producers, now);
            self.ping_if_needed(producers, now);
        }
        self.perform_actions();
    }

    /// Retires idle topics, once per observation interval. The caller must keep the relay from
    /// sending meanwhile, or a retired topic could have an event in flight.
    pub(super) fn retire_idle_topics(&mut self) {
        let now = Instant::now();
        if now < self.next_retirement_check {
            return;
        }
        self.next_retirement_check = now + OBSERVATION_INTERVAL;

        // A topic is not idle if it was used since the relay read its oldest unconfirmed event.
        self.monitor.set_unconfirmed_age(*self.shared.unconfirmed_age.lock());
        let is_connected = self.shared.mailbox.is_connected();
        for topic in self.active_topics.values() {
            topic.update(|topic| self.monitor.retire_if_idle(topic, is_connected, now));
        }
        self.perform_actions();
    }

    /// Whether so many topics are retired that the producers should be replaced, to free
    /// librdkafka's state for them.
    pub(super) fn needs_new_producers(&self) -> bool {
        self.monitor.needs_new_producers(self.active_topics.len())
    }

    pub(super) fn active_topic_count(&self) -> usize {
        self.active_topics.len()
    }

    pub(super) fn on_producers_created(&mut self) {
        self.monitor.on_producers_created();
    }

    /// Gives the monitor the throttle times that the producers' statistics have reported since the
    /// last call.
    pub(super) fn read_throttle_times(&mut self, now: Instant) {
        for (broker, delay) in self.shared.throttle_times.lock().take_delays() {
            self.monitor.health.on_throttled(broker, now + delay);
        }
    }

    /// Tells the monitor that the relay's window is full, so that a silent leader times out sooner.
    pub(super) fn on_window_full(&mut self) {
        self.monitor.on_window_full();
    }

    /// Records that the producers were purged, so that nothing is in flight.
    pub(super) fn clear_in_flight(&mut self) {
        for topic in self.active_topics.values() {
            topic.lock().clear_in_flight();
        }
        self.monitor.on_purged();
    }

    /// Stops accepting events for a topic that has rejected a write with `code`, until a lookup
    /// opens it again.
    pub(super) fn close_topic(&mut self, topic: &Topic, code: Code) {
        topic.update(|topic| self.monitor.close(topic, code, Instant::now()));
        self.perform_actions();
    }

    /// Reports the whole sink to the relay as blocked by `failure`, until the condition `until` is
    /// met.
    pub(super) fn block_sink(&mut self, failure: Failure, until: Until) {
        self.monitor.block(None, failure, until);
        self.perform_actions();
    }

    /// Starts to monitor the topics that are new, or have had an event since their retirement, and
    /// makes their lookups due.
    fn receive_activated_topics(&mut self) {
        for topic in self.shared.topics().take_activated() {
            let now = Instant::now();
            topic.update(|topic| self.monitor.on_activated(topic, now));
            self.active_topics.insert(topic.index, topic);
            self.has_used_topics = true;
            self.next_scan = now;
        }
    }

    /// Samples the progress of every active topic, so that the monitor can detect stalls and
    /// recoveries.
    fn observe_topics(&mut self, producers: &Producers, now: Instant) {
        let mut samples = BTreeMap::new();
        for topic in self.active_topics.values() {
            let progress = self.monitor.observe_topic(&mut topic.lock(), now);
            samples.insert(&*topic.name, progress);
        }

        let client = self.client_state(producers);
        // The monitor uses the total only to decide whether a blocked sink has made progress. Pass
        // 0 otherwise, because summing the acknowledgements locks every topic, even retired
        // ones.
        let total_acked =
            if self.monitor.is_sink_blocked() { self.shared.topics().acked() } else { 0 };
        self.monitor.on_observed(&samples, total_acked, &client, now);
        self.shared.is_throttled.store(self.monitor.health.is_throttled(now), Ordering::Relaxed);
    }

    /// Starts one lookup thread for the reactivated (`NeedsLookup`) topics, and one for all other
    /// topics that are due. Either is skipped while the previous thread of its kind is running.
    /// Returns the time until the next lookup is due.
    fn start_lookups(&mut self, producers: &Producers, now: Instant) -> Duration {
        let is_connected = self.shared.mailbox.is_connected();
        // Never wait for longer than the interval between lookups of a topic with a problem.
        let mut wait = RECHECK_INTERVAL;
        let mut due = Vec::new();
        let mut refreshes = Vec::new();
        let mut reactivated = Vec::new();
        for topic in self.active_topics.values() {
            let state = topic.lock();
            let due_at = self.monitor.next_lookup(&state, is_connected, now);
            if due_at > now {
                wait = wait.min(due_at - now);
            } else if state.tracker.availability == TopicAvailability::NeedsLookup {
                reactivated.push(Arc::clone(topic));
            } else if state.tracker.availability == TopicAvailability::Open
                && !state.has_problem(now)
            {
                refreshes.push((state.tracker.last_lookup(), Arc::clone(topic)));
            } else {
                due.push(Arc::clone(topic));
            }
        }

        // Routine refreshes go last, and are limited to the topics with the oldest
        // metadata.
        refreshes.sort_by_key(|(last_lookup, _)| *last_lookup);
        refreshes.truncate(MAX_REFRESHES_PER_THREAD);
        due.extend(refreshes.into_iter().map(|(_, topic)| topic));

        if self.answers.is_none() {
            self.answers = self.spawn_lookup_thread(due, producers, now);
        }
        if self.reactivation_answers.is_none() {
            self.reactivation_answers = self.spawn_lookup_thread(reactivated, producers, now);
        }

        self.next_scan = now + wait.min(SCAN_INTERVAL);
        wait
    }

    /// Looks up these topics, if there are any, on another thread. That thread wakes the driver for
    /// each answer, and when it ends.
    fn spawn_lookup_thread(
        &mut self,
        due: Vec<Arc<Topic>>,
        producers: &Producers,
        now: Instant,
    ) -> Option<Receiver<LookupResult>> {
        if due.is_empty() {
            return None;
        }
        // Once the cluster counts as unreachable, each failed request is repeated with a new
        // client. If that gets an answer, the cluster is up, and only the producer is disconnected.
        let cross_check_with_new_client = self.monitor.health.is_unreachable(now);
        match spawn_lookups(&self.shared, &producers.first, due, cross_check_with_new_client) {
            Ok(answers) => Some(answers),
            Err(error) => {
                let failure = Failure::transient("cannot start a thread").cause(error);
                let client = self.client_state(producers);
                self.monitor.on_lookup_not_started(failure, &client, now);
                self.perform_actions();
                None
            }
        }
    }

    /// Starts a ping if the cluster is unavailable and no topic is active. No lookup would
    /// then show that the brokers are back.
    fn ping_if_needed(&mut self, producers: &Producers, now: Instant) {
        let is_idle = self.ping.is_none() && self.active_topics.is_empty();
        if is_idle && self.monitor.needs_ping(self.shared.mailbox.is_connected(), now) {
            let cross_check_with_new_client = self.monitor.health.is_unreachable(now);
            // If no thread can be started, the next observation tries again.
            self.ping =
                ping_cluster(&self.shared, &producers.first, cross_check_with_new_client).ok();
        }
    }

    fn receive_ping(&mut self, producers: &Producers) {
        let Some(receiver) = &self.ping else { return };
        let now = Instant::now();
        match receiver.try_recv() {
            Err(TryRecvError::Empty) => return,
            Ok(PingResult::Answered) => self.monitor.on_broker_answered(now),
            Ok(PingResult::Failed { code, new_client_answered })
                if self.active_topics.is_empty() =>
            {
                // A ping is always sent through the first producer.
                let failed = FailedLookup { code, used_producer: true, new_client_answered };
                let client = self.client_state(producers);
                self.monitor.on_ping_failed(failed, self.has_used_topics, &client, now);
            }
            // Ignore a failure if a topic has become active meanwhile, because its lookups give
            // newer evidence. Also ignore a ping without a result.
            Ok(PingResult::Failed { .. }) | Err(TryRecvError::Disconnected) => {}
        }
        self.ping = None;
        self.perform_actions();
    }

    fn receive_reactivation_answers(&mut self, producers: &Producers) {
        while let Some(answers) = &self.reactivation_answers {
            match answers.try_recv() {
                Ok(answer) => self.handle_lookup_result(answer, producers),
                Err(TryRecvError::Empty) => return,
                Err(TryRecvError::Disconnected) => {
                    self.reactivation_answers = None;
                    self.next_scan = Instant::now();
                }
            }
        }
    }

    fn receive_answers(&mut self, producers: &Producers) {
        while let Some(answers) = &self.answers {
            match answers.try_recv() {
                Ok(answer) if answer.was_stalled && answer.found.is_ok() => {
                    self.deferred_answers.push(answer);
                }
                Ok(answer) => self.handle_lookup_result(answer, producers),
                Err(TryRecvError::Empty) => return,
                Err(TryRecvError::Disconnected) => {
                    self.answers = None;
                    self.next_scan = Instant::now();
                    for answer in mem::take(&mut self.deferred_answers) {
                        self.handle_lookup_result(answer, producers);
                    }
                }
            }
        }
    }

    /// Gives the result of one lookup to the monitor, and carries out the resulting actions.
    fn handle_lookup_result(&mut self, answer: LookupResult, producers: &Producers) {
        let LookupResult {
            topic,
            availability,
            was_stalled,
            found,
            used_producer,
            new_client_answered,
            settings,
        } = answer;

        let now = Instant::now();
        match found {
            Ok(found) => {
                // If this answer ends an outage, the outage must be deducted from each partition's
                // wait before `on_topic_answer`, which would otherwise mistake those waits for
                // stalls.
                self.monitor.on_broker_answered(now);
                self.perform_actions();

                let answer = TopicAnswer { availability, was_stalled, found, settings };
                let client = self.client_state(producers);
                topic.update(|topic| self.monitor.on_topic_answer(topic, &answer, &client, now));
                // A deleted topic still accepts events until it is retired, so make the retirement
                // check due now.
                if topic.lock().usage == TopicUsage::Deleted {
                    self.next_retirement_check = now;
                }
                // No update tells the relay that it needs a new session for the new lanes.
                if topic.lock().pending_count.is_some() {
                    self.shared.mailbox.wake_relay();
                }
            }
            Err(code) => {
                // Record the attempt, because the topic's next lookup is scheduled from it.
                topic.lock().tracker.on_lookup(now);
                let lookup = FailedLookup { code, used_producer, new_client_answered };
                let client = self.client_state(producers);
                self.monitor.on_lookup_failed(lookup, &client, now);
            }
        }
        self.perform_actions();
    }

    /// Describes the current producers to the monitor, including their recent connection or
    /// authentication error, if any.
    fn client_state(&self, producers: &Producers) -> ClientState {
        ClientState {
            batch_size: producers.batch_size,
            has_several_producers: self.has_several_producers,
            failure: self.shared.client_failure(),
        }
    }

    fn perform_actions(&mut self) {
        for action in self.monitor.take_actions() {
            match action {
                MonitorAction::SendUpdates(updates) => self.shared.mailbox.put_all(updates),
                MonitorAction::Announce { topic, announcements } => {
                    self.announce(topic, announcements);
                }
                MonitorAction::DeductOutage(outage) => {
                    let now = Instant::now();
                    for topic in self.active_topics.values() {
                        topic.lock().tracker.deduct_outage(outage, now);
                    }
                }
                MonitorAction::Retire(index) => {
                    self.active_topics.remove(&index);
                }
                MonitorAction::MarkConnected => self.shared.mark_connected(),
                MonitorAction::MarkDisconnected => self.shared.mailbox.set_connected(false),
                MonitorAction::LogPartitionChange { topic, from, to } => {
                    log::warn!(
                        sink = %self.shared.name, topic = %topic, from, to,
                        "partition count changed: keys move to other partitions"
                    );
                }
            }
        }
    }

    /// Sends the topic's `announcements` to the relay, and remembers their sequence number.
    fn announce(&self, topic_index: u32, announcements: Vec<SinkUpdate>) {
        let topics = self.shared.topics();
        let Some(topic) = topics.by_index(topic_index) else { return };
        self.shared.mailbox.put_all_numbered(announcements, |number| {
            // The sink assigns the topic's events to partitions only once the relay has read up to
            // `number`, the last of these updates. If a number is already stored, the same
            // partition count was announced before. Keep that number, because replacing it would
            // make the topic's events wait again.
            topic.lock().announcement_number.get_or_insert(number);
        });
    }
}
