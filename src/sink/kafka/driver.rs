//! Owns the life of producers: polls the one in force, and replaces it when something has failed.
//!
//! A failed delivery may still have been written, and whatever the same producer sends after it may fill the
//! gap that it left. So after the first failure nothing more is handed over, what is out gets a short time,
//! the rest is purged, and the producer is dropped and never used again. Only then is the relay asked to send
//! everything unsettled again, in order, to a fresh one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::Producer as _;
use tokio::time::Instant;

use super::block::Until;
use super::error;
use super::failures::{Diagnosis, Failed, is_size};
use super::health::{HOPELESS, Replacement, TopicHealth};
use super::producer::{CurrentProducer, InForce, NEVER, Producer, drain, make, purge, serve};
use super::shared::Shared;
use super::size_settings::{MAX_MESSAGE_BYTES, SEGMENT_BYTES, SizeSettings};
use super::time::TimeLimit;
use super::topic::Topic;
use super::watch::Gate;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Class;
use crate::sink::{Outcome, Pace, Report};

/// How long brokers' answers gather, so that the driver and the relay wake once for many; and where an event
/// waits for each of them.
const ANSWERS: Duration = Duration::from_millis(5);
const NEXT_ANSWER: Duration = Duration::from_micros(500);

/// The same once no answer has come for [`SILENCE`].
const LATE_ANSWERS: Duration = Duration::from_millis(50);
const SILENCE: Duration = Duration::from_secs(1);

/// How long the thread rests while nothing is out, unless it is woken.
const REST: Duration = Duration::from_millis(500);

/// While nothing is out in the lanes of suspects for this long, they are not on their way any more.
const GONE: Duration = Duration::from_millis(500);

/// After so many refusals in a row, for another reason than the size, the topic is to blame and not its events.
const ALL: u32 = 3;

/// Before a producer that failed through no event's and no topic's fault is replaced.
const BACKOFF: Pauses =
    Pauses { first: Duration::from_millis(100), longest: Duration::from_secs(5) };

pub(super) struct Driver {
    shared: Arc<Shared>,
    in_force: CurrentProducer,
    health: TopicHealth,
    pace: Pace,
    /// Suspects left, and since when that many.
    suspects: (usize, Instant),
    /// When something was last out in the lane of a suspect.
    tried: Instant,
    /// Replacements in a row without an acknowledgement, and the count of those at the last one.
    fruitless: (u32, u64),
    /// Deliveries that are out, and since when that many.
    out: (i32, Instant),
}

impl Driver {
    pub(super) fn new(shared: Arc<Shared>, in_force: CurrentProducer) -> Self {
        Self {
            health: TopicHealth::new(Arc::clone(&shared)),
            shared,
            in_force,
            pace: Pace::SlowStart,
            suspects: (0, Instant::now()),
            tried: Instant::now(),
            fruitless: (0, 0),
            out: (0, Instant::now()),
        }
    }

    /// Runs until the sink is stopped.
    pub(super) fn run(mut self, mut producer: Arc<Producer>) {
        let in_force = InForce { producer: Arc::clone(&producer), reset_by: 0 };
        *self.in_force.lock() = Some(in_force);
        loop {
            let wait = self.health.look(&producer);
            // Set before the look at what is out: who hands something over after that wakes us.
            self.shared.rests.store(true, Ordering::SeqCst);
            let out = serve(&producer);
            if let Some(deadline) = self.shared.stop_at.get().copied() {
                return self.finish(&producer, deadline);
            }
            if self.shared.wants_room.swap(false, Ordering::AcqRel) {
                self.shared.mailbox.put(Report::Room);
            }
            if self.shared.gives_back.swap(false, Ordering::AcqRel) {
                self.give_back();
            } else if out == 0 && self.health.is_back() {
                self.take_again();
            }
            self.health.observe();
            let Some(why) = self.needs_replacement(&producer) else {
                self.rest(out, wait);
                continue;
            };
            let Some(fresh) = self.replace(producer, why) else { return };
            producer = fresh;
        }
    }

    /// Lets answers gather for a while; with nothing `out`, rests until something is handed over, or for `wait`.
    fn rest(&mut self, out: i32, wait: Duration) {
        if out == 0 {
            return thread::park_timeout(wait.min(REST));
        }
        self.shared.rests.store(false, Ordering::SeqCst);
        let now = Instant::now();
        if out != self.out.0 {
            self.out = (out, now);
        }
        thread::park_timeout(match self.pace {
            _ if now.duration_since(self.out.1) > SILENCE => LATE_ANSWERS,
            Pace::SlowStart => ANSWERS,
            Pace::OneByOne => NEXT_ANSWER,
        });
    }

