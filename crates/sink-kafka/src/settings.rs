//! Represents the settings of a topic or a broker, as Kafka's `DescribeConfigs` reports them to the
//! sink and its checks.

use std::collections::BTreeMap;
use std::str::FromStr;

/// The effective settings of a topic or a broker, keyed by Kafka's names, such as
/// `max.message.bytes`.
pub type TopicSettings = BTreeMap<String, String>;

/// Parses a numeric setting. Returns `None` if it is missing or invalid.
pub fn number<T: FromStr>(settings: &TopicSettings, name: &str) -> Option<T> {
    settings.get(name)?.parse().ok()
}
