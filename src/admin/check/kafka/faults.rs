//! What can be wrong with a topic: that it refuses events, or does not keep them.
//!
//! A record's timestamp is its event's commit time (unless the topic puts the broker's own in its place). A
//! topic decides by it what it refuses or deletes for its age, and after an outage events are old when they
//! arrive.

use crate::primitives::unit::show_seconds;
use crate::report::finding::Level;
use crate::sink::kafka::cluster::{FoundTopic, number};
use crate::sink::kafka::size_settings::{SizeSettings, raised};

/// How old events may be when they arrive, in ms: an outage over a night and its morning.
const OUTAGE: i64 = 24 * 3_600_000;

/// How far the clocks of two machines may differ, in ms.
const SKEW: i64 = 60_000;

const REFUSES_OLD: &str = "an event with an older commit time, for example after an outage, is rejected and blocks its \
     ordering key";

/// Settings in ms that concern an event's age: the least that is safe, what comes of less, and a good value.
const BY_AGE: [(&str, i64, &str, i64); 4] = [
    (
        "retention.ms",
        OUTAGE,
        "retention counts from the commit time, so events delivered after a longer outage may be \
         deleted before they are consumed",
        604_800_000,
    ),
    ("message.timestamp.before.max.ms", OUTAGE, REFUSES_OLD, i64::MAX),
    // Up to Kafka 3.x, and in both directions.
    ("message.timestamp.difference.max.ms", OUTAGE, REFUSES_OLD, i64::MAX),
    (
        "message.timestamp.after.max.ms",
        SKEW,
        "if the source clock is further ahead of the broker clock than this, events are \
         rejected and block their ordering keys",
        3_600_000,
    ),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TopicFault {
    pub(super) severity: Level,
    /// What is wrong and what comes of it; the same for every topic that has this fault.
    pub(super) message: String,
    pub(super) fix: Fix,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fix {
    /// `NAME=VALUE` for the topic's settings.
    Setting(String),
    StartBrokers,
    Other(&'static str),
}

/// The faults of `topic` in a cluster of `size` brokers. What may not be read is not judged.
pub(super) fn of(topic: &FoundTopic, size: usize, max_event_size: usize) -> Vec<TopicFault> {
    let least = number(&topic.settings, "min.insync.replicas");
    let faults = [
        copies(topic.copies, least, size),
        least.and_then(|least| out_of_sync(topic, least)),
        unclean_election(topic),
        too_small(topic, max_event_size),
        compaction(topic),
    ];
    faults.into_iter().flatten().chain(by_age(topic)).collect()
}

fn warning(message: impl Into<String>, fix: Fix) -> TopicFault {
    TopicFault { severity: Level::Warning, message: message.into(), fix }
}

fn setting(message: impl Into<String>, setting: impl Into<String>) -> TopicFault {
    warning(message, Fix::Setting(setting.into()))
}

/// How many brokers have an event when it is acknowledged. A cluster of one broker can do no better.
fn copies(copies: usize, least: Option<usize>, size: usize) -> Option<TopicFault> {
    let reassign = Fix::Other(
        "increase the replication factor to 3 with `kafka-reassign-partitions.sh`, then set \
         `min.insync.replicas=2`",
    );
    let (message, wanted) = match (copies, least) {
        _ if size < 2 || copies == 0 => return None,
        (1, _) => {
            let message = "has replication factor 1: a disk failure loses acknowledged events, \
                           and writes fail while the broker is unavailable";
            return Some(warning(message, reassign));
        }
        (_, Some(least)) if least >= copies => {
            ("writes fail while any replica is unavailable", copies - 1)
        }
        (_, Some(0 | 1)) => {
            ("an event may be acknowledged by a single replica and lost if that replica fails", 2)
        }
        _ => return None,
    };
    let least = least.unwrap_or_default();
    let message = format!("`min.insync.replicas` is {least} of {copies} replicas: {message}");
    Some(match copies {
        2 => warning(message, reassign),
        _ => setting(message, format!("min.insync.replicas={wanted}")),
    })
}

/// It ends by itself when a broker comes back.
fn out_of_sync(topic: &FoundTopic, least: usize) -> Option<TopicFault> {
    let copies = topic.copies;
    let (partition, in_sync) = topic.in_sync;
    (in_sync < least.min(copies)).then(|| TopicFault {
        severity: Level::Error,
        message: format!(
            "partition {partition} has {in_sync} of {copies} replicas in sync, but \
             `min.insync.replicas` requires {least}: it currently rejects writes"
        ),
        fix: Fix::StartBrokers,
    })
}

fn unclean_election(topic: &FoundTopic) -> Option<TopicFault> {
    let name = "unclean.leader.election.enable";
    (topic.settings.get(name)? == "true").then(|| {
        let message = format!(
            "`{name}` is true: an out-of-sync replica may become the leader, which loses \
             acknowledged events"
        );
        setting(message, format!("{name}=false"))
    })
}

/// Kafka's `max.message.bytes` and our `max_event_size`. Both defaults together are no mistake.
const DEFAULT_SIZES: (u32, usize) = (1_048_588, 16 << 20);

fn too_small(topic: &FoundTopic, max_event_size: usize) -> Option<TopicFault> {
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
        TopicFault {
            severity,
            ..setting(message, raised(&settings.exceeded_by(max_event_size), max_event_size))
        }
    })
}

fn compaction(topic: &FoundTopic) -> Option<TopicFault> {
    let policy = topic.settings.get("cleanup.policy")?;
    policy.contains("compact").then(|| {
        let message = format!(
            "`cleanup.policy` is `{policy}`: compaction keeps only the latest event per key, and \
             events without a key (NULL aggregate ID) are rejected"
        );
        setting(message, "cleanup.policy=delete")
    })
}

fn by_age(topic: &FoundTopic) -> impl Iterator<Item = TopicFault> {
    let is = |name: &str, value: &str| topic.settings.get(name).is_some_and(|it| it == value);
    // If the broker's own time takes the place of ours, an event's age does not matter.
    let rules = if is("message.timestamp.type", "LogAppendTime") { &[] } else { &BY_AGE[..] };
    rules.iter().filter_map(move |(name, least, consequence, wanted)| {
        let value: i64 = number(&topic.settings, name)?;
        let is_moot = *name == "retention.ms" && is("cleanup.policy", "compact");
        // A negative retention is for ever.
        ((0..*least).contains(&value) && !is_moot).then(|| {
            let time = show_seconds(value as f64 / 1e3);
            let message = format!("`{name}` is {value} ({time}): {consequence}");
            setting(message, format!("{name}={wanted}"))
        })
    })
}
