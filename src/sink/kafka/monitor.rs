//! Looks up topics, opens and closes them, and reports those that are blocked. It runs in the driver's thread, and feeds
//! the producer's [health](super::health).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::Producer as _;
use tokio::time::Instant;

use super::admin::{Lookup, PATIENCE, Replicas};
use super::block::{Blocks, Until};
use super::health::{PROGRESS_TIMEOUT, ProducerHealth, Replacement, StallVerdict};
use super::inspector::{Inspected, inspect};
use super::pool::ClusterState;
use super::producers::Producers;
use super::settings::{TopicSettings, number};
use super::shared::Shared;
use super::size_settings::SizeSettings;
use super::topic::{Topic, TopicState};
use super::watch::Gate;
use super::{error, partition, properties};
use crate::primitives::failure::{Class, Failure};
use crate::sink::Report;

/// A new topic spreads through a cluster within this time: only then is a missing one worth an alert.
const GRACE: Duration = Duration::from_secs(5);

/// How often a topic that does not move is looked at, and any topic while no broker answers.
const LOOK: Duration = Duration::from_secs(5);

/// How often a topic that is well is looked at, since it may have more partitions:
/// `topic.metadata.refresh.interval.ms` unless it is set.
const REFRESH: Duration = Duration::from_secs(60);

/// How often partitions are looked at.
const OBSERVE: Duration = Duration::from_secs(1);

/// The code of a topic that does not move though nothing is wrong with it.
const NO_PROGRESS: &str = "NO_PROGRESS";

pub(super) struct TopicMonitor {
    shared: Arc<Shared>,
    pub(super) blocks: Blocks,
    /// How often a topic that is well is looked at.
    refresh: Duration,
    observed: Instant,
    has_connected: bool,
    /// Answers to the questions asked last, until all have come.
    answers: Option<Receiver<Inspected>>,
    /// Those about topics that do not move: taken in together.
    stuck: Vec<Inspected>,
    pub(super) health: ProducerHealth,
    /// The relay has said so since the partitions were last observed.
    pub(super) is_window_full: bool,
    /// Lookups neither test the other producers nor refresh their metadata.
    pub(super) has_several_producers: bool,
    has_stall: bool,
}

