//! Determines from a receipt where an event went, and in which Kafka cluster `pgoutbox verify` must
//! look for its record.
//!
//! The routes and sinks may have been different when the receipt was written.

use std::collections::HashMap;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_relay::receipt::{Disposition, FinalOutcome, Receipt};
use pgoutbox_sink::ClusterIdentity;
use pgoutbox_sink_kafka::log::TopicLogs;

use super::partitions::ComparedTopic;

/// The name of the default sink, which only prints events, in a trial or a configuration without
/// `sinks`. Old receipts can name it: up to release 0.6.0, a trial could continue from a polling
/// relay's stored progress, and so print events that were meant for Kafka.
const PRINTING_SINK: &str = "stdout";

/// Where an event went, according to its receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Whereabouts {
    /// The event was printed, which does not deliver it.
    Printed,
    /// The event was skipped, dead-lettered in the database, or accepted by an operator as
    /// undelivered.
    SkippedOrDead,
    /// A route discarded the event.
    Dropped,
    /// A sink other than Kafka acknowledged the event.
    OtherSink,
    /// The event went to a Kafka cluster that no configured sink is connected to.
    OtherCluster,
    /// The record must be looked for in the cluster of the sink with this index.
    Kafka { sink: usize, cluster: ClusterMatch },
}

/// Whether the cluster that acknowledged an event is the one in which its record is looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterMatch {
    Same,
    /// The receipt names no cluster, the connected cluster has reported no ID, or the same broker
    /// addresses now lead to another cluster.
    Uncertain,
}

/// The Kafka cluster of each configured Kafka sink.
#[derive(Debug)]
pub(super) struct ConnectedClusters(Vec<ConnectedCluster>);

#[derive(Debug)]
struct ConnectedCluster {
    sink_index: usize,
    sink_name: String,
    /// The cluster's ID and a digest of its broker addresses, or `None` if the cluster has
    /// reported no ID.
    identity: Option<ClusterIdentity>,
}

impl Whereabouts {
    /// Returns whether the receipt says that the event is in its current topic.
    pub(super) fn is_in_topic(
        self,
        current_topic: &ComparedTopic,
        disposition: &Disposition,
    ) -> bool {
        matches!(self, Self::Kafka { sink, .. } if sink == current_topic.sink)
            && disposition.destination.as_deref() == Some(&*current_topic.name)
    }
}

impl ConnectedClusters {
    /// Collects the clusters' identities from `logs`, the topic readers by sink index.
    pub(super) fn new(config: &Config<PostgresConfig>, logs: &HashMap<usize, TopicLogs>) -> Self {
        let mut clusters = Vec::new();
        for (sink, (name, _)) in config.sinks.iter().enumerate() {
            if let Some(logs) = logs.get(&sink) {
                let identity = logs.cluster().cloned();
                clusters.push(ConnectedCluster {
                    sink_index: sink,
                    sink_name: name.clone(),
                    identity,
                });
            }
        }
        Self(clusters)
    }

    /// Returns where the event went according to `receipt`.
    pub(super) fn locate(&self, receipt: &Receipt, current_topic: &ComparedTopic) -> Whereabouts {
        let disposition = &receipt.disposition;
        let sink_name = match (disposition.outcome, &disposition.sink) {
            (FinalOutcome::Delivered | FinalOutcome::DeadLettered, Some(name)) => name,
            (FinalOutcome::Dropped, _) => return Whereabouts::Dropped,
            _ => return Whereabouts::SkippedOrDead,
        };
        if let Some(cluster) = &disposition.cluster {
            return self.locate_cluster(cluster, current_topic);
        }

        // The receipt names no cluster, so it is from a sink other than Kafka, or from a release
        // before 0.7.0.
        let sink_with_same_name =
            self.0.iter().find(|it| it.sink_name == *sink_name).map(|it| it.sink_index);
        let in_kafka = Whereabouts::Kafka {
            sink: sink_with_same_name.unwrap_or(current_topic.sink),
            cluster: ClusterMatch::Uncertain,
        };
        // `record` is the partition and offset of the event's record, which only a Kafka sink
        // reports.
        if receipt.record.is_some() {
            return in_kafka;
        }
        if sink_name == PRINTING_SINK {
            return Whereabouts::Printed;
        }
        // Kafka omits the offset when it acknowledges some retries. So a receipt without an offset
        // still counts as Kafka's if it names a configured Kafka sink and the event's
        // current topic.
        if sink_with_same_name.is_some() && in_kafka.is_in_topic(current_topic, disposition) {
            return in_kafka;
        }
        Whereabouts::OtherSink
    }

    /// Finds the sink that is connected to `stored`, the cluster that a receipt names.
    fn locate_cluster(
        &self,
        stored: &ClusterIdentity,
        current_topic: &ComparedTopic,
    ) -> Whereabouts {
        let has_same_id = |cluster: &ConnectedCluster| {
            cluster.identity.as_ref().is_some_and(|identity| identity.id == stored.id)
        };
        if let Some(sink) = self.find_sink(current_topic, has_same_id) {
            return Whereabouts::Kafka { sink, cluster: ClusterMatch::Same };
        }

        // A cluster that was erased and rebuilt has a new ID at the same addresses. That loss of
        // events must not be mistaken for a planned move to another cluster. A cluster that has
        // reported no ID cannot be ruled out either.
        let may_be_rebuilt = |cluster: &ConnectedCluster| {
            cluster
                .identity
                .as_ref()
                .is_none_or(|identity| identity.brokers_digest == stored.brokers_digest)
        };
        match self.find_sink(current_topic, may_be_rebuilt) {
            Some(sink) => Whereabouts::Kafka { sink, cluster: ClusterMatch::Uncertain },
            None => Whereabouts::OtherCluster,
        }
    }

    /// Returns the index of a sink whose cluster `matches`. Several sinks can share a cluster, so
    /// it prefers the sink of the current topic.
    fn find_sink(
        &self,
        current_topic: &ComparedTopic,
        matches: impl Fn(&ConnectedCluster) -> bool,
    ) -> Option<usize> {
        let mut candidates = self.0.iter().filter(|cluster| matches(cluster));
        let first = candidates.next()?;
        let preferred = candidates.find(|cluster| cluster.sink_index == current_topic.sink);
        Some(preferred.unwrap_or(first).sink_index)
    }
}
