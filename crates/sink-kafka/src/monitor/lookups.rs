//! Decides when the monitor looks up a topic, and how the answer changes the topic's availability.
//! The parent module has a table of the transitions.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_primitives::failure::FailureClass;
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::{ClientState, MonitorAction, TopicMonitor};
use crate::admin::{Replicas, TopicLookup};
use crate::block::Until;
use crate::error;
use crate::health::Replacement;
use crate::settings::{TopicSettings, number};
use crate::size_settings::SizeSettings;
use crate::topic::{LockedTopic, TopicState};
use crate::tracker::TopicAvailability;
use crate::usage::TopicUsage;

/// How often a topic with a problem is looked up. While no broker answers, this applies to every
/// topic.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A new topic becomes known to all brokers within this time, so a missing one is not reported
/// sooner.
const PROPAGATION_TIME: Duration = Duration::from_secs(5);

/// What a broker has answered about a topic.
#[derive(Debug)]
pub(crate) struct TopicAnswer {
    /// The topic's availability when the lookup began. The answer is ignored if the availability
    /// differs now.
    pub availability: TopicAvailability,
    /// Whether a partition was stalled when the lookup began.
    pub was_stalled: bool,
    pub found: TopicLookup,
    /// The topic's configuration on the broker, such as `min.insync.replicas`. It is empty if it
    /// was not needed, or cannot be read.
    pub settings: TopicSettings,
}

impl TopicMonitor {
    /// Returns when the topic must be looked up next.
    pub fn next_lookup(&self, topic: &TopicState, is_connected: bool, now: Instant) -> Instant {
        // While the cluster counts as unavailable, even healthy topics use the short interval. A
        // sink that is blocked as unreachable is unblocked only by an answered lookup, even
        // if deliveries have already resumed.
        let has_problem = !self.is_cluster_available(is_connected) || topic.has_problem(now);
        let interval = if has_problem { RECHECK_INTERVAL } else { self.refresh_interval };
        // After a lookup that no broker answered, the lookups of all topics back off.
        let end_of_backoff = self.health.next_lookup(now);
        topic.tracker.next_lookup_at(interval).max(end_of_backoff)
    }

    /// Opens, closes or blocks the topic according to a lookup's answer, and requests new producers
    /// if the current ones cannot continue.
    pub fn on_topic_answer(
        &mut self,
        topic: &mut LockedTopic<'_>,
        answer: &TopicAnswer,
        client: &ClientState,
        now: Instant,
    ) {
        // `on_lookup` records the time of this lookup, and returns how long the topic has had its
        // current availability.
        let since_availability_change = topic.state.tracker.on_lookup(now);
        let may_be_propagating = since_availability_change < PROPAGATION_TIME;
        // Ignore the answer if the availability changed or the topic was retired during the lookup.
        // For example, metadata from before a rejected write must not reopen the topic that
        // this write has closed.
        if topic.state.tracker.availability != answer.availability
            || topic.state.usage == TopicUsage::Retired
        {
            return;
        }
        // A topic that a route names without placeholders (`Literal`) must exist even while it has
        // no events.
        let is_needed = topic.state.usage == TopicUsage::Literal || topic.state.has_in_flight();

        match (answer.availability, &answer.found) {
            (_, TopicLookup::Pending) => {}
            (_, TopicLookup::Exists(partitions)) => {
                self.on_found(topic, partitions, answer, client, now);
            }
            (TopicAvailability::Open, TopicLookup::Refused(code))
                if error::is_missing(*code) && !is_needed =>
            {
                // An unused topic has been deleted. Have it retired, so that the sink neither
                // reports it as missing nor creates it again.
                topic.state.usage = TopicUsage::Deleted;
            }
            (TopicAvailability::NeedsLookup, TopicLookup::Refused(_)) => {
                // The topic may have been deleted while it was retired. With the availability
                // `Unknown`, the next lookup creates it again, if the sink is configured to create
                // topics. The producers must be replaced, because they would continue with the old
                // topic's sequence numbers.
                topic.state.tracker.set_availability(TopicAvailability::Unknown, now);
                self.health.request_replacement(Replacement::Planned);
            }
            (TopicAvailability::Open, TopicLookup::Refused(code)) => {
                // The topic no longer accepts events. The replacement returns those that are still
                // in flight to the relay.
                self.close(topic, *code, now);
                self.health.request_replacement(Replacement::Planned);
            }
            (TopicAvailability::Unknown, TopicLookup::Refused(code))
                if error::is_missing(*code) && may_be_propagating => {}
            (
                TopicAvailability::Unknown | TopicAvailability::Closed,
                TopicLookup::Refused(code),
            ) => {
                let failure = self.error_context.topic_failure(topic.name, *code);
                self.block(Some(topic.name), failure, Until::Cleared);
            }
            (_, TopicLookup::CreationFailed(failure)) => {
                // A `Fixable` failure needs an operator, and is reported at once. Any other may
                // only mean that Kafka's controller is changing, so it is reported
                // only if it outlasts `PROPAGATION_TIME`.
                if failure.class() == FailureClass::Fixable || !may_be_propagating {
                    self.block(Some(topic.name), failure.clone(), Until::Cleared);
                }
            }
        }
    }

