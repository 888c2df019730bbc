//! Reads the brokers' throttle times from librdkafka's statistics. rdkafka does not expose the callback for them.

use std::collections::HashMap;
use std::time::Duration;

use serde::Deserialize;

#[derive(Default, Deserialize)]
struct ClientStatistics {
    brokers: HashMap<String, BrokerStatistics>,
}

#[derive(Deserialize)]
struct BrokerStatistics {
    nodeid: i32,
    throttle: ThrottleMillis,
}

#[derive(Deserialize)]
struct ThrottleMillis {
    max: u32,
}

/// The brokers that have throttled since the previous statistics, each with its longest delay.
pub(super) fn throttle_times(statistics: &[u8]) -> impl Iterator<Item = (i32, Duration)> {
    let ClientStatistics { brokers } = serde_json::from_slice(statistics).unwrap_or_default();
    let throttled = brokers.into_values().filter(|it| it.throttle.max > 0);
    throttled.map(|it| (it.nodeid, Duration::from_millis(it.throttle.max.into())))
}
