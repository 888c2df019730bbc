//! Counts the events that an earlier configuration sent elsewhere or dropped, for the report of
//! `pgoutbox verify`.
//!
//! Such an event is not where the current routes would send it, but its receipt explains why, so it
//! is not a failure.

use pgoutbox_relay::receipt::Disposition;
use serde::Serialize;

/// The maximum number of listed destinations. A templated path or topic can differ for every event.
const MAX_DESTINATIONS: usize = 100;

/// The events that an earlier configuration handled, in total and by destination.
#[derive(Clone, Debug, Default, Serialize)]
pub struct EventsElsewhere {
    pub count: u64,
    /// How many of them have a record at the offset in their receipt.
    pub found: u64,
    /// How many of them were delivered to a destination that cannot be read back.
    pub unverified: u64,
    pub destinations: Vec<EarlierDestination>,
}

/// The events that share a destination and a result.
#[derive(Clone, Debug, Serialize)]
pub struct EarlierDestination {
    pub result: ElsewhereResult,
    pub sink: Option<String>,
    /// A topic, exchange, subject or path.
    pub destination: Option<String>,
    pub cluster_id: Option<String>,
    pub count: u64,
}

/// The result of looking for an event at the destination in its receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ElsewhereResult {
    /// The record is at the offset in the receipt, in another topic or with another key.
    Found,
    /// Retention or compaction has removed the record from the earlier topic.
    Removed,
    /// The earlier topic is deleted, access to it is denied, or its records have no IDs.
    Unreadable,
    /// No sink of the configuration is connected to the Kafka cluster in the receipt.
    OtherCluster,
    /// The receipt is not from Kafka.
    OtherSink,
    /// A route dropped the event.
    Dropped,
}

impl EventsElsewhere {
    pub(super) fn add(&mut self, disposition: &Disposition, result: ElsewhereResult) {
        self.count += 1;
        match result {
            ElsewhereResult::Found => self.found += 1,
            ElsewhereResult::Unreadable
            | ElsewhereResult::OtherCluster
            | ElsewhereResult::OtherSink => self.unverified += 1,
            ElsewhereResult::Removed | ElsewhereResult::Dropped => {}
        }

        let cluster_id = disposition.cluster.as_ref().map(|cluster| &cluster.id);
        let listed = self.destinations.iter_mut().find(|listed| {
            listed.result == result
                && listed.sink == disposition.sink
                && listed.destination == disposition.destination
                && listed.cluster_id.as_ref() == cluster_id
        });
        if let Some(listed) = listed {
            listed.count += 1;
        } else if self.destinations.len() < MAX_DESTINATIONS {
            self.destinations.push(EarlierDestination {
                result,
                sink: disposition.sink.clone(),
                destination: disposition.destination.clone(),
                cluster_id: cluster_id.cloned(),
                count: 1,
            });
        }
    }
}
