//! Reads the figures that the sink needs from the JSON statistics of a librdkafka producer.

use std::collections::HashMap;
use std::time::Duration;

use serde::Deserialize;

#[derive(Default, Deserialize)]
struct ClientStatistics {
    /// The statistics of each broker, by librdkafka's name for it.
    brokers: HashMap<String, BrokerStatistics>,
}

/// The statistics of one producer's connections to one broker.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct BrokerStatistics {
    /// The broker's ID, which is negative for a bootstrap server.
    #[serde(rename = "nodeid")]
    pub(super) id: i32,
    /// The total of bytes that were written to the sockets.
    #[serde(rename = "txbytes")]
    pub(super) sent_bytes: u64,
    /// The total of requests that timed out.
    #[serde(rename = "req_timeouts")]
    pub(super) timeouts: u64,
    throttle: ThrottleMillis,
}

#[derive(Clone, Copy, Debug, Deserialize)]
struct ThrottleMillis {
    max: u32,
}

impl BrokerStatistics {
    /// Returns the broker's longest delay, if it has throttled since the previous statistics.
    pub(super) fn throttle_time(&self) -> Option<Duration> {
        (self.throttle.max > 0).then(|| Duration::from_millis(self.throttle.max.into()))
    }
}

pub(super) fn parse(json: &[u8]) -> Vec<BrokerStatistics> {
    let ClientStatistics { brokers } = serde_json::from_slice(json).unwrap_or_default();
    brokers.into_values().collect()
}
