//! The settings that the relay adds to a topic that it creates, where the brokers' defaults would fail `check`.
//!
//! A setting in `create_topics.config` always wins, and a broker default that is already safe is left alone.

use super::settings::{TopicSettings, number};
use super::size_settings::{MAX_MESSAGE_BYTES, limit_for};
use crate::config::CreateTopics;

const MIN_IN_SYNC_REPLICAS: &str = "min.insync.replicas";

/// The settings to add to those of `how`. `broker` has a broker's own settings, and is empty if they may not be read.
pub(super) fn additions(
    how: &CreateTopics,
    broker: &TopicSettings,
    max_event_size: usize,
) -> TopicSettings {
    let mut added = TopicSettings::new();

    let needed_bytes = limit_for(max_event_size);
    let default_bytes: Option<usize> = number(broker, "message.max.bytes");
    if default_bytes.is_none_or(|bytes| bytes < needed_bytes) {
        added.insert(MAX_MESSAGE_BYTES.to_owned(), needed_bytes.to_string());
    }

    // An unknown default could be higher than 2, and must not be lowered.
    let default_in_sync: Option<i32> = number(broker, MIN_IN_SYNC_REPLICAS);
    let replicas = how.replication_factor.or_else(|| number(broker, "default.replication.factor"));
    if default_in_sync == Some(1) && replicas.is_some_and(|count| count >= 3) {
        added.insert(MIN_IN_SYNC_REPLICAS.to_owned(), "2".to_owned());
    }

    added.retain(|name, _| !how.config.contains_key(name));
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
        let plain = CreateTopics::default();
        let raised = settings(&[(MAX_MESSAGE_BYTES, "10024")]);
        assert_eq!(additions(&plain, &settings(&[]), 8000), raised);
        assert_eq!(additions(&plain, &settings(&[("message.max.bytes", "9000")]), 8000), raised);
        assert!(additions(&plain, &settings(&[("message.max.bytes", "20000")]), 8000).is_empty());

        let explicit = CreateTopics { config: settings(&[(MAX_MESSAGE_BYTES, "5")]), ..plain };
        assert!(additions(&explicit, &settings(&[]), 8000).is_empty());
    }

    #[test]
    fn two_replicas_must_acknowledge_if_there_are_three() {
        let in_sync = |replication_factor, broker: &[(&str, &str)]| {
            let how = CreateTopics { replication_factor, ..CreateTopics::default() };
            additions(&how, &settings(broker), 8000).remove(MIN_IN_SYNC_REPLICAS)
        };
        let stock = (MIN_IN_SYNC_REPLICAS, "1");
        assert_eq!(in_sync(Some(3), &[stock]).as_deref(), Some("2"));
        assert_eq!(
            in_sync(None, &[stock, ("default.replication.factor", "3")]).as_deref(),
            Some("2")
        );
        assert_eq!(in_sync(Some(2), &[stock]), None);
        assert_eq!(in_sync(Some(5), &[(MIN_IN_SYNC_REPLICAS, "3")]), None);
        assert_eq!(in_sync(Some(5), &[]), None);
    }
}