    /// Closes and blocks the topic because of the error `code`. It accepts no events until a lookup
    /// opens it again.
    pub fn close(&mut self, topic: &mut LockedTopic<'_>, code: Code, now: Instant) {
        let acked = topic.state.acked();
        topic.state.tracker.close(code, acked, now);

        // A lookup shows that a missing topic is back, but only an acknowledgement shows that
        // writes are allowed again.
        let until = if error::is_missing(code) { Until::Cleared } else { Until::Acked(acked) };
        let failure = self.error_context.topic_failure(topic.name, code);
        self.block(Some(topic.name), failure, until);
    }

    /// Records the leaders, retention, partition count and size limit of an existing topic. Then
    /// opens it if the producers can serve it, or, if it is open already, checks its suspended
    /// and stalled partitions.
    fn on_found(
        &mut self,
        topic: &mut LockedTopic<'_>,
        partitions: &[Replicas],
        answer: &TopicAnswer,
        client: &ClientState,
        now: Instant,
    ) {
        let leaders = partitions.iter().map(|it| (it.partition as usize, it.leader));
        topic.state.tracker.leaders = leaders.collect();
        topic.state.retention.update(&answer.settings);
        let is_count_usable = self.learn_partition_count(topic, partitions.len(), client);
        if !is_count_usable {
            return;
        }

        topic.state.size_limit.update_settings(SizeSettings::of(&answer.settings));
        let limit = topic.state.size_limit.bytes();
        // A limit below the producers' batch size requires new producers. A limit of 0 is ignored:
        // no batch could satisfy it, and shrinking the batches would affect all other
        // topics too.
        let needs_smaller_batches = limit.is_some_and(|it| (1..client.batch_size).contains(&it));
        if needs_smaller_batches {
            self.health.request_replacement(Replacement::Planned);
        }

        if answer.availability == TopicAvailability::Open {
            let min_in_sync = number(&answer.settings, "min.insync.replicas").unwrap_or(1);
            self.reopen_partitions(topic, partitions, min_in_sync, now);
            // Report the cause of a stall, and suspend the partitions that lack a leader or
            // replicas. If the stall began only during this lookup,
            // `min.insync.replicas` may not have been read, so leave that to the next lookup.
            if answer.was_stalled {
                self.explain_stall(topic, partitions, min_in_sync, client, now);
            }
        } else if !needs_smaller_batches {
            self.open(topic, now);
        }
    }

    /// Records the partition count from a lookup. Returns whether events can be sent with it now,
    /// without a new session of the relay or new producers.
    fn learn_partition_count(
        &mut self,
        topic: &mut LockedTopic<'_>,
        count: usize,
        client: &ClientState,
    ) -> bool {
        // `learn_partitions` does not put a changed count into use, but stores it in
        // `pending_count`. If that is already set, an earlier lookup has logged and handled
        // the change.
        let was_logged = topic.state.pending_count.is_some();
        let is_unchanged = topic.state.learn_partitions(count);
        if is_unchanged {
            return true;
        }
        if was_logged {
            return false;
        }
        let old_count = topic.state.partition_counters.len();
        self.actions.push(MonitorAction::LogPartitionChange {
            topic: Arc::from(topic.name),
            from: old_count,
            to: count,
        });

        // A new count moves keys to other partitions. An active topic may have events in flight, so
        // it keeps its count until the relay's next session. A retired topic has none, and
        // can switch now.
        //
        // A topic that awaits a lookup is new or was retired. This one is not new, because it
        // already had a partition count.
        let was_retired = topic.state.awaits_lookup();
        if was_retired {
            topic.state.adopt_count_within_session();
        }

        // A lookup refreshes only the first producer's metadata, so any others would not know the
        // new count. Kafka never removes partitions, so a topic with fewer was recreated,
        // and the producers' sequence numbers do not match it.
        let needs_new_producers =
            client.has_several_producers || (was_retired && count < old_count);
        if needs_new_producers {
            self.health.request_replacement(Replacement::Planned);
        }
        was_retired && !needs_new_producers
    }

    /// Opens and unblocks the topic, and announces its lanes.
    fn open(&mut self, topic: &mut LockedTopic<'_>, now: Instant) {
        topic.state.tracker.open(now);
        topic.state.suspended_partitions.clear();
        self.actions.push(MonitorAction::Announce {
            topic: topic.index,
            announcements: topic.lane_announcements(),
        });
        self.unblock(Some(topic.name));
    }
}