    /// Has the producer replaced: it would otherwise send its events when a broker returns, although the relay has
    /// parked them, and an operator may have skipped them.
    fn give_back(&mut self) {
        self.health.replacement = Some(Replacement::Withdrawn);
        self.health.away = Some(Instant::now());
    }

    /// A broker answers again, after everything was given back.
    fn take_again(&self) {
        let mut in_force = self.in_force.lock();
        self.shared.mailbox.put_all_noting([Report::Room], |number| {
            in_force.iter_mut().for_each(|it| it.reset_by = number);
        });
    }

    fn needs_replacement(&mut self, producer: &Producer) -> Option<Replacement> {
        if producer.context().is_failing() {
            return Some(Replacement::Failed);
        }
        let is_over = self.health.away.is_none() && self.isolation_is_over();
        self.health.replacement.or(is_over.then_some(Replacement::Planned))
    }

    /// Every suspect has been acknowledged or refused, or has left its lane behind a culprit of its key; or
    /// nothing that could clear the rest moves any more.
    fn isolation_is_over(&mut self) -> bool {
        if self.pace == Pace::SlowStart {
            return false;
        }
        let (topics, now) = (self.shared.topics(), Instant::now());
        let suspects = self.shared.suspects.lock();
        if suspects.len() != self.suspects.0 {
            self.suspects = (suspects.len(), now);
        }
        if suspects.values().any(|lane| topics.is_out(*lane)) {
            self.tried = now;
        }
        suspects.is_empty()
            || now.saturating_duration_since(self.tried) >= GONE
            || now.saturating_duration_since(self.suspects.1) >= HOPELESS
    }

    /// Empties and drops the producer, and puts a fresh one in force. `None`: the sink was stopped.
    fn replace(&mut self, producer: Arc<Producer>, why: Replacement) -> Option<Arc<Producer>> {
        drop(self.in_force.lock().take());
        if self.isolation_is_over() {
            self.shared.suspects.lock().clear();
        }
        drain(&producer);
        let failures = producer.context().take_failures();
        let fatal = producer.client().fatal_error();
        let batch_size = producer.context().batch_size;
        drop(producer);
        self.health.nothing_is_out();
        let diagnosis = Diagnosis::of(&failures);
        tracing::info!(
            sink = %self.shared.name, ?why, failures = failures.len(),
            culprits = diagnosis.culprits.len(), suspects = diagnosis.suspects.len(),
            unexplained = ?diagnosis.unexplained,
            // Deprecated names of `why` and `unexplained`.
            cause = ?why, doubt = ?diagnosis.unexplained,
            fatal = fatal.as_ref().map(|(_, reason)| reason.as_str()),
            "replacing the producer"
        );
        diagnosis.codes.iter().for_each(|code| self.shared.metrics.failed(&error::name(*code)));
        self.learn_limits(&diagnosis, batch_size);
        let mut reports = self.act_on(&diagnosis);
        let unwritten = failures.iter().filter(|failed| !failed.may_be_written);
        reports.push(Report::Withdrawn(unwritten.map(|failed| failed.id).collect()));
        let is_explained = !diagnosis.culprits.is_empty()
            || !diagnosis.suspects.is_empty()
            || !diagnosis.closed.is_empty()
            || matches!(why, Replacement::Planned | Replacement::Withdrawn);
        if diagnosis.unexplained.is_some() || !is_explained {
            let code = diagnosis.unexplained.or(fatal.map(|(code, _)| code));
            if self.back_off(code.filter(|_| why == Replacement::Failed)) {
                return None;
            }
        }
        let suspects = self.shared.suspects.lock().len();
        self.suspects = (suspects, Instant::now());
        self.tried = Instant::now();
        self.pace = if suspects == 0 { Pace::SlowStart } else { Pace::OneByOne };
        let fresh = self.make()?;
        self.put_in_force(Arc::clone(&fresh), reports);
        Some(fresh)
    }

