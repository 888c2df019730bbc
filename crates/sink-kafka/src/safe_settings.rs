//! Chooses extra settings for a topic that the relay creates, where the brokers' defaults would
//! fail `pgoutbox check`.
//!
//! The topic must accept the largest event. If it has three or more replicas, at least two must
//! acknowledge a write. A setting in `create_topics.config` always wins, and a broker default that
//! is already safe is left alone.

use pgoutbox_config::CreateTopics;

use super::settings::{TopicSettings, number};
use super::size_settings::{MAX_MESSAGE_BYTES, required_size_limit};

const MIN_IN_SYNC_REPLICAS: &str = "min.insync.replicas";

/// Returns the settings to add to those that the user has configured in `create_topics`, for a
/// topic with this many `replicas`. `broker_settings` holds the defaults of one broker, and is
/// empty if they cannot be read. `max_event_size` is in bytes.
pub(super) fn additions(
    create_topics: &CreateTopics,
    replicas: i32,
    broker_settings: &TopicSettings,
    max_event_size: usize,
) -> TopicSettings {
    let mut added = TopicSettings::new();

    // The brokers' `message.max.bytes` is the default for a topic's `max.message.bytes`.
    let needed_bytes = required_size_limit(max_event_size);
    let default_bytes: Option<usize> = number(broker_settings, "message.max.bytes");
    if default_bytes.is_none_or(|bytes| bytes < needed_bytes) {
        added.insert(MAX_MESSAGE_BYTES.to_owned(), needed_bytes.to_string());
    }

    let default_in_sync: Option<i32> = number(broker_settings, MIN_IN_SYNC_REPLICAS);
    if replicas >= 3 && default_in_sync.is_none_or(|count| count < 2) {
        // A default that cannot be read might be higher than 2, so a majority is required then.
        let in_sync = if default_in_sync.is_some() { 2 } else { replicas / 2 + 1 };
        added.insert(MIN_IN_SYNC_REPLICAS.to_owned(), in_sync.to_string());
    }

    added.retain(|name, _| !create_topics.config.contains_key(name));
    added
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> TopicSettings {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn the_size_limit_is_raised_but_never_lowered_or_overridden() {
        let unconfigured = CreateTopics::default();
        // Events of 8000 bytes need a limit of 10024 bytes, which includes a margin of an eighth
        // plus 1024.
        let raised = settings(&[(MAX_MESSAGE_BYTES, "10024")]);
        assert_eq!(additions(&unconfigured, 1, &settings(&[]), 8000), raised);
        assert_eq!(
            additions(&unconfigured, 1, &settings(&[("message.max.bytes", "9000")]), 8000),
            raised
        );
        assert!(
            additions(&unconfigured, 1, &settings(&[("message.max.bytes", "20000")]), 8000)
                .is_empty()
        );

        let explicit =
            CreateTopics { config: settings(&[(MAX_MESSAGE_BYTES, "5")]), ..unconfigured };
        assert!(additions(&explicit, 1, &settings(&[]), 8000).is_empty());
    }

    #[test]
    fn two_replicas_must_acknowledge_if_there_are_three() {
        let added_min_in_sync = |replicas, broker_settings: &[(&str, &str)]| {
            additions(&CreateTopics::default(), replicas, &settings(broker_settings), 8000)
                .remove(MIN_IN_SYNC_REPLICAS)
        };
        let kafka_default = (MIN_IN_SYNC_REPLICAS, "1");
        assert_eq!(added_min_in_sync(3, &[kafka_default]).as_deref(), Some("2"));
        assert_eq!(added_min_in_sync(2, &[kafka_default]), None);
        assert_eq!(added_min_in_sync(5, &[(MIN_IN_SYNC_REPLICAS, "3")]), None);
        // If the default cannot be read, a majority must acknowledge.
        assert_eq!(added_min_in_sync(3, &[]).as_deref(), Some("2"));
        assert_eq!(added_min_in_sync(5, &[]).as_deref(), Some("3"));
        assert_eq!(added_min_in_sync(1, &[]), None);
    }
}
