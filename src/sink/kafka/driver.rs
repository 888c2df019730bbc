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
use super::health::Replacement;
use super::monitor::TopicMonitor;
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

/// After so many refusals in a row, for another reason than the size, the topic is to blame and not its events.
const ALL: u32 = 3;

/// Before a producer that failed through no event's and no topic's fault is replaced.
const BACKOFF: Pauses =
    Pauses { first: Duration::from_millis(100), longest: Duration::from_secs(5) };

pub(super) struct Driver {
    shared: Arc<Shared>,
    in_force: CurrentProducer,
    monitor: TopicMonitor,
    /// Deliveries that are out, and since when that many.
    out: (i32, Instant),
}

impl Driver {
    pub(super) fn new(shared: Arc<Shared>, in_force: CurrentProducer) -> Self {
        Self {
            monitor: TopicMonitor::new(Arc::clone(&shared)),
            shared,
            in_force,
            out: (0, Instant::now()),
        }
    }

    /// Runs until the sink is stopped.
    pub(super) fn run(mut self, mut producer: Arc<Producer>) {
        let in_force = InForce { producer: Arc::clone(&producer), reset_by: 0 };
        *self.in_force.lock() = Some(in_force);
        loop {
            let wait = self.monitor.look(&producer);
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
                self.monitor.health.on_withdrawal();
            } else if out == 0 && self.monitor.health.resume() {
                self.take_again();
            }
            self.monitor.observe();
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
        thread::park_timeout(match self.monitor.health.pace() {
            _ if now.duration_since(self.out.1) > SILENCE => LATE_ANSWERS,
            Pace::SlowStart => ANSWERS,
            Pace::OneByOne => NEXT_ANSWER,
        });
    }

    /// A broker answers again, after everything was given back.
    fn take_again(&mut self) {
        // Only an acknowledgement may show that it is free, and nothing would be sent while it is blocked.
        self.monitor.blocks.clear_if(|name, _| name.is_none());
        let mut in_force = self.in_force.lock();
        self.shared.mailbox.put_all_noting([Report::Room], |number| {
            in_force.iter_mut().for_each(|it| it.reset_by = number);
        });
    }

    fn needs_replacement(&mut self, producer: &Producer) -> Option<Replacement> {
        if producer.context().is_failing() {
            return Some(Replacement::Failed);
        }
        let is_over = self.monitor.health.accepts_events() && self.isolation_is_over();
        self.monitor.health.replacement().or(is_over.then_some(Replacement::Planned))
    }

    fn isolation_is_over(&mut self) -> bool {
        let (topics, suspects) = (self.shared.topics(), self.shared.suspects.lock());
        let is_in_flight = suspects.values().any(|lane| topics.is_out(*lane));
        self.monitor.health.on_suspects(suspects.len(), is_in_flight, Instant::now())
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
        self.monitor.nothing_is_out();
        let diagnosis = Diagnosis::of(&failures);
        tracing::info!(
            sink = %self.shared.name, why = %why.log_name(), failures = failures.len(),
            culprits = diagnosis.culprits.len(), suspects = diagnosis.suspects.len(),
            unexplained = ?diagnosis.unexplained,
            // Deprecated names of `why` and `unexplained`.
            cause = %why.log_name(), doubt = ?diagnosis.unexplained,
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
        self.monitor.health.on_replaced(suspects, Instant::now());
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
                self.monitor.close(topic, *code);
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
        let times = self.monitor.health.on_unexplained_failure(acked);
        if let Some(code) = code {
            let failure = self.shared.client_failure();
            let failure =
                failure.unwrap_or_else(|| self.shared.site.client(code, &code.to_string()));
            if times > 0 || failure.class() == Class::Fixable {
                self.monitor.blocks.set(None, failure, Until::Acked(acked));
            }
        }
        self.shared.pause(BACKOFF.after(times))
    }

    /// Makes a producer, again and again if need be. `None`: the sink was stopped.
    fn make(&mut self) -> Option<Arc<Producer>> {
        loop {
            match make(&self.shared, self.monitor.health.pace()) {
                Ok(producer) => return Some(producer),
                Err(failure) => {
                    let acked = self.shared.topics().acked();
                    self.monitor.blocks.set(None, failure, Until::Acked(acked));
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
        reports.push(Report::Reset(self.monitor.health.pace()));
        // After the reset, by which the relay has everything back in the lanes that it knew.
        let topics = self.shared.topics();
        reports.extend(topics.list.iter().flat_map(|topic| topic.closed()));
        self.shared.mailbox.put_all_noting(reports, |number| {
            let reset_by = if self.monitor.health.accepts_events() { number } else { NEVER };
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