impl TopicMonitor {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let refresh = properties::number(&shared.client, "topic.metadata.refresh.interval.ms");
        let refresh = refresh.filter(|refresh| *refresh > 0);
        Self {
            has_connected: shared.mailbox.is_connected(),
            blocks: Blocks::new(shared.mailbox.clone()),
            health: ProducerHealth::new(properties::socket_timeout(&shared.client)),
            shared,
            refresh: refresh.map_or(REFRESH, Duration::from_millis),
            observed: Instant::now(),
            answers: None,
            stuck: Vec::new(),
            is_window_full: false,
            has_several_producers: false,
            has_stall: false,
        }
    }

    /// Takes in what was answered, and asks about every topic that is due; gives the time until the next
    /// one is.
    pub(super) fn look(&mut self, producers: &Producers) -> Duration {
        let producer = &producers.first;
        while let Some(answers) = &self.answers {
            match answers.try_recv() {
                // Each may cost the producer, and with it what is known of the others.
                Ok(answer) if answer.is_stuck && answer.found.is_ok() => self.stuck.push(answer),
                Ok(answer) => self.learn(answer, producers.batch_size),
                Err(TryRecvError::Empty) => return LOOK,
                Err(TryRecvError::Disconnected) => {
                    self.answers = None;
                    for answer in std::mem::take(&mut self.stuck) {
                        self.learn(answer, producers.batch_size);
                    }
                }
            }
        }
        let now = Instant::now();
        let (mut wait, mut topics) = (LOOK, self.shared.topics().list.clone());
        // Before the first event, no lookup would notice that a broker has come up.
        if topics.is_empty()
            && !self.has_connected
            && producer.client().fetch_cluster_id(Duration::ZERO).is_some()
        {
            self.has_connected = true;
            self.shared.connected();
        }
        topics.retain(|topic| {
            let due = self.due(topic, now);
            wait = wait.min(due.saturating_duration_since(now));
            due <= now
        });
        if topics.is_empty() {
            return wait;
        }
        match inspect(&self.shared, producer, topics, self.health.is_unreachable(now)) {
            Ok(answers) => self.answers = Some(answers),
            Err(error) => {
                self.no_answer(
                    Failure::transient("cannot start a thread").cause(error),
                    false,
                    now,
                );
            }
        }
        LOOK
    }

    fn due(&self, topic: &Topic, now: Instant) -> Instant {
        let state = topic.lock();
        let is_unsure = !self.health.is_available() || !self.shared.mailbox.is_connected();
        // Deliveries may flow again before a question is answered again: ask, and report it.
        let interval = if is_unsure || state.is_in_trouble(now) { LOOK } else { self.refresh };
        state.watch.due(interval).max(self.health.next_lookup(now))
    }

    /// Takes in what the brokers say about a topic; `batch_size` is that of the producer in force.
    fn learn(&mut self, answer: Inspected, batch_size: u32) {
        let Inspected { topic, gate, is_stuck, found, used_producer, is_deaf, settings } = answer;
        let now = Instant::now();
        let age = topic.lock().watch.looked(now);
        let found = match found {
            Ok(found) => found,
            Err(_) if self.health.excuses_lookup(PATIENCE, used_producer, now) => return,
            Err(code) => {
                let brokers = &self.shared.site.brokers;
                let failure = Failure::transient(format!("no broker of `{brokers}` is responding"));
                return self.no_answer(failure.code(error::name(code)), is_deaf, now);
            }
        };
        self.shared.connected();
        if self.health.on_lookup_answered() {
            self.blocks.clear(None);
        }
        // Closed while the brokers were asked: the answer may be older than that.
        if topic.gate() != gate {
            return;
        }
        match (gate, found) {
            (_, Lookup::Pending) => {}
            (_, Lookup::Exists(partitions)) => {
                topic.lock().watch.leaders =
                    partitions.iter().map(|it| (it.partition as usize, it.leader)).collect();
                if !self.has_known_partitions(&topic, partitions.len()) {
                    return;
                }
                let has_room = self.learn_limit(&topic, &settings, batch_size);
                if gate == Gate::Open {
                    self.reopen(&topic, &partitions, &settings);
                }
                match gate {
                    Gate::Open if is_stuck => self.explain(&topic, &partitions, &settings),
                    // If it got stuck since then, the settings that may explain it are not read yet.
                    Gate::Open => {}
                    // After the replacement.
                    Gate::Unknown | Gate::Closed if !has_room => {}
                    Gate::Unknown | Gate::Closed => self.open(&topic),
                }
            }
            (Gate::Open, Lookup::Refused(code)) => {
                self.close(&topic, code);
                self.health.request(Replacement::Planned);
            }
            (Gate::Unknown, Lookup::Refused(code)) if error::is_missing(code) && age < GRACE => {}
            // A controller may be about to change.
            (_, Lookup::Uncreated(failure)) => {
                if failure.class() == Class::Fixable || age >= GRACE {
                    self.blocks.set(Some(&topic.name), failure, Until::Cleared);
                }
            }
            (Gate::Unknown | Gate::Closed, Lookup::Refused(code)) => {
                let failure = self.shared.site.topic(&topic.name, code);
                self.blocks.set(Some(&topic.name), failure, Until::Cleared);
            }
        }
    }

    /// Whether the topic takes batches of `batch_size` bytes. Where it does not, the producer is replaced.
    fn learn_limit(&mut self, topic: &Topic, settings: &TopicSettings, batch_size: u32) -> bool {
        let mut state = topic.lock();
        state.limit.learn(SizeSettings::of(settings));
        let is_small = state.limit.bytes().is_some_and(|limit| (1..batch_size).contains(&limit));
        if is_small {
            self.health.request(Replacement::Planned);
        }
        !is_small
    }

    /// Opens a topic that exists.
    fn open(&mut self, topic: &Topic) {
        {
            let mut state = topic.lock();
            state.watch.open(Instant::now());
            state.shut.clear();
        }
        self.shared.mailbox.put_all_noting(topic.relanes(), |number| {
            // Later reports tell the relay what it knows already.
            topic.lock().told_by.get_or_insert(number);
        });
        self.blocks.clear(Some(&topic.name));
    }

    /// `false`: their number has changed, and the relay takes up the new one with a new session.
    fn has_known_partitions(&mut self, topic: &Topic, count: usize) -> bool {
        let (from, was_reported, is_known) = {
            let mut state = topic.lock();
            (state.flows.len(), state.grown.is_some(), state.learn_partitions(count))
        };
        if !is_known && !was_reported {
            tracing::warn!(
                sink = %self.shared.name, topic = %topic.name, from, to = count,
                "partition count changed: keys move to other partitions"
            );
            if self.has_several_producers {
                self.health.request(Replacement::Planned);
            }
        }
        is_known
    }

    /// Hands nothing over to `topic` until it is opened again.
    pub(super) fn close(&mut self, topic: &Topic, code: Code) {
        let acked = {
            let mut state = topic.lock();
            let acked = state.acked();
            state.watch.close(code, acked, Instant::now());
            acked
        };
        let until = if error::is_missing(code) { Until::Cleared } else { Until::Acked(acked) };
        self.blocks.set(Some(&topic.name), self.shared.site.topic(&topic.name, code), until);
    }

    /// The producer is gone, with all that was out.
    pub(super) fn nothing_is_out(&mut self) {
        self.shared.topics().list.iter().for_each(|topic| topic.lock().nothing_is_out());
    }

    /// Notes now and then which partitions do not move, and which topics move again.
    pub(super) fn observe(&mut self) {
        let now = Instant::now();
        for (broker, delay) in self.shared.throttle_times.lock().drain(..) {
            self.health.on_throttled(broker, now + delay);
        }
        if now.saturating_duration_since(self.observed) < OBSERVE {
            return;
        }
        self.observed = now;
        let topics = self.shared.topics();
        for topic in &topics.list {
            let TopicState { watch, flows, .. } = &mut *topic.lock();
            watch.observe(flows, now, |leader| self.health.on_acknowledged(leader, now));
        }
        let longest_stall = topics
            .list
            .iter()
            .filter_map(|it| it.lock().watch.stall.as_ref().map(|stall| stall.age))
            .max();
        self.has_stall = longest_stall.is_some();
        if let Some(age) = longest_stall.filter(|_| self.has_several_producers) {
            self.health.on_stall_in_pool(age, now);
        }
        self.shared.is_throttled.store(self.health.is_throttled(now), Ordering::Relaxed);
        if std::mem::take(&mut self.is_window_full) {
            self.health.on_window_full(now);
        }
        self.blocks.clear_if(|name, until| match name.and_then(|name| topics.find(name)) {
            None => until.has_come(topics.acked(), true, false),
            Some(topic) => {
                let state = topic.lock();
                until.has_come(state.acked(), state.is_out(), state.watch.stall.is_some())
            }
        });
    }

    pub(super) fn cluster_state(&self) -> ClusterState {
        if self.has_stall || !self.health.is_available() || !self.shared.mailbox.is_connected() {
            ClusterState::Degraded
        } else if self.health.is_throttled(Instant::now()) {
            ClusterState::Throttled
        } else {
            ClusterState::Healthy
        }
    }

    /// Reports why an open topic does not move, if it does not. Partitions that can take nothing are shut: what
    /// is out for them goes back with the producer, and the others have its room for themselves.
    fn explain(&mut self, topic: &Topic, partitions: &[Replicas], settings: &TopicSettings) {
        let Some(stall) = topic.lock().watch.stall.clone() else { return };
        let name = &topic.name;
        let least = number(settings, "min.insync.replicas").unwrap_or(1);
        let lacks = partitions.iter().filter_map(|found| {
            let id = u32::try_from(found.partition).ok()?;
            let is_stuck = stall.partitions.contains(&(id as usize));
            Some((id, found.lack(name, least).filter(|_| is_stuck)?))
        });
        let lacks: BTreeMap<u32, Failure> = lacks.collect();
        let stalled = partitions
            .iter()
            .filter(|it| lacks.is_empty() && stall.partitions.contains(&(it.partition as usize)));
        let verdict = |it: &Replicas| {
            (it.partition, self.health.on_stall(it.leader, stall.age, Instant::now()))
        };
        let verdicts: Vec<_> = stalled.map(verdict).collect();
        if lacks.is_empty() && verdicts.iter().all(|(_, it)| *it == StallVerdict::Slow) {
            return;
        }
        if lacks.is_empty() && stall.partitions.iter().any(|id| topic.lock().has_large_out(*id)) {
            // The client would repeat a request for ever if the broker closes the connection over its size.
            topic.lock().limit.stall(Instant::now());
            self.health.request(Replacement::Planned);
            return;
        }
        let until = if lacks.is_empty() && topic.lock().shut.is_empty() {
            // Not as of now: it may have moved while the brokers were asked, and never move again.
            Until::Flowing(stall.acked)
        } else {
            Until::Cleared
        };
        if !lacks.is_empty() {
            topic.lock().shut.extend(lacks.keys().map(|id| (*id, Instant::now())));
            self.health.request(Replacement::Planned);
        }
        let lack =
            lacks.into_values().next().map(|it| it.fix(self.shared.site.start_brokers(name)));
        let failure = lack.or_else(|| self.shared.client_failure());
        let failure = failure.unwrap_or_else(|| {
            Failure::transient(format!(
                "topic `{name}` is not acknowledging events although it has leaders and enough \
                 in-sync replicas: a broker may be unresponsive"
            ))
            .code(NO_PROGRESS)
        });
        let hanging = verdicts
            .iter()
            .filter(|(_, it)| *it == StallVerdict::Hanging && failure.is_unavailability());
        self.shared.mailbox.put_all(hanging.map(|(id, _)| Report::Stalled {
            lane: partition::lane(topic.index, id.cast_unsigned()),
            destination: name.to_string(),
            failure: failure.clone(),
        }));
        self.blocks.set(Some(name), failure, until);
    }

    /// Opens the partitions that were shut and can take events again.
    fn reopen(&mut self, topic: &Topic, partitions: &[Replicas], settings: &TopicSettings) {
        let least = number(settings, "min.insync.replicas").unwrap_or(1);
        let is_well = |found: &Replicas, since: Instant| {
            // Newer brokers ask for no more replicas than there are; with older ones, only a try can show it.
            let is_sure = found.count >= least || since.elapsed() >= PROGRESS_TIMEOUT;
            is_sure && found.lack(&topic.name, least.min(found.count)).is_none()
        };
        let (opened, is_open) = {
            let mut state = topic.lock();
            if state.shut.is_empty() {
                return;
            }
            let well = partitions.iter().filter_map(|found| {
                let id = u32::try_from(found.partition).ok()?;
                is_well(found, *state.shut.get(&id)?).then_some(id)
            });
            let opened: Vec<u32> = well.collect();
            // The topic may have been made again with fewer.
            let exists =
                |id: u32| partitions.iter().any(|it| u32::try_from(it.partition) == Ok(id));
            state.shut.retain(|id, _| exists(*id) && !opened.contains(id));
            (opened, state.shut.is_empty())
        };
        let lanes = opened.into_iter().map(|id| Report::Relane(partition::lane(topic.index, id)));
        self.shared.mailbox.put_all(lanes);
        if is_open {
            self.blocks.clear(Some(&topic.name));
        }
    }

    /// Nothing is known, because of `failure` or what the client has noticed.
    fn no_answer(&mut self, failure: Failure, others_answered: bool, now: Instant) {
        self.health.on_lookup_failed(others_answered, now);
        let is_late = self.health.is_unreachable(now);
        self.shared.mailbox.set_connected(false);
        let failure = self.shared.client_failure().unwrap_or(failure);
        let topics = self.shared.topics();
        let is_stuck = topics.list.iter().any(|topic| topic.lock().watch.stall.is_some());
        if is_late || is_stuck || failure.class() == Class::Fixable {
            self.blocks.set(None, failure, Until::Cleared);
        }
    }
}
