//! Detects stalled partitions for the monitor, reports the cause, and reopens those that have
//! recovered.
//!
//! The shell samples every topic with `observe_topic`, and passes the samples to `on_observed`. The
//! cause of a stall is determined later, by `explain_stall`, when the topic has been looked up
//! again. The monitor's `health` judges the leaders, and decides when a stall has timed out.

use std::collections::BTreeMap;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::SinkUpdate;
use tokio::time::Instant;

use super::{ClientState, TopicMonitor};
use crate::admin::Replicas;
use crate::block::{DestinationActivity, Until};
use crate::health::{PROGRESS_TIMEOUT, Replacement, StallVerdict};
use crate::partition;
use crate::topic::{LockedTopic, TopicState};
use crate::tracker::{PartitionWait, Stall};

/// The error code of a stalled topic whose metadata shows nothing wrong.
const NO_PROGRESS: &str = "NO_PROGRESS";

/// A periodic sample of one topic: its total of acknowledged events, whether any are in flight, and
/// which partitions are overdue.
#[derive(Debug)]
pub(crate) struct TopicProgress {
    acked: u64,
    has_events_in_flight: bool,
    /// The partitions that have waited at least `STALL_TIMEOUT` for an acknowledgement. This
    /// includes those that do not count as stalled because they only wait behind other
    /// partitions of a busy leader.
    long_waits: Vec<PartitionWait>,
}

// In these methods, `min_in_sync` is the topic's `min.insync.replicas`, and a `Replicas` is one
// partition's metadata.
impl TopicMonitor {
    /// Records that the relay's window is full, so that the next sample times out a silent leader
    /// sooner.
    pub fn on_window_full(&mut self) {
        self.is_window_full = true;
    }

    /// Records that the producers were purged, so that no partition is stalled any longer.
    pub fn on_purged(&mut self) {
        self.has_stall = false;
    }

    /// Samples one topic for [`Self::on_observed`], and records which of its leaders have
    /// acknowledged events. Requests new producers if its records have waited too long for its
    /// retention.
    pub fn observe_topic(&mut self, topic: &mut TopicState, now: Instant) -> TopicProgress {
        topic.tracker.observe(&topic.partition_counters, now, |wait| {
            // This runs for each partition that has had an acknowledgement since the previous
            // sample. `health` learns from it that the leader is alive, and how long a
            // wait for that leader can normally be.
            self.health.on_served(wait.leader, wait.age, now);
        });

        // A record keeps its timestamp while it waits in a producer, so it could expire on arrival
        // after a long outage. A replacement makes the relay send it again, with a new timestamp.
        let max_wait = topic.retention.max_wait().max(PROGRESS_TIMEOUT);
        if topic.tracker.stall.as_ref().is_some_and(|stall| stall.age > max_wait) {
            self.health.request_replacement(Replacement::Planned);
        }

        let long_waits = match &topic.tracker.stall {
            Some(stall) => {
                stall.partitions.iter().map(|id| topic.tracker.wait_of(*id, now)).collect()
            }
            None => Vec::new(),
        };
        TopicProgress {
            acked: topic.acked(),
            has_events_in_flight: topic.has_in_flight(),
            long_waits,
        }
    }

    /// Evaluates the samples of all active topics, keyed by name. Requests new producers if a stall
    /// has timed out, and unblocks the topics, or the sink, that have made progress.
    /// `total_acked` counts the acknowledgements of the whole sink.
    pub fn on_observed(
        &mut self,
        topics: &BTreeMap<&str, TopicProgress>,
        total_acked: u64,
        client: &ClientState,
        now: Instant,
    ) {
        // Find each topic's longest stall. A partition that only queues behind others of a busy
        // leader is not stalled.
        let mut stall_ages = BTreeMap::new();
        for (name, progress) in topics {
            let waits = progress.long_waits.iter();
            let stalled = waits.filter(|wait| !self.health.is_queueing(wait.leader, wait.age, now));
            if let Some(age) = stalled.map(|wait| wait.age).max() {
                stall_ages.insert(*name, age);
            }
        }
        self.has_stall = !stall_ages.is_empty();

        // Normally, a stall times out only if its leader is silent. With several producers, any
        // stall can time out, because a leader at its connection limit serves some producers and
        // refuses the others, so it never looks silent.
        if client.has_several_producers
            && let Some(longest) = stall_ages.values().max()
        {
            self.health.on_stall_in_pool(*longest, now);
        }
        if self.is_window_full {
            self.is_window_full = false;
            self.health.on_window_full(now);
        }

        let unblocked = self.blocks.clear_if(|name, until| {
            // A block without a topic name covers the whole sink. It must end exactly when a new
            // acknowledgement arrives, so the sink always counts as `Sending`. Counting it as idle
            // could end the block too early, and as stalled too late.
            let Some(name) = name else {
                return until.is_met(total_acked, DestinationActivity::Sending);
            };
            let Some(progress) = topics.get(name) else { return false };
            let activity = if stall_ages.contains_key(name) {
                DestinationActivity::Stalled
            } else if progress.has_events_in_flight {
                DestinationActivity::Sending
            } else {
                DestinationActivity::Idle
            };
            until.is_met(progress.acked, activity)
        });
        self.send_updates(unblocked);
    }

