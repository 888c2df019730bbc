//! Closes the producers when the sink's driver replaces them, and attributes their failures to
//! events and topics.
//!
//! After a failed delivery, it may be unknown whether the broker has written the event. If it has
//! not, a later event of the same producer could be written in its place, out of order. So the
//! producers are purged and never used again. Only then does the driver send `SinkUpdate::Reset`,
//! which makes the relay retry its unsettled events, in order.
//!
//! A [`Diagnosis`] sorts the failures by cause. A failure is *unexplained* if neither an event nor
//! a topic has caused it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::FailureClass;
use pgoutbox_primitives::log;
use pgoutbox_sink::{Outcome, SinkUpdate};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::block::Until;
use super::error;
use super::failures::{Circumstances, Diagnosis, FailedDelivery, is_size_error};
use super::health::Replacement;
use super::monitor_shell::MonitorShell;
use super::pool::STATISTICS_INTERVAL;
use super::producers::Producers;
use super::properties;
use super::shared::Shared;
use super::size_settings::{MAX_MESSAGE_BYTES, SEGMENT_BYTES, SizeSettings};
use super::time::TimestampLimit;
use super::topic::Topic;
use super::tracker::TopicAvailability;

/// After this many rejections in a row, other than for size, the topic is at fault and not its
/// events.
const MAX_CONSECUTIVE_REJECTIONS: u32 = 3;

/// The backoff after a failure that no event and no topic explains.
pub(super) const REPLACEMENT_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(100), longest: Duration::from_secs(5) };

/// The backoff after a write was rejected for exceeding a quota.
const THROTTLE_BACKOFF: Duration = Duration::from_secs(1);

/// How often purged producers are polled for their last statistics.
const STATISTICS_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for statistics after they are due.
const STATISTICS_TOLERANCE: Duration = Duration::from_millis(500);

/// The broker ID for throttling that cannot be attributed to a broker.
const UNKNOWN_BROKER: i32 = -1;

/// Closes the producers for one replacement. It borrows the parts of the driver's state that this
/// updates.
pub(super) struct Replacer<'a> {
    pub(super) shared: &'a Shared,
    pub(super) monitor: &'a mut MonitorShell,
}

