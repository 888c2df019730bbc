//! The monitor's decisions about the cluster as a whole, from whether brokers answer lookups.

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::{ClientState, MonitorAction, TopicMonitor};
use crate::primitives::failure::{Class, Failure};
use crate::sink::kafka::admin::PATIENCE;
use crate::sink::kafka::block::Until;
use crate::sink::kafka::error;
use crate::sink::kafka::pool::ClusterState;

/// A lookup that no broker answered.
#[derive(Clone, Copy, Debug)]
pub(in crate::sink::kafka) struct FailedLookup {
    pub code: Code,
    /// Whether the lookup shared its connection with deliveries.
    pub used_producer: bool,
    /// Whether a broker answered another client afterwards.
    pub others_answered: bool,
}

impl TopicMonitor {
    pub fn cluster_state(&self, is_connected: bool, now: Instant) -> ClusterState {
        if self.has_stall || !self.is_cluster_available(is_connected) {
            ClusterState::Degraded
        } else if self.health.is_throttled(now) {
            ClusterState::Throttled
        } else {
            ClusterState::Healthy
        }
    }

    pub(super) fn is_cluster_available(&self, is_connected: bool) -> bool {
        is_connected && self.health.is_available()
    }

    /// Records that a broker has answered. Its actions must be carried out before the answer itself is passed in.
    pub fn on_broker_answered(&mut self) {
        self.actions.push(MonitorAction::MarkConnected);
        let was_unreachable = self.health.on_lookup_answered();
        if was_unreachable {
            self.unblock(None);
        }
    }

    pub fn on_lookup_failed(&mut self, lookup: FailedLookup, client: &ClientState, now: Instant) {
        if self.health.excuses_lookup(PATIENCE, lookup.used_producer, now) {
            return;
        }
        self.health.on_lookup_failed(lookup.others_answered, now);

        let message = format!("no broker of `{}` is responding", self.site.brokers);
        let failure = Failure::transient(message).code(error::name(lookup.code));
        self.disconnect(failure, client, now);
    }

    pub fn on_lookup_not_started(&mut self, failure: Failure, client: &ClientState, now: Instant) {
        self.health.on_lookup_failed(false, now);
        self.disconnect(failure, client, now);
    }

    /// Accepts events again after a withdrawal, once the producers are replaced and a broker has answered.
    pub fn resume_if_answered(&mut self) {
        if self.health.replacement().is_none() && self.health.resume() {
            // Only an acknowledgement could clear this block, and nothing is sent while it stands.
            let unblocked = self.blocks.clear_if(|topic, _| topic.is_none());
            self.report(unblocked);
        }
    }

    /// Marks the sink as disconnected, and blocks it unless the failure may be brief and harmless.
    fn disconnect(&mut self, failure: Failure, client: &ClientState, now: Instant) {
        self.actions.push(MonitorAction::MarkDisconnected);
        let failure = client.failure.clone().unwrap_or(failure);
        if self.health.is_unreachable(now) || self.has_stall || failure.class() == Class::Fixable {
            self.block(None, failure, Until::Cleared);
        }
    }
}
