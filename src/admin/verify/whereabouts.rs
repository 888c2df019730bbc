//! Interprets a receipt: where did the event go, compared with where today's routes would send it?

use std::collections::HashMap;

use super::lanes::ComparedTopic;
use crate::config::{Config, PostgresConfig};
use crate::relay::receipt::{Disposition, FinalOutcome, Receipt};
use crate::sink::ClusterIdentity;
use crate::sink::kafka::log::TopicLogs;

/// The name of the sink of `pgoutbox run --url`, and of a configuration without `sinks`. Up to 0.6.0, such a trial could take
/// over a polling relay and consume its events.
const PRINTING_SINK: &str = "stdout";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Whereabouts {
    /// The event was printed, which does not deliver it.
    Printed,
    /// The event was skipped, dead-lettered in the database, or accepted as unsent.
    GivenUp,
    /// A route discarded the event.
    Dropped,
    /// A sink other than Kafka acknowledged the event.
    OtherSink,
    /// A Kafka cluster that no sink is connected to acknowledged the event.
    OtherCluster,
    /// The record must be looked for in the cluster of the sink with this index.
    Kafka { sink: usize, cluster: ClusterMatch },
}

/// Whether the cluster that acknowledged an event is the one in which its record is looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterMatch {
    Same,
    /// The receipt names no cluster, or the same broker addresses now lead to another one.
    Uncertain,
}

/// The Kafka sinks of the configuration.
#[derive(Debug)]
pub(super) struct ConnectedClusters(Vec<ConnectedCluster>);

#[derive(Debug)]
struct ConnectedCluster {
    sink: usize,
    sink_name: String,
    identity: Option<ClusterIdentity>,
}

impl Whereabouts {
    /// Whether the receipt says that the event is in the topic of today's route.
    pub(super) fn is_in(self, today: &ComparedTopic, disposition: &Disposition) -> bool {
        matches!(self, Self::Kafka { sink, .. } if sink == today.sink)
            && disposition.destination.as_deref() == Some(&*today.name)
    }
}

impl ConnectedClusters {
    pub(super) fn new(config: &Config<PostgresConfig>, logs: &HashMap<usize, TopicLogs>) -> Self {
        let mut clusters = Vec::new();
        for (sink, (name, _)) in config.sinks.iter().enumerate() {
            if let Some(logs) = logs.get(&sink) {
                let identity = logs.cluster().cloned();
                clusters.push(ConnectedCluster { sink, sink_name: name.clone(), identity });
            }
        }
        Self(clusters)
    }

    /// `today` is the topic that the event's route names now.
    pub(super) fn locate(&self, receipt: &Receipt, today: &ComparedTopic) -> Whereabouts {
        let disposition = &receipt.disposition;
        let sink_name = match (disposition.outcome, &disposition.sink) {
            (FinalOutcome::Delivered | FinalOutcome::DeadLettered, Some(name)) => name,
            (FinalOutcome::Dropped, _) => return Whereabouts::Dropped,
            _ => return Whereabouts::GivenUp,
        };
        if let Some(cluster) = &disposition.cluster {
            return self.locate_cluster(cluster, today);
        }

        // The receipt is from another kind of sink, or from a release before 0.7.0.
        let sink_with_same_name =
            self.0.iter().find(|it| it.sink_name == *sink_name).map(|it| it.sink);
        let in_kafka = Whereabouts::Kafka {
            sink: sink_with_same_name.unwrap_or(today.sink),
            cluster: ClusterMatch::Uncertain,
        };
        if receipt.record.is_some() {
            return in_kafka;
        }
        if sink_name == PRINTING_SINK {
            return Whereabouts::Printed;
        }
        // Kafka omits the offset when it acknowledges some retries.
        if sink_with_same_name.is_some() && in_kafka.is_in(today, disposition) {
            return in_kafka;
        }
        Whereabouts::OtherSink
    }

    fn locate_cluster(&self, stored: &ClusterIdentity, today: &ComparedTopic) -> Whereabouts {
        let has_same_id =
            |it: &ConnectedCluster| it.identity.as_ref().is_some_and(|own| own.id == stored.id);
        if let Some(sink) = self.find_sink(today, has_same_id) {
            return Whereabouts::Kafka { sink, cluster: ClusterMatch::Same };
        }

        // An erased cluster comes back with a new ID, and must not be taken for a planned move.
        let may_be_rebuilt = |it: &ConnectedCluster| {
            it.identity.as_ref().is_none_or(|own| own.brokers_digest == stored.brokers_digest)
        };
        match self.find_sink(today, may_be_rebuilt) {
            Some(sink) => Whereabouts::Kafka { sink, cluster: ClusterMatch::Uncertain },
            None => Whereabouts::OtherCluster,
        }
    }

    /// Prefers the sink of today's route, because several sinks can share a cluster.
    fn find_sink(
        &self,
        today: &ComparedTopic,
        matches: impl Fn(&ConnectedCluster) -> bool,
    ) -> Option<usize> {
        let sinks = self.0.iter().filter(|it| matches(it)).map(|it| it.sink);
        sinks.min_by_key(|sink| *sink != today.sink)
    }
}
