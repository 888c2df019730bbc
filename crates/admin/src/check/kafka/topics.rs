//! Turns the description of a Kafka cluster's topics into the findings of `pgoutbox check`.
//!
//! Each fault gets one finding, however many topics have it. The subject of every finding is the
//! sink, and the fixes are shell commands that the cluster's `error_context` builds with the
//! brokers' address and the sink's user.

use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;
use pgoutbox_sink_kafka::cluster::{Cluster, FoundTopic, TopicCreation};

use super::faults::{self, Fix, TopicFault};

/// How many topics one finding lists by name. Further ones are only counted.
const MAX_LISTED_TOPICS: usize = 10;

/// Returns the findings for unauthorized topics, missing topics and faults, followed by a summary
/// of what was checked. `has_tombstones` says whether any route sends tombstones.
pub(super) fn check(
    subject: &str,
    cluster: &Cluster,
    max_event_size: usize,
    has_tombstones: bool,
) -> Vec<Finding> {
    let mut faults: Vec<(TopicFault, Vec<&FoundTopic>)> = Vec::new();
    for topic in &cluster.topics {
        for fault in faults::find(topic, cluster.broker_count, max_event_size, has_tombstones) {
            match faults.iter_mut().find(|(known, _)| *known == fault) {
                Some((_, topics)) => topics.push(topic),
                None => faults.push((fault, vec![topic])),
            }
        }
    }

    let missing = cluster.missing.iter().map(|name| missing_topic_finding(subject, name, cluster));
    let found =
        faults.into_iter().map(|(fault, topics)| fault_finding(subject, fault, &topics, cluster));
    let denied =
        cluster.forbidden.iter().map(|name| unauthorized_topic_finding(subject, name, cluster));
    let replication = cluster.creation.as_ref().and_then(|it| replication_finding(subject, it));
    denied.chain(missing).chain(replication).chain(found).chain(summary(subject, cluster)).collect()
}

/// Reports a fault that all of `topics` have. The fix is written for the first of them.
fn fault_finding(
    subject: &str,
    fault: TopicFault,
    topics: &[&FoundTopic],
    cluster: &Cluster,
) -> Finding {
    let message = format!("{}: {}", list_topics(topics), fault.message);
    let finding = Finding { severity: fault.severity, ..Finding::warning(subject, message) };
    let others = if topics.len() > 1 { ", and repeat for the other topics" } else { "" };
    match (fault.fix, topics) {
        (Fix::Setting(setting), [topic, ..]) => finding.fix(format!(
            "`{}`{others}",
            cluster.error_context.alter_topic_command(&topic.name, &setting)
        )),
        (Fix::StartBrokers, [topic, ..]) => {
            finding.fix(cluster.error_context.start_brokers_fix(&topic.name))
        }
        (Fix::Setting(_) | Fix::StartBrokers, []) => finding,
        (Fix::Other(fix), _) => finding.fix(fix),
    }
}

fn unauthorized_topic_finding(subject: &str, topic: &str, cluster: &Cluster) -> Finding {
    let message = format!("not authorized to access topic `{topic}`: its events are undeliverable");
    Finding::warning(subject, message).fix(cluster.error_context.delivery_access_fix(topic))
}

/// Reports a topic that does not exist. This is not an error, because it may be created with its
/// first event.
fn missing_topic_finding(subject: &str, topic: &str, cluster: &Cluster) -> Finding {
    if let Some(creation) = &cluster.creation {
        let message = format!(
            "topic `{topic}` does not exist yet: `run` creates it with {}",
            describe_creation(creation)
        );
        return Finding::ok(subject, message);
    }
    let brokers_auto_create = cluster.auto_creates_topics;
    let consequence = if brokers_auto_create {
        "the brokers will auto-create it with default settings on first use"
    } else {
        "its events are parked unless the brokers auto-create topics"
    };
    let message = format!("topic `{topic}` does not exist: {consequence}");
    Finding::warning(subject, message)
        .fix(format!("`{}`", cluster.error_context.create_topic_command(topic)))
}

