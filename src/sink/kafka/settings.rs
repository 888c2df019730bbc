//! Topic and broker settings, as the brokers report them.

use std::collections::BTreeMap;
use std::str::FromStr;

/// Settings in force, by Kafka's names.
pub type TopicSettings = BTreeMap<String, String>;

/// A setting that is a number.
pub fn number<T: FromStr>(settings: &TopicSettings, name: &str) -> Option<T> {
    settings.get(name)?.parse().ok()
}
