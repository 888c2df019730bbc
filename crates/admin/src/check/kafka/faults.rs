//! Finds the faults of one Kafka topic, for `pgoutbox check`.
//!
//! A record's timestamp is normally its event's commit time, unless the topic uses `LogAppendTime`.
//! Kafka can reject records by that timestamp, which matters because events are already old when
//! they arrive after an outage.

use pgoutbox_primitives::unit::show_seconds;
use pgoutbox_report::finding::Level;
use pgoutbox_sink_kafka::cluster::{FoundTopic, number};
use pgoutbox_sink_kafka::size_settings::{SizeSettings, raise_limits_argument};

/// How old an event may be when it arrives. This covers an outage that lasts overnight.
const MAX_EVENT_AGE_MS: i64 = 24 * 3_600_000;

/// How far the source's clock may be ahead of the broker's.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

const OLD_EVENTS_REJECTED: &str = "an event with an older commit time, for example after an outage, is rejected and blocks its \
     ordering key";

/// The requirement for a topic setting that depends on the timestamps of records.
struct TimestampRule {
    name: &'static str,
    min_safe_ms: i64,
    /// What goes wrong with a lower value.
    consequence: &'static str,
    recommended_ms: i64,
}

const TIMESTAMP_RULES: [TimestampRule; 4] = [
    TimestampRule {
        name: "retention.ms",
        min_safe_ms: MAX_EVENT_AGE_MS,
        consequence: "if a consumer is down for longer, events are deleted before they are consumed",
        recommended_ms: 604_800_000, // 7 days
    },
    TimestampRule {
        name: "message.timestamp.before.max.ms",
        min_safe_ms: MAX_EVENT_AGE_MS,
        consequence: OLD_EVENTS_REJECTED,
        recommended_ms: i64::MAX,
    },
    // This setting exists up to Kafka 3.x, and limits both past and future timestamps.
    TimestampRule {
        name: "message.timestamp.difference.max.ms",
        min_safe_ms: MAX_EVENT_AGE_MS,
        consequence: OLD_EVENTS_REJECTED,
        recommended_ms: i64::MAX,
    },
    TimestampRule {
        name: "message.timestamp.after.max.ms",
        min_safe_ms: MAX_CLOCK_SKEW_MS,
        consequence: "if the source clock is further ahead of the broker clock than this, events are \
                      rejected and block their ordering keys",
        recommended_ms: 3_600_000, // 1 hour
    },
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TopicFault {
    pub(super) severity: Level,
    /// The problem and its consequence. It does not name the topic, so that topics with the same
    /// fault can be grouped.
    pub(super) message: String,
    pub(super) fix: Fix,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fix {
    /// Change the topic's configuration to this `NAME=VALUE`.
    Setting(String),
    /// Start the brokers whose replicas are out of sync.
    StartBrokers,
    /// Follow this instruction.
    Other(&'static str),
}

/// Returns the faults of `topic`. Settings that could not be read are not checked.
pub(super) fn find(
    topic: &FoundTopic,
    broker_count: usize,
    max_event_size: usize,
    may_get_tombstones: bool,
) -> Vec<TopicFault> {
    let min_in_sync = number(&topic.settings, "min.insync.replicas");
    let faults = [
        check_replication(topic.replication_factor, min_in_sync, broker_count),
        min_in_sync.and_then(|min_in_sync| check_in_sync_replicas(topic, min_in_sync)),
        check_unclean_election(topic),
        check_size_limits(topic, max_event_size),
        check_compaction(topic, may_get_tombstones),
    ];
    faults.into_iter().flatten().chain(check_timestamp_settings(topic)).collect()
}

fn warning(message: impl Into<String>, fix: Fix) -> TopicFault {
    TopicFault { severity: Level::Warning, message: message.into(), fix }
}

/// Builds a warning whose fix is to apply `setting`, given as `NAME=VALUE`.
fn setting_warning(message: impl Into<String>, setting: impl Into<String>) -> TopicFault {
    warning(message, Fix::Setting(setting.into()))
}

/// Checks that the replication factor and `min.insync.replicas` let the topic lose a broker,
/// without losing acknowledged events or rejecting writes. A cluster of one broker is not checked,
/// because it can do no better.
fn check_replication(
    replicas: usize,
    min_in_sync: Option<usize>,
    broker_count: usize,
) -> Option<TopicFault> {
    let reassign = Fix::Other(
        "increase the replication factor to 3 with `kafka-reassign-partitions.sh`, then set \
         `min.insync.replicas=2`",
    );
    let (message, recommended_min) = match (replicas, min_in_sync) {
        // `replicas` is 0 if the topic's metadata lists no partition or no replica.
        _ if broker_count < 2 || replicas == 0 => return None,
        (1, _) => {
            let message = "has replication factor 1: a disk failure loses acknowledged events, \
                           and writes fail while the broker is unavailable";
            return Some(warning(message, reassign));
        }
        (_, Some(min_in_sync)) if min_in_sync >= replicas => {
            ("writes fail while any replica is unavailable", replicas - 1)
        }
        (_, Some(0 | 1)) => {
            ("an event may be acknowledged by a single replica and lost if that replica fails", 2)
        }
        _ => return None,
    };

    let min_in_sync = min_in_sync.unwrap_or_default();
    let message =
        format!("`min.insync.replicas` is {min_in_sync} of {replicas} replicas: {message}");
    Some(match replicas {
        // With two replicas, no value of the setting is both durable and available.
        2 => warning(message, reassign),
        _ => setting_warning(message, format!("min.insync.replicas={recommended_min}")),
    })
}

/// Reports a partition that has too few in-sync replicas right now. This resolves itself when the
/// broker returns.
fn check_in_sync_replicas(topic: &FoundTopic, min_in_sync: usize) -> Option<TopicFault> {
    let replicas = topic.replication_factor;
    // This is the partition with the fewest in-sync replicas.
    let (partition, in_sync) = topic.in_sync;
    (in_sync < min_in_sync.min(replicas)).then(|| TopicFault {
        severity: Level::Error,
        message: format!(
            "partition {partition} has {in_sync} of {replicas} replicas in sync, but \
             `min.insync.replicas` requires {min_in_sync}: it currently rejects writes"
        ),
        fix: Fix::StartBrokers,
    })
}

fn check_unclean_election(topic: &FoundTopic) -> Option<TopicFault> {
    let name = "unclean.leader.election.enable";
    (topic.settings.get(name)? == "true").then(|| {
        let message = format!(
            "`{name}` is true: an out-of-sync replica may become the leader, which loses \
             acknowledged events"
        );
        setting_warning(message, format!("{name}=false"))
    })
}

/// The defaults of Kafka's `max.message.bytes` and the relay's `max_event_size`, in bytes. Every
/// untuned setup has this mismatch, so it is reported only as a note (`Level::Ok`).
const DEFAULT_SIZES: (u32, usize) = (1_048_588, 16 << 20);

/// Checks that the lower of the topic's `max.message.bytes` and `segment.bytes` admits an event of
/// `max_event_size` bytes.
fn check_size_limits(topic: &FoundTopic, max_event_size: usize) -> Option<TopicFault> {
    let settings = SizeSettings::of(&topic.settings);
    let (name, limit) = settings.lowest()?;
    (max_event_size > limit as usize).then(|| {
        let message = format!(
            "`{name}` is {limit}, but `max_event_size` is {max_event_size}: an event \
             between these sizes is undeliverable and blocks its ordering key (raise the topic \
             limit or set `max_event_size: {limit}`)"
        );
        let severity =
            if (limit, max_event_size) == DEFAULT_SIZES { Level::Ok } else { Level::Warning };
        let raised_limits =
            raise_limits_argument(&settings.exceeded_by(max_event_size), max_event_size);
        TopicFault { severity, ..setting_warning(message, raised_limits) }
    })
}

/// Reports that a topic is compacted, which is intended if it `may_get_tombstones`. Turning it off
/// would let Kafka delete the latest value of each key, so the fix never suggests that.
fn check_compaction(topic: &FoundTopic, may_get_tombstones: bool) -> Option<TopicFault> {
    let policy = topic.settings.get("cleanup.policy")?;
    policy.contains("compact").then(|| {
        let message = format!(
            "`cleanup.policy` is `{policy}`: compaction keeps only the latest event per key, and \
             events without a key (NULL aggregate ID) are rejected"
        );
        let fix = Fix::Other("if consumers need every event, use a topic that is not compacted");
        let severity = if may_get_tombstones { Level::Ok } else { Level::Warning };
        TopicFault { severity, message, fix }
    })
}

/// Returns a fault for each of the [`TIMESTAMP_RULES`] that the topic violates.
fn check_timestamp_settings(topic: &FoundTopic) -> impl Iterator<Item = TopicFault> {
    let is_set_to =
        |name: &str, value: &str| topic.settings.get(name).is_some_and(|it| it == value);
    // If the broker replaces the timestamp with its own time, an event's age does not matter.
    let rules = if is_set_to("message.timestamp.type", "LogAppendTime") {
        &[]
    } else {
        &TIMESTAMP_RULES[..]
    };
    rules.iter().filter_map(move |rule| {
        let TimestampRule { name, min_safe_ms, consequence, recommended_ms } = rule;
        let value_ms: i64 = number(&topic.settings, name)?;
        // A topic that is only compacted deletes nothing by age.
        let has_no_effect = *name == "retention.ms" && is_set_to("cleanup.policy", "compact");
        // A negative retention is unlimited.
        let is_too_low = (0..*min_safe_ms).contains(&value_ms);
        if has_no_effect || !is_too_low {
            return None;
        }

        let time = show_seconds(value_ms as f64 / 1e3);
        let message = format!("`{name}` is {value_ms} ({time}): {consequence}");
        Some(setting_warning(message, format!("{name}={recommended_ms}")))
    })
}
