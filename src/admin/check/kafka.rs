//! Whether Kafka's brokers can be reached, and its topics take every event, and keep it.
//!
//! What the cluster is asked stands beside the client that can ask it, in `sink::kafka`.

mod faults;
mod topics;

use std::collections::BTreeSet;

use super::surveyed::Surveyed;
use crate::config::KafkaConfig;
use crate::primitives::failure::{Class, Failure};
use crate::report::finding::Finding;
use crate::routing::Destination;
use crate::sink::kafka::cluster::{self, Broker};
use crate::sink::start::literal_destinations;

/// Topics whose settings are read.
const MAX_TOPICS: usize = 200;

/// Tries the brokers, and reads the settings of the topics that events go to. `answers`: the sink was started.
pub(super) async fn ask(
    sink: &Surveyed<'_>,
    kafka: &KafkaConfig,
    answers: bool,
) -> Result<Vec<Finding>, Failure> {
    let client_id = format!("pgoutbox-{}", sink.config.name);
    let brokers = match cluster::brokers(kafka, &client_id).await {
        Err(failure) if failure.class() == Class::Configuration => return Err(failure),
        // Whatever else is wrong, the sink's start has said, or the questions below will.
        brokers => brokers.unwrap_or_default(),
    };
    let is_cut_off = !brokers.is_empty() && brokers.iter().all(|it| it.obstacle.is_some());
    // If none answers at all, the sink's start has said so.
    if !answers || is_cut_off {
        return Ok(out_of_reach(&sink.subject, &brokers, None));
    }
    let mut findings = Vec::new();
    let mut names = BTreeSet::from_iter(literal_destinations(sink.config, sink.index));
    for destination in &sink.of_rows {
        if let Destination::Topic(name) = destination {
            names.insert(name.to_string());
        }
    }
    let names = names.into_iter().take(MAX_TOPICS).collect();
    let cluster = cluster::cluster(kafka, &client_id, names).await;
    let leaders = cluster.as_ref().ok().map(|cluster| &cluster.leaders);
    findings.extend(out_of_reach(&sink.subject, &brokers, leaders));
    match cluster {
        Ok(cluster) => {
            let size = sink.config.source.limits().max_event_size;
            findings.extend(topics::judge(&sink.subject, &cluster, size));
        }
        Err(failure) => findings.push(Finding::not_checked(&sink.subject, "topics are", &failure)),
    }
    Ok(findings)
}

/// Those of these topics that keep only the last record of each key.
pub async fn compacted(
    kafka: &KafkaConfig,
    client_id: &str,
    topics: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let cluster = cluster::cluster(kafka, client_id, topics).await?;
    let is_compacted = |topic: &cluster::FoundTopic| {
        topic.settings.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"))
    };
    Ok(cluster.topics.into_iter().filter(is_compacted).map(|topic| topic.name).collect())
}

/// One line for each broker that cannot be reached: an error if it is one of `leaders`, which get events now,
/// or if those are not known.
fn out_of_reach(
    subject: &str,
    brokers: &[Broker],
    leaders: Option<&BTreeSet<i32>>,
) -> Vec<Finding> {
    let finding = |broker: &Broker| {
        let Broker { id, address, obstacle } = broker;
        let message = format!(
            "broker {id} advertises the address `{address}`, which is unreachable from this host: \
             {}",
            obstacle.as_ref()?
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
    fn a_broker_out_of_reach_is_an_error_where_events_go_to_it_now() {
        let broker = |id, obstacle: Option<&str>| Broker {
            id,
            address: format!("b{id}:9092"),
            obstacle: obstacle.map(str::to_owned),
        };
        let refused = Some("Connection refused");
        let brokers = [broker(1, None), broker(2, refused), broker(3, refused)];
        let findings = out_of_reach("sink `events`", &brokers, Some(&BTreeSet::from([1, 2])));
        let lines: Vec<String> = findings.iter().map(ToString::to_string).collect();
        insta::assert_snapshot!(lines.join("\n"), @"
        error    sink `events`: broker 2 advertises the address `b2:9092`, which is unreachable from this host: Connection refused
                 fix: start broker 2 if it is down; if it is running, check DNS and firewalls, or set its `advertised.listeners` to an address that is reachable from this host
        warning  sink `events`: broker 3 advertises the address `b3:9092`, which is unreachable from this host: Connection refused
                 fix: start broker 3 if it is down; if it is running, check DNS and firewalls, or set its `advertised.listeners` to an address that is reachable from this host
        ");
        assert_eq!(out_of_reach("sink `events`", &brokers, None).len(), 2);
    }
}