    /// A refusal for size or time means that what is known of the topic's limits may be out of date. Batches were of
    /// at most `batch_size` bytes.
    fn learn_limits(&self, diagnosis: &Diagnosis, batch_size: u32) {
        let topics = self.shared.topics();
        let settings = |topic: &Topic| {
            let settings = self.shared.admin().map(|admin| admin.topic_settings(&topic.name));
            settings.unwrap_or_default()
        };
        for (index, refused) in &diagnosis.too_large {
            let Some(topic) = topics.at(*index) else { continue };
            let told = SizeSettings::of(&settings(topic));
            let mut state = topic.lock();
            state.limit.learn(told);
            if told.lowest().is_none() && *refused > 0 {
                // It may not be read: halve until nothing is refused as a batch any more.
                let half = u32::try_from(refused / 2).unwrap_or(u32::MAX);
                state.limit.guess(half.max(1024).min(batch_size));
            }
        }
        for culprit in diagnosis.culprits.iter().filter(|culprit| is_size(culprit.code)) {
            if let Some(topic) = topics.at(culprit.topic()) {
                let is_segment = culprit.code == Code::MessageBatchTooLarge;
                let setting = if is_segment { SEGMENT_BYTES } else { MAX_MESSAGE_BYTES };
                topic.lock().limit.refuse(culprit.size, setting, Instant::now());
            }
        }
        let untimely = diagnosis.culprits.iter().filter(|it| it.code == Code::InvalidTimestamp);
        for index in untimely.map(Failed::topic).collect::<BTreeSet<_>>() {
            let Some(topic) = topics.at(index) else { continue };
            let settings = settings(topic);
            topic.lock().times = Some(TimeLimit::new(&settings, Instant::now()));
        }
    }

    /// Closes topics and looks for culprits; gives the reports of those that were found.
    fn act_on(&mut self, diagnosis: &Diagnosis) -> Vec<Report> {
        let topics = self.shared.topics();
        for (index, code) in &diagnosis.closed {
            if let Some(topic) = topics.at(*index) {
                self.health.close(topic, *code);
            }
        }
        let is_closed = |index| topics.at(index).is_some_and(|topic| topic.gate() == Gate::Closed);
        diagnosis.update(&mut self.shared.suspects.lock(), is_closed);
        let rejected = diagnosis.culprits.iter().filter_map(|culprit| {
            let (topic, site) = (topics.at(culprit.topic())?, &self.shared.site);
            let mut state = topic.lock();
            let (name, size) = (&topic.name, culprit.size);
            let failure = match culprit.code {
                Code::InvalidTimestamp => site.topic(name, culprit.code),
                code if is_size(code) => site.too_large(name, size, &state.limit),
                _ if state.refused_in_a_row() >= ALL => site.refuses_all(name, culprit),
                _ => site.invalid(name, culprit),
            };
            Some(Report::Outcome(culprit.id, Outcome::Rejected(failure)))
        });
        rejected.collect()
    }

    /// Waits before the next attempt, longer each time that nothing was acknowledged in between; `code` says
    /// what failed. `true`: the sink was stopped.
    fn back_off(&mut self, code: Option<Code>) -> bool {
        let acked = self.shared.topics().acked();
        let (times, before) = self.fruitless;
        let times = if acked > before { 0 } else { times };
        self.fruitless = (times.saturating_add(1), acked);
        if let Some(code) = code {
            let failure = self.shared.client_failure();
            let failure =
                failure.unwrap_or_else(|| self.shared.site.client(code, &code.to_string()));
            if times > 0 || failure.class() == Class::Fixable {
                self.health.blocks.set(None, failure, Until::Acked(acked));
            }
        }
        self.shared.pause(BACKOFF.after(times))
    }

    /// Makes a producer, again and again if need be. `None`: the sink was stopped.
    fn make(&mut self) -> Option<Arc<Producer>> {
        loop {
            match make(&self.shared, self.pace) {
                Ok(producer) => return Some(producer),
                Err(failure) => {
                    let acked = self.shared.topics().acked();
                    self.health.blocks.set(None, failure, Until::Acked(acked));
                }
            }
            if self.shared.pause(BACKOFF.longest) {
                return None;
            }
        }
    }

    /// Puts a fresh producer in force, and reports in one go what goes with it: until the relay has taken
    /// that, it would hand over what must come later.
    fn put_in_force(&self, producer: Arc<Producer>, mut reports: Vec<Report>) {
        let mut in_force = self.in_force.lock();
        reports.push(Report::Reset(self.pace));
        // After the reset, by which the relay has everything back in the lanes that it knew.
        let topics = self.shared.topics();
        reports.extend(topics.list.iter().flat_map(|topic| topic.closed()));
        self.shared.mailbox.put_all_noting(reports, |number| {
            let reset_by = if self.health.away.is_some() { NEVER } else { number };
            *in_force = Some(InForce { producer, reset_by });
        });
    }

    /// Gives what is out until `deadline`.
    fn finish(self, producer: &Producer, deadline: Instant) {
        drop(self.in_force.lock().take());
        while producer.in_flight_count() > 0 && Instant::now() < deadline {
            thread::park_timeout(Duration::from_millis(5));
            serve(producer);
            if producer.context().is_failing() {
                break;
            }
        }
        purge(producer);
        self.shared.mailbox.set_connected(false);
    }
}
