//! Which topics take events, which are blocked, and why: asked of the brokers, decided here, in the driver's
//! thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::Producer as _;
use tokio::time::Instant;

use super::admin::{Lookup, Replicas};
use super::block::{Blocks, Until};
use super::inspector::{Inspected, inspect};
use super::producer::Producer;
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

/// How long nothing is asked after no broker has answered.
const PAUSE: Duration = Duration::from_secs(1);

/// How long no broker may answer before that is reported.
const UNREACHABLE: Duration = Duration::from_secs(10);

/// How long brokers may answer another client but not the producer's, before the producer is replaced. librdkafka
/// waits up to 15 s between two attempts to connect (`reconnect.backoff.max.ms`), and once a broker says that the
/// cluster has none, it attempts nothing ever again.
const DEAF: Duration = Duration::from_secs(15);

/// How often partitions are looked at.
const OBSERVE: Duration = Duration::from_secs(1);

/// A partition that does not move for this long, for no reason that can be found, costs the producer.
pub(super) const HOPELESS: Duration = Duration::from_secs(60);

/// The code of a topic that does not move though nothing is wrong with it.
const NO_PROGRESS: &str = "NO_PROGRESS";

/// Why a producer is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replacement {
    /// A delivery failed, or the producer did.
    Failed,
    /// It does not move, and nothing else is wrong.
    Hopeless,
    /// It finds no broker, though there are some.
    Deaf,
    /// Its batches are too large for a topic, a topic was closed, or the pace changes: nothing failed.
    Planned,
    /// The relay withdraws its events. Purging them leaves gaps in the producer's sequence numbers.
    Withdrawn,
}

pub(super) struct TopicHealth {
    shared: Arc<Shared>,
    pub(super) blocks: Blocks,
    /// How often a topic that is well is looked at.
    refresh: Duration,
    observed: Instant,
    /// Answers to the questions asked last, until all have come.
    answers: Option<Receiver<Inspected>>,
    /// Those about topics that do not move: taken in together.
    stuck: Vec<Inspected>,
    /// When no broker answered first and last, if none has since.
    unreachable: Option<(Instant, Instant)>,
    /// Since when brokers answer others, but not the producer.
    deaf: Option<Instant>,
    /// Since when nothing is taken, because the relay wanted everything back.
    pub(super) away: Option<Instant>,
    /// When a broker last answered.
    answered: Option<Instant>,
    /// Why the producer must be replaced, if it must.
    pub(super) replacement: Option<Replacement>,
}