    /// Reports why a topic that still accepts events is stalled. A stalled partition without a
    /// leader or enough in-sync replicas is suspended. Replacing the producers then returns its
    /// events to the relay, which frees capacity for other partitions.
    pub(super) fn explain_stall(
        &mut self,
        topic: &mut LockedTopic<'_>,
        partitions: &[Replicas],
        min_in_sync: usize,
        client: &ClientState,
        now: Instant,
    ) {
        let Some(stall) = topic.state.tracker.stall.clone() else { return };
        let mut stalled = partitions.to_vec();
        stalled.retain(|it| stall.partitions.contains(&(it.partition as usize)));

        let mut unavailable = BTreeMap::new();
        for replicas in &stalled {
            if let Some(failure) = replicas.unavailability(topic.name, min_in_sync) {
                let id = replicas.partition.cast_unsigned();
                topic.state.suspended_partitions.insert(id, now);
                unavailable.insert(id, failure);
            }
        }

        // Report the unavailable partition with the lowest number. If all are available, their
        // leaders are at fault.
        if let Some((_, failure)) = unavailable.pop_first() {
            self.health.request_replacement(Replacement::Planned);
            let failure = failure.fix(self.error_context.start_brokers_fix(topic.name));
            // The block lasts until `reopen_partitions` clears it.
            self.block(Some(topic.name), failure, Until::Cleared);
        } else {
            self.report_unresponsive_leaders(topic, &stall, &stalled, client, now);
        }
    }

    /// Reports stalled partitions that have a leader and enough replicas, if the leader is silent
    /// (`Hanging`) or has served only other partitions for too long (`Starved`). A leader that
    /// is merely throttling or busy (`Slow`) is not reported.
    ///
    /// `stall` is the tracker's record from the last sample, and `stalled` has the metadata of the
    /// partitions that it lists.
    fn report_unresponsive_leaders(
        &mut self,
        topic: &mut LockedTopic<'_>,
        stall: &Stall,
        stalled: &[Replicas],
        client: &ClientState,
        now: Instant,
    ) {
        let mut is_starved = false;
        let mut hanging_partitions = Vec::new();
        for replicas in stalled {
            let wait = topic.state.tracker.wait_of(replicas.partition as usize, now);
            match self.health.on_stall(replicas.leader, wait.age, now) {
                StallVerdict::Slow => {}
                StallVerdict::Starved => is_starved = true,
                StallVerdict::Hanging => {
                    hanging_partitions.push(replicas.partition.cast_unsigned());
                }
            }
        }
        if !is_starved && hanging_partitions.is_empty() {
            return;
        }

        if stall.partitions.iter().any(|id| topic.state.has_large_in_flight(*id)) {
            // An event in flight is large enough that it may exceed a service's limit on requests.
            // Azure Event Hubs closes the connection on such a request, and librdkafka
            // would retry it forever, which looks like a stall. Stop sending large events to this
            // topic for a while, and replace the producers to cancel the request.
            topic.state.size_limit.on_large_event_stalled(now);
            self.health.request_replacement(Replacement::Planned);
            return;
        }

        // Prefer the producers' recent connection or authentication error, if there is one, because
        // it names the cause.
        let failure = client.failure.clone().unwrap_or_else(|| no_progress_failure(topic.name));
        // If the broker is unavailable, as opposed to rejecting the client, `SinkUpdate::Stalled`
        // opens the circuit breaker of each partition whose leader is silent.
        if failure.is_unavailability() {
            let updates = hanging_partitions.into_iter().map(|id| SinkUpdate::Stalled {
                lane: partition::lane(topic.index, id),
                destination: topic.name.to_owned(),
                failure: failure.clone(),
            });
            self.send_updates(updates.collect());
        }

        // `stall.acked` is the topic's total at the sample that found the stall, so an
        // acknowledgement since that sample counts as progress too.
        let until = if topic.state.suspended_partitions.is_empty() {
            Until::Progressing(stall.acked)
        } else {
            // `reopen_partitions` clears this block.
            Until::Cleared
        };
        self.block(Some(topic.name), failure, until);
    }

    /// Opens the partitions that were suspended and can accept events again.
    pub(super) fn reopen_partitions(
        &mut self,
        topic: &mut LockedTopic<'_>,
        partitions: &[Replicas],
        min_in_sync: usize,
        now: Instant,
    ) {
        let suspended_partitions = &mut topic.state.suspended_partitions;
        if suspended_partitions.is_empty() {
            return;
        }

        let mut announcements = Vec::new();
        for replicas in partitions {
            let id = replicas.partition.cast_unsigned();
            let Some(suspended_at) = suspended_partitions.get(&id) else { continue };
            // If the replication factor (`replicas.count`) is below `min.insync.replicas`, older
            // brokers reject every write, whereas newer ones require only that all
            // replicas are in sync. Only a write shows which kind this broker is, so such a
            // partition is reopened too, but not until it has been suspended for
            // `PROGRESS_TIMEOUT`.
            let may_try = replicas.count >= min_in_sync || now >= *suspended_at + PROGRESS_TIMEOUT;
            let required_in_sync = min_in_sync.min(replicas.count);
            if may_try && replicas.unavailability(topic.name, required_in_sync).is_none() {
                suspended_partitions.remove(&id);
                announcements.push(SinkUpdate::Relane(partition::lane(topic.index, id)));
            }
        }

        // The topic may have been recreated with fewer partitions.
        suspended_partitions
            .retain(|id, _| partitions.iter().any(|it| it.partition.cast_unsigned() == *id));

        self.send_updates(announcements);
        if suspended_partitions.is_empty() {
            self.unblock(Some(topic.name));
        }
    }
}

fn no_progress_failure(topic: &str) -> Failure {
    let message = format!(
        "topic `{topic}` is not acknowledging events although it has leaders and enough \
         in-sync replicas: a broker may be unresponsive, or the path to it very slow"
    );
    let fix = "check the topic's leaders and the network path to them. On a slow path, the relay \
               sends smaller requests after two timeouts. If a single event takes longer than \
               `socket.timeout.ms` to send, raise that in the sink's `properties`";
    Failure::transient(message).code(NO_PROGRESS).fix(fix)
}
