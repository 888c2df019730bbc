//! Decides whether the cluster as a whole is reachable, from whether its brokers answer metadata
//! requests.
//!
//! A failed lookup marks the sink as disconnected. The sink is also blocked if lookups keep
//! failing, if a partition is stalled, or if an operator must fix the cause.

use std::time::Duration;

use pgoutbox_primitives::failure::{Failure, FailureClass};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::{ClientState, MonitorAction, TopicMonitor};
use crate::admin::ADMIN_TIMEOUT as LOOKUP_TIMEOUT;
use crate::block::Until;
use crate::error;
use crate::pool::ClusterState;

/// A lookup that no broker answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedLookup {
    pub code: Code,
    /// Whether the lookup was sent through a producer, where a throttling broker would delay it
    /// along with the deliveries.
    pub used_producer: bool,
    /// Whether the request was repeated with a newly created client, and a broker answered that.
    /// This suggests that the cluster is up, and only the producer is disconnected.
    pub new_client_answered: bool,
}

impl TopicMonitor {
    /// Summarizes the cluster's health for the producer pool. `is_connected` is the connection
    /// state that the sink currently reports to the relay.
    pub fn cluster_state(&self, is_connected: bool, now: Instant) -> ClusterState {
        if self.has_stall || !self.is_cluster_available(is_connected) {
            ClusterState::Degraded
        } else if self.health.is_throttled(now) {
            ClusterState::Throttled
        } else {
            ClusterState::Healthy
        }
    }

    /// Whether the sink is connected, its last lookup was answered, and it accepts events.
    pub(super) fn is_cluster_available(&self, is_connected: bool) -> bool {
        is_connected && self.health.is_available()
    }

    /// Records that a broker has answered a lookup or a ping, which ends any outage.
    ///
    /// [`MonitorAction::DeductOutage`] subtracts the outage from the time that each partition has
    /// waited for an acknowledgement. The caller must carry out that action before it passes a
    /// topic's metadata to [`Self::on_topic_answer`], which would otherwise report those partitions
    /// as stalled.
    pub fn on_broker_answered(&mut self, now: Instant) {
        if let Some(outage) = self.outage_to_deduct(now) {
            self.actions.push(MonitorAction::DeductOutage(outage));
            // The outage may explain why leaders were silent, so they are judged again at the next
            // stall.
            self.health.forget_hanging_leaders();
        }

        self.actions.push(MonitorAction::MarkConnected);
        let were_lookups_failing = self.health.on_lookup_answered();
        if were_lookups_failing {
            // `None` stands for the whole sink.
            self.unblock(None);
        }
    }

    /// Marks the sink as disconnected, unless recent acknowledgements or throttling show that the
    /// cluster is reachable.
    pub fn on_lookup_failed(&mut self, lookup: FailedLookup, client: &ClientState, now: Instant) {
        if self.health.explains_lookup_timeout(LOOKUP_TIMEOUT, lookup.used_producer, now) {
            return;
        }
        self.health.on_lookup_failed(lookup.new_client_answered, now);

        let message = format!("no broker of `{}` is responding", self.error_context.brokers);
        let failure = Failure::transient(message).code(error::name(lookup.code));
        self.disconnect(failure, client, now);
    }

    /// Whether a sink that has no topic to look up must send a ping now: the cluster is
    /// unavailable, and the backoff after the last failed request has ended. Without pings, such a
    /// sink would never notice that the brokers are back.
    pub fn needs_ping(&self, is_connected: bool, now: Instant) -> bool {
        !self.is_cluster_available(is_connected) && now >= self.health.next_lookup(now)
    }

    /// Treats a failed ping like a failed lookup if the sink has ever used a topic.
    /// Otherwise it reports nothing, because the sink may belong to a standby relay, which does not
    /// read its sinks' updates.
    pub fn on_ping_failed(
        &mut self,
        ping: FailedLookup,
        has_used_topics: bool,
        client: &ClientState,
        now: Instant,
    ) {
        if has_used_topics {
            self.on_lookup_failed(ping, client, now);
        } else {
            self.health.on_lookup_failed(ping.new_client_answered, now);
        }
    }

    /// Records that the thread for a lookup could not be started, and marks the sink as
    /// disconnected.
    pub fn on_lookup_not_started(&mut self, failure: Failure, client: &ClientState, now: Instant) {
        // No request was sent, so there is no sign that the brokers would answer another client.
        let new_client_answered = false;
        self.health.on_lookup_failed(new_client_answered, now);
        self.disconnect(failure, client, now);
    }

    /// Makes the sink accept events again. It stops accepting them when the relay withdraws those
    /// in flight, and resumes once the producers are replaced and a broker has answered.
    pub fn resume_if_answered(&mut self) {
        let is_replacement_pending = self.health.replacement().is_some();
        if is_replacement_pending {
            return;
        }

        let has_resumed = self.health.resume();
        if has_resumed {
            // Unblock the whole sink (topic `None`), even if its block waits for an
            // acknowledgement. That wait would never end, because the relay sends nothing to a
            // blocked sink.
            let unblocked = self.blocks.clear_if(|topic, _| topic.is_none());
            self.send_updates(unblocked);
        }
    }

    /// Returns how much to deduct from each partition's wait for an acknowledgement, so that the
    /// outage that ends now does not count as a stall. Returns `None` if there was no outage.
    fn outage_to_deduct(&self, now: Instant) -> Option<Duration> {
        let first_failure = self.health.unreachable_since()?;
        if self.health.is_unreachable(now) {
            // Deduct the entire wait. The outage began some time before it was noticed, and the
            // producers have yet to reconnect.
            return Some(Duration::MAX);
        }
        // Lookups failed only briefly, perhaps because they went to one hanging broker in a working
        // cluster. If each such failure reset the waits, that broker's partitions would
        // never time out. So deduct only the time since the first failed lookup was sent, which was
        // `LOOKUP_TIMEOUT` before its failure.
        Some(now.saturating_duration_since(first_failure) + LOOKUP_TIMEOUT)
    }

    /// Marks the sink as disconnected, and blocks it unless the failure may be brief and harmless.
    fn disconnect(&mut self, failure: Failure, client: &ClientState, now: Instant) {
        self.actions.push(MonitorAction::MarkDisconnected);

        // A recent connection or authentication error explains more than the lookup's own failure.
        let failure = client.failure.clone().unwrap_or(failure);
        if self.health.is_unreachable(now)
            || self.has_stall
            || failure.class() == FailureClass::Fixable
        {
            self.block(None, failure, Until::Cleared);
        }
    }
}