impl TopicHealth {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let refresh = properties::number(&shared.client, "topic.metadata.refresh.interval.ms");
        let refresh = refresh.filter(|refresh| *refresh > 0);
        Self {
            blocks: Blocks::new(shared.mailbox.clone()),
            shared,
            refresh: refresh.map_or(REFRESH, Duration::from_millis),
            observed: Instant::now(),
            answers: None,
            stuck: Vec::new(),
            unreachable: None,
            deaf: None,
            away: None,
            answered: None,
            replacement: None,
        }
    }

    /// Takes in what was answered, and asks about every topic that is due; gives the time until the next
    /// one is.
    pub(super) fn look(&mut self, producer: &Arc<Producer>) -> Duration {
        while let Some(answers) = &self.answers {
            match answers.try_recv() {
                // Each may cost the producer, and with it what is known of the others.
                Ok(answer) if answer.is_stuck && answer.found.is_ok() => self.stuck.push(answer),
                Ok(answer) => self.learn(answer, producer.context().batch_size),
                Err(TryRecvError::Empty) => return LOOK,
                Err(TryRecvError::Disconnected) => {
                    self.answers = None;
                    for answer in std::mem::take(&mut self.stuck) {
                        self.learn(answer, producer.context().batch_size);
                    }
                }
            }
        }
        let now = Instant::now();
        let (mut wait, mut topics) = (LOOK, self.shared.topics().list.clone());
        topics.retain(|topic| {
            let due = self.due(topic, now);
            wait = wait.min(due.saturating_duration_since(now));
            due <= now
        });
        if topics.is_empty() {
            return wait;
        }
        let is_long = |(since, _)| now.saturating_duration_since(since) >= UNREACHABLE;
        match inspect(&self.shared, producer, topics, self.unreachable.is_some_and(is_long)) {
            Ok(answers) => self.answers = Some(answers),
            Err(error) => {
                self.no_answer(Failure::transient("cannot start a thread").cause(error), now);
            }
        }
        LOOK
    }

    /// Whether a broker has answered since the relay wanted everything back; only once.
    pub(super) fn is_back(&mut self) -> bool {
        let is_back =
            self.away.take_if(|since| self.answered.is_some_and(|at| at > *since)).is_some();
        if is_back {
            // Only an acknowledgement may show that it is free, and nothing would be sent while it is blocked.
            self.blocks.clear_if(|name, _| name.is_none());
        }
        is_back
    }

    fn due(&self, topic: &Topic, now: Instant) -> Instant {
        let state = topic.lock();
        let is_away = self.unreachable.is_some() || self.away.is_some();
        let is_unsure = is_away || !self.shared.mailbox.is_connected();
        // Deliveries may flow again before a question is answered again: ask, and report it.
        let interval = if is_unsure || state.is_in_trouble(now) { LOOK } else { self.refresh };
        let paused = self.unreachable.map_or(now, |(_, last)| last + PAUSE);
        state.watch.due(interval).max(paused)
    }

    /// Takes in what the brokers say about a topic; `batch_size` is that of the producer in force.
    fn learn(&mut self, answer: Inspected, batch_size: u32) {
        let Inspected { topic, gate, is_stuck, found, is_deaf, settings } = answer;
        let now = Instant::now();
        let age = topic.lock().watch.looked(now);
        self.deaf = is_deaf.then(|| self.deaf.unwrap_or(now));
        if self.deaf.is_some_and(|since| now.saturating_duration_since(since) >= DEAF) {
            self.replacement = Some(Replacement::Deaf);
        }
        let found = match found {
            Ok(found) => found,
            Err(code) => {
                let brokers = &self.shared.site.brokers;
                let failure = Failure::transient(format!("no broker of `{brokers}` is responding"));
                return self.no_answer(failure.code(error::name(code)), now);
            }
        };
        self.answered = Some(now);
        self.shared.connected();
        if self.unreachable.take().is_some() {
            self.blocks.clear(None);
        }
        // Closed while the brokers were asked: the answer may be older than that.
        if topic.gate() != gate {
            return;
        }
        match (gate, found) {
            (_, Lookup::Pending) => {}
            (_, Lookup::Exists(partitions)) => {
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
                self.replacement = Some(Replacement::Planned);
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
            self.replacement = Some(Replacement::Planned);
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
    fn has_known_partitions(&self, topic: &Topic, count: usize) -> bool {
        let (from, was_reported, is_known) = {
            let mut state = topic.lock();
            (state.flows.len(), state.grown.is_some(), state.learn_partitions(count))
        };
        if !is_known && !was_reported {
            tracing::warn!(
                sink = %self.shared.name, topic = %topic.name, from, to = count,
                "partition count changed: keys move to other partitions"
            );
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
        self.replacement = None;
        self.deaf = None;
    }

    /// Notes now and then which partitions do not move, and which topics move again.
    pub(super) fn observe(&mut self) {
        let now = Instant::now();
        if now.saturating_duration_since(self.observed) < OBSERVE {
            return;
        }
        self.observed = now;
        let topics = self.shared.topics();
        for topic in &topics.list {
            let TopicState { watch, flows, .. } = &mut *topic.lock();
            watch.observe(flows, now);
        }
        self.blocks.clear_if(|name, until| match name.and_then(|name| topics.find(name)) {
            None => until.has_come(topics.acked(), true, false),
            Some(topic) => {
                let state = topic.lock();
                until.has_come(state.acked(), state.is_out(), state.watch.stall.is_some())
            }
        });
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
        if lacks.is_empty() && stall.partitions.iter().any(|id| topic.lock().has_large_out(*id)) {
            // The client would repeat a request for ever if the broker closes the connection over its size.
            topic.lock().limit.stall(Instant::now());
            self.replacement = Some(Replacement::Planned);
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
            self.replacement = Some(Replacement::Planned);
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
        if stall.age >= HOPELESS && failure.peer_code() == Some(NO_PROGRESS) {
            self.replacement = Some(Replacement::Hopeless);
        }
        self.blocks.set(Some(name), failure, until);
    }

    /// Opens the partitions that were shut and can take events again.
    fn reopen(&mut self, topic: &Topic, partitions: &[Replicas], settings: &TopicSettings) {
        let least = number(settings, "min.insync.replicas").unwrap_or(1);
        let is_well = |found: &Replicas, since: Instant| {
            // Newer brokers ask for no more replicas than there are; with older ones, only a try can show it.
            let is_sure = found.count >= least || since.elapsed() >= HOPELESS;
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
    fn no_answer(&mut self, failure: Failure, now: Instant) {
        let (since, last) = self.unreachable.get_or_insert((now, now));
        *last = now;
        let is_late = now.saturating_duration_since(*since) >= UNREACHABLE;
        self.shared.mailbox.set_connected(false);
        let failure = self.shared.client_failure().unwrap_or(failure);
        let topics = self.shared.topics();
        let is_stuck = topics.list.iter().any(|topic| topic.lock().watch.stall.is_some());
        if is_late || is_stuck || failure.class() == Class::Fixable {
            self.blocks.set(None, failure, Until::Cleared);
        }
    }
}