/// Warns if the replication factor that the relay has chosen for new topics does not suit the
/// cluster. This applies even if no topic is missing now, because a later event can need one.
fn replication_finding(subject: &str, creation: &TopicCreation) -> Option<Finding> {
    if creation.options.replication_factor.is_some() {
        return None;
    }
    let replicas = usize::try_from(creation.replicas?).ok()?;
    let brokers = creation.known_brokers;
    let setting = format!("set `replication_factor: {}` under `create_topics`", brokers.min(3));

    if replicas > brokers {
        let message = format!(
            "new topics need {replicas} brokers for their replicas, but the relay knows of only \
             {brokers}: their events wait if they cannot be created"
        );
        let fix = format!("start the brokers that are down, or if there are none, {setting}");
        return Some(Finding::warning(subject, message).fix(fix));
    }
    if replicas == 1 && brokers > 1 {
        let message = "new topics get one replica, like the brokers' offsets topic: a disk \
                       failure loses acknowledged events";
        return Some(Finding::warning(subject, message).fix(setting));
    }
    None
}

/// Describes the settings with which the relay creates a topic, such as "6 partitions, 3 replicas".
fn describe_creation(TopicCreation { options, replicas, .. }: &TopicCreation) -> String {
    let count = |count: Option<i32>, one: &str, many: &str| {
        count.map(|count| format!("{count} {}", if count == 1 { one } else { many }))
    };
    let partitions = count(options.partitions, "partition", "partitions");
    let replicas = count(*replicas, "replica", "replicas");
    let settings = options.config.iter().map(|(name, value)| format!("`{name}={value}`"));
    let parts: Vec<String> = partitions.into_iter().chain(replicas).chain(settings).collect();
    if parts.is_empty() {
        "the default partitions and replicas".to_owned()
    } else {
        parts.join(", ")
    }
}

/// Reports which topics' settings could be read, and which could not. These are only notes, because
/// `run` works without reading the settings.
fn summary(subject: &str, cluster: &Cluster) -> Vec<Finding> {
    // A topic has no settings only if they could not be read.
    let (unread, read): (Vec<&FoundTopic>, Vec<&FoundTopic>) =
        cluster.topics.iter().partition(|topic| topic.settings.is_empty());
    let mut findings = Vec::new();
    if cluster.lacks_describe_configs {
        let message = format!(
            "{}: size limits, replication and retention are not checked because the brokers do not \
             support reading the topic configuration (`DescribeConfigs`)",
            list_topics(&unread)
        );
        findings.push(Finding::ok(subject, message));
    } else if let Some(topic) = unread.first() {
        let message = format!(
            "{}: size limits, replication and retention are not checked because the relay is not \
             authorized to read the topic configuration",
            list_topics(&unread)
        );
        let fix = cluster.error_context.topic_access_fix(&topic.name, &["DescribeConfigs"]);
        findings.push(Finding::ok(subject, message).fix(fix));
    }
    if !read.is_empty() {
        let message = match cluster.broker_count {
            1 => "configuration checked; the cluster has one broker, so events are not replicated",
            _ => "configuration checked",
        };
        findings.push(Finding::ok(subject, format!("{}: {message}", list_topics(&read))));
    }
    findings
}

/// Says what the ACL `Read` would give, if the relay may not read the `denied` topics, or why
/// that is unknown. This is only a note, because every event is delivered without it.
pub(super) fn read_access_note(
    subject: &str,
    cluster: &Cluster,
    denied: Result<Vec<String>, Failure>,
) -> Option<Finding> {
    let denied = match denied {
        Ok(denied) => denied,
        Err(failure) => {
            let message = format!(
                "the ACL `Read`, which prevents duplicates after a crash, is not checked: {failure}"
            );
            return Some(Finding::ok(subject, message));
        }
    };
    let topics = Vec::from_iter(cluster.topics.iter().filter(|topic| denied.contains(&topic.name)));
    if topics.is_empty() {
        return None;
    }
    let message = format!(
        "{}: a crash or takeover can repeat events; with the ACL `Read`, the relay would find those \
         that Kafka already has, and not send them again",
        list_topics(&topics)
    );
    let names = Vec::from_iter(topics.iter().map(|topic| topic.name.as_str()));
    Some(Finding::ok(subject, message).fix(cluster.error_context.read_access_fix(&names)))
}

/// Lists the topics for a message, such as "topic `a`" or "topics `a`, `b` and 3 more".
fn list_topics(topics: &[&FoundTopic]) -> String {
    let quoted: Vec<String> =
        topics.iter().take(MAX_LISTED_TOPICS).map(|topic| format!("`{}`", topic.name)).collect();
    let word = if topics.len() == 1 { "topic" } else { "topics" };
    match topics.len().saturating_sub(MAX_LISTED_TOPICS) {
        0 => format!("{word} {}", quoted.join(", ")),
        more => format!("{word} {} and {more} more", quoted.join(", ")),
    }
}

#[cfg(test)]
mod tests;