impl Replacer<'_> {
    /// Empties the producers, drops them, and acts on their failures. Returns the updates that the
    /// relay must receive before `SinkUpdate::Reset`, and how long to wait before creating new
    /// producers.
    pub(super) fn close(
        &mut self,
        producers: Arc<Producers>,
        why: Replacement,
    ) -> (Vec<SinkUpdate>, Duration) {
        if self.shared.mailbox.pending_recall().is_some() {
            self.monitor.health().on_withdrawal();
        }
        if self.monitor.health().accepts_events() {
            producers.drain();
        } else {
            // The relay has withdrawn its events, which a drain would keep sending.
            producers.purge();
        }
        let may_lack_reports = !producers.is_empty();
        let failures = producers.deliveries.take_failures();
        let fatal = producers.fatal_error();
        let batch_size = producers.batch_size;

        // `POLICY_VIOLATION` normally closes its topic. But Azure Event Hubs also answers with it
        // when its throttling delay exceeds the request's timeout. If throttling is the
        // cause, keep the topic open, and only back off.
        let violates_policy = failures.iter().any(|failed| failed.code == Code::PolicyViolation);
        let is_backpressure = violates_policy && self.detect_throttling(&producers);
        if is_backpressure {
            // Remember the rejection, so that the sink can report that a quota limits it.
            self.shared.throttle_times.lock().on_rejected(Instant::now());
        }
        let merges_requests = producers.merges_requests;
        let circumstances = Circumstances { merges_requests, may_lack_reports, is_backpressure };
        let diagnosis = Diagnosis::of(&failures, circumstances);

        log::info!(
            sink = %self.shared.name, why = %why.log_name(), failures = failures.len(),
            culprits = diagnosis.culprits.len(), suspects = diagnosis.suspects.len(),
            unexplained = ?diagnosis.unexplained,
            fatal = fatal.as_ref().map(|(_, reason)| reason.as_str()),
            "replacing the producer"
        );
        // A request without an answer may still be in its socket. Otherwise the connections are
        // left alone, so that a lookup in progress does not fail.
        if failures.iter().any(|failed| failed.may_be_written) {
            producers.disconnect();
        }
        // Dropping the producers can take long, and a handover need not wait for that.
        self.shared.mailbox.end_recall();
        drop(producers);
        self.monitor.clear_in_flight();
        for code in &diagnosis.codes {
            self.shared.metrics.count_failure(&error::name(*code));
        }

        self.learn_limits(&diagnosis, batch_size);
        let mut updates = self.apply_diagnosis(&diagnosis);
        // Tell the relay which events the broker certainly does not have.
        let unwritten = failures.iter().filter(|failed| !failed.may_be_written);
        updates.push(SinkUpdate::Withdrawn(unwritten.map(|failed| failed.id).collect()));

        if is_backpressure && diagnosis.unexplained.is_none() {
            return (updates, THROTTLE_BACKOFF);
        }
        // Back off only after a failure without a known cause. `Planned` and `Withdrawn` (the relay
        // took its events back) are not failures.
        let is_explained = !diagnosis.culprits.is_empty()
            || !diagnosis.suspects.is_empty()
            || !diagnosis.closed_topics.is_empty()
            || matches!(why, Replacement::Planned | Replacement::Withdrawn);
        if is_explained && diagnosis.unexplained.is_none() {
            return (updates, Duration::ZERO);
        }

        // With a `code`, `record_unexplained_failure` may report the whole sink as blocked. Allow
        // that only if a delivery or a producer has failed. Otherwise, as when a broker has stopped
        // answering, only back off.
        let code = if why == Replacement::Failed {
            diagnosis.unexplained.or(fatal.map(|(code, _)| code))
        } else {
            None
        };
        (updates, self.record_unexplained_failure(code))
    }

    /// Returns whether a policy violation is due to throttling. It may wait for the producers' next
    /// statistics, because only those have the throttle time of the response that failed.
    fn detect_throttling(&mut self, producers: &Producers) -> bool {
        // On Event Hubs, which its host name identifies, assume throttling without waiting for
        // evidence.
        if properties::is_event_hubs(&self.shared.error_context.brokers) {
            self.monitor.health().on_throttled(UNKNOWN_BROKER, Instant::now());
            return true;
        }

        let deadline = Instant::now() + STATISTICS_INTERVAL + STATISTICS_TOLERANCE;
        loop {
            let now = Instant::now();
            self.monitor.read_throttle_times(now);
            if self.monitor.health().is_throttled(now) {
                return true;
            }
            if now >= deadline {
                return false;
            }
            thread::park_timeout(STATISTICS_POLL_INTERVAL);
            producers.poll();
        }
    }

    /// Rereads the limits of the topics that rejected a size or a timestamp. `batch_size` is the
    /// closed producers' limit in bytes.
    fn learn_limits(&self, diagnosis: &Diagnosis, batch_size: u32) {
        let topics = self.shared.topics();
        let settings = |topic: &Topic| {
            let settings =
                self.shared.create_admin_client().map(|admin| admin.topic_settings(&topic.name));
            settings.unwrap_or_default()
        };

        let too_large =
            Vec::from_iter(diagnosis.too_large.iter().filter_map(|index| topics.by_index(*index)));
        for topic in &too_large {
            let size_settings = SizeSettings::of(&settings(topic));
            topic.lock().size_limit.update_settings(size_settings);
        }

        // One topic with a lower limit explains the rejection of a whole request. Otherwise the
        // limit is unknown: the settings cannot be read, or a gateway has its own.
        let is_limit_known = too_large.iter().any(|topic| {
            topic.lock().size_limit.configured().is_some_and(|limit| limit < batch_size)
        });
        if !is_limit_known && let Some(bytes) = diagnosis.estimate_size_limit(batch_size) {
            log::info!(
                sink = %self.shared.name, bytes,
                "lowering the batch size, because a request was rejected as too large"
            );
            for topic in &too_large {
                topic.lock().size_limit.set_estimate(bytes);
            }
        }

        // Remember the size of each event that was too large on its own, and which setting it
        // exceeded.
        for culprit in diagnosis.culprits.iter().filter(|culprit| is_size_error(culprit.code)) {
            if let Some(topic) = topics.by_index(culprit.topic()) {
                // This code is Kafka's `RECORD_LIST_TOO_LARGE`, which means that the batch is
                // larger than a log segment.
                let exceeds_segment = culprit.code == Code::MessageBatchTooLarge;
                let setting = if exceeds_segment { SEGMENT_BYTES } else { MAX_MESSAGE_BYTES };
                topic.lock().size_limit.on_rejected(culprit.size, setting, Instant::now());
            }
        }

        // For each topic that has rejected a timestamp, remember which timestamps it accepts, so
        // that the sink can reject events outside that range without sending them.
        let timestamp_culprits =
            diagnosis.culprits.iter().filter(|culprit| culprit.code == Code::InvalidTimestamp);
        let topic_indexes: BTreeSet<_> = timestamp_culprits.map(FailedDelivery::topic).collect();
        for index in topic_indexes {
            let Some(topic) = topics.by_index(index) else { continue };
            let settings = settings(topic);
            topic.lock().timestamp_limit = Some(TimestampLimit::new(&settings, Instant::now()));
        }
    }

    /// Closes the topics that reject all writes, and records the suspects. Returns a rejection
    /// for each culprit.
    fn apply_diagnosis(&mut self, diagnosis: &Diagnosis) -> Vec<SinkUpdate> {
        let topics = self.shared.topics();
        for (index, code) in &diagnosis.closed_topics {
            if let Some(topic) = topics.by_index(*index) {
                self.monitor.close_topic(topic, *code);
            }
        }

        // The events of a closed topic cannot be retried to find a culprit, so they do not remain
        // suspects.
        let is_closed = |index| {
            topics
                .by_index(index)
                .is_some_and(|topic| topic.availability() == TopicAvailability::Closed)
        };
        diagnosis.update_suspects(&mut self.shared.suspects.lock(), is_closed);

        let error_context = &self.shared.error_context;
        let mut updates = Vec::new();
        for culprit in &diagnosis.culprits {
            let Some(topic) = topics.by_index(culprit.topic()) else { continue };
            let mut state = topic.lock();
            let name = &topic.name;
            let size = culprit.size;
            let failure = match culprit.code {
                Code::InvalidTimestamp => error_context.topic_failure(name, culprit.code),
                code if is_size_error(code) => error_context.too_large(
                    name,
                    size,
                    &state.size_limit,
                    self.shared.max_event_size,
                ),
                _ => {
                    // A single rejection makes the event a poison event. Several without an
                    // acknowledgement in between are reported as a problem of
                    // the topic, which an operator must fix.
                    let consecutive_rejections = state.count_rejection();
                    if consecutive_rejections >= MAX_CONSECUTIVE_REJECTIONS {
                        error_context.topic_rejects_all(name, culprit)
                    } else {
                        error_context.invalid_event(name, culprit)
                    }
                }
            };
            updates.push(SinkUpdate::Outcome(culprit.id, Outcome::Rejected(failure)));
        }
        updates
    }

    /// Counts an unexplained failure, and returns the backoff, which grows while nothing is
    /// acknowledged between failures. If the failure has an error `code`, and has repeated or
    /// needs an operator, the sink is reported as blocked until its next acknowledgement.
    fn record_unexplained_failure(&mut self, code: Option<Code>) -> Duration {
        let acked = self.shared.topics().acked();
        let earlier_failures = self.monitor.health().on_unexplained_failure(acked);
        if let Some(code) = code {
            // Prefer a recent connection or authentication error, because it names the cause.
            let failure = self.shared.client_failure();
            let failure = failure.unwrap_or_else(|| {
                self.shared.error_context.client_failure(code, &code.to_string())
            });
            if earlier_failures > 0 || failure.class() == FailureClass::Fixable {
                self.monitor.block_sink(failure, Until::Acked(acked));
            }
        }
        REPLACEMENT_BACKOFF.jittered_delay(earlier_failures)
    }
}
