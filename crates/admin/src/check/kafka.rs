//! Checks a Kafka sink for `pgoutbox check`. Its brokers must be reachable, and its topics must
//! accept and retain all events.
//!
//! The submodule `faults` finds a topic's *faults*, which are the settings and states that make it
//! reject or lose events. `topics` reports them for all topics. `duplicates` notes the settings
//! with which a crash can repeat events.

mod duplicates;
mod faults;
mod topics;

use std::collections::BTreeSet;

use pgoutbox_config::KafkaConfig;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_report::finding::{Finding, Level};
use pgoutbox_routing::Destination;
use pgoutbox_sink::start::literal_destinations;
use pgoutbox_sink_kafka::cluster::{self, Broker};

use super::checked_sink::CheckedSink;

/// The most topics whose settings are read.
const MAX_TOPICS: usize = 200;

/// The error codes with which a sink that has connected fails to start because of one topic.
const TOPIC_ERROR_CODES: [&str; 2] = ["TOPIC_AUTHORIZATION_FAILED", "UNKNOWN_TOPIC_OR_PART"];

/// Connects to each broker, and checks the settings of the topics that events go to.
///
/// `start_failure` says why the caller could not start the sink, and the caller reports it. If it
/// concerns one topic, the other topics are still checked, so that all can be fixed at once.
/// Otherwise only the brokers are.
pub(super) async fn check(
    sink: &CheckedSink<'_>,
    kafka: &KafkaConfig,
    start_failure: Option<&Failure>,
) -> Result<Vec<Finding>, Failure> {
    let client_id = format!("pgoutbox-{}", sink.config.name);
    let brokers = match cluster::test_brokers(kafka, &client_id).await {
        Err(failure) if failure.class() == FailureClass::Configuration => return Err(failure),
        // Any other failure is reported by the start of the sink, or by the request for the topics
        // below.
        brokers => brokers.unwrap_or_default(),
    };
    let all_unreachable =
        !brokers.is_empty() && brokers.iter().all(|broker| broker.connect_error.is_some());
    let has_connected = start_failure.is_none_or(|failure| {
        failure.error_code().is_some_and(|code| TOPIC_ERROR_CODES.contains(&code))
    });
    if !has_connected || all_unreachable {
        let unknown_leaders = None;
        return Ok(unreachable_broker_findings(&sink.subject, &brokers, unknown_leaders));
    }

    let mut findings = Vec::new();
    // Check the topics that the routes name literally, and the sampled ones.
    let mut names = BTreeSet::from_iter(literal_destinations(sink.config, sink.index));
    for destination in &sink.sampled_destinations {
        if let Destination::Topic(name) = destination {
            names.insert(name.to_string());
        }
    }
    let names = names.into_iter().take(MAX_TOPICS).collect();

    let cluster = cluster::describe_cluster(kafka, &client_id, names).await;
    let leaders = cluster.as_ref().ok().map(|cluster| &cluster.leaders);
    findings.extend(unreachable_broker_findings(&sink.subject, &brokers, leaders));
    match cluster {
        Ok(cluster) => {
            let max_event_size = sink.config.source.limits().max_event_size;
            let has_tombstones = sink.config.routes.iter().any(|it| it.message.makes_tombstones);
            findings.extend(topics::check(&sink.subject, &cluster, max_event_size, has_tombstones));
            findings.extend(duplicates::notes(sink, kafka));
            let reads_tails = kafka.prevent_duplicates && duplicates::streams_wal(sink.config);
            if reads_tails && !cluster.topics.is_empty() {
                let names = cluster.topics.iter().map(|topic| topic.name.clone()).collect();
                let denied = cluster::topics_without_read_access(kafka, &client_id, names).await;
                findings.extend(topics::read_access_note(&sink.subject, &cluster, denied));
            }
        }
        // The warning reads "topics are not checked", followed by the failure.
        Err(failure) => findings.push(Finding::not_checked(&sink.subject, "topics are", &failure)),
    }
    // A note such as "`run` creates it" could contradict the failure.
    if start_failure.is_some() {
        findings.retain(|finding| finding.severity != Level::Ok);
    }
    Ok(findings)
}

/// Returns those of `topics` that are compacted, and so keep only the last record of each key.
pub async fn compacted_topics(
    kafka: &KafkaConfig,
    client_id: &str,
    topics: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let cluster = cluster::describe_cluster(kafka, client_id, topics).await?;
    let is_compacted = |topic: &cluster::FoundTopic| {
        topic.settings.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"))
    };
    Ok(cluster.topics.into_iter().filter(is_compacted).map(|topic| topic.name).collect())
}

/// Returns a finding for each unreachable broker. `leaders` has the IDs of the brokers that lead a
/// partition of the checked topics. The finding is an error for a leader or if the leaders are
/// unknown, and otherwise a warning.
fn unreachable_broker_findings(
    subject: &str,
    brokers: &[Broker],
    leaders: Option<&BTreeSet<i32>>,
) -> Vec<Finding> {
    let finding = |broker: &Broker| {
        let Broker { id, address, connect_error } = broker;
        let connect_error = connect_error.as_ref()?;
        let message = format!(
            "broker {id} advertises the address `{address}`, which is unreachable from this host: \
             {connect_error}"
        );
        let finding = match leaders.is_none_or(|leaders| leaders.contains(id)) {
            true => Finding::error(subject, message),
            false => Finding::warning(subject, message),
        };
        Some(finding.fix(format!(
            "start broker {id} if it is down; if it is running, check DNS and firewalls, or set its \
             `advertised.listeners` to an address that is reachable from this host"
        )))
    };
    brokers.iter().filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreachable_broker_is_an_error_only_if_it_leads_a_partition() {
        let broker = |id, connect_error: Option<&str>| Broker {
            id,
            address: format!("b{id}:9092"),
            connect_error: connect_error.map(str::to_owned),
        };
        let refused = Some("Connection refused");
        let brokers = [broker(1, None), broker(2, refused), broker(3, refused)];
        let leaders = BTreeSet::from([1, 2]);
        let findings = unreachable_broker_findings("sink `events`", &brokers, Some(&leaders));
        let lines: Vec<String> = findings.iter().map(ToString::to_string).collect();
        insta::assert_snapshot!(lines.join("\n"), @"
        error    sink `events`: broker 2 advertises the address `b2:9092`, which is unreachable from this host: Connection refused
                 fix: start broker 2 if it is down; if it is running, check DNS and firewalls, or set its `advertised.listeners` to an address that is reachable from this host
        warning  sink `events`: broker 3 advertises the address `b3:9092`, which is unreachable from this host: Connection refused
                 fix: start broker 3 if it is down; if it is running, check DNS and firewalls, or set its `advertised.listeners` to an address that is reachable from this host
        ");
        assert_eq!(unreachable_broker_findings("sink `events`", &brokers, None).len(), 2);
    }
}
