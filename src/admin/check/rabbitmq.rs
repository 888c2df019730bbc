//! Whether RabbitMQ has anything bound where events go, would keep them, and takes the largest of them.

mod bindings;
mod management;
mod queue;
mod topology;

use std::collections::BTreeSet;

use self::management::{Api, ResourceAlarm};
use super::surveyed::Surveyed;
use crate::config::{RabbitMqConfig, RouteConfig, TargetConfig};
use crate::report::finding::Finding;
use crate::routing::Destination;
use crate::sink::rabbitmq::ALARM_FIX;
use crate::sink::start::FixedDestinations;

/// Asks the management API, where the configuration names it.
pub(super) async fn ask(
    sink: &Surveyed<'_>,
    rabbitmq: &RabbitMqConfig,
    known: Option<&FixedDestinations>,
) -> Vec<Finding> {
    let limit = known.and_then(|known| known.details.largest);
    let too_large =
        |limit| too_large(&sink.subject, limit, sink.config.source.limits().max_event_size);
    let mut findings: Vec<Finding> = limit.and_then(too_large).into_iter().collect();
    let (Some(api), Some(server)) = (&rabbitmq.management, rabbitmq.servers.first()) else {
        let message = "alarms, bindings and queues are not checked: this requires the RabbitMQ management \
                       API (`management: {url: …}`)";
        findings.push(Finding::ok(sink.subject.clone(), message));
        return findings;
    };
    let literals = sink.config.targets(sink.index).filter_map(literal);
    let destinations: BTreeSet<_> = literals.chain(sink.of_rows.iter().filter_map(names)).collect();
    let targets = destinations.iter().map(|(exchange, _)| exchange.clone()).collect();
    let read = async {
        let api = Api::new(api, &rabbitmq.tls).await?;
        let (alarms, topology) =
            tokio::join!(api.alarms(), management::topology(&api, &server.vhost, targets));
        findings.extend(alarms.iter().map(|it| alarm(&sink.subject, it)));
        topology
    };
    let mut topology = match Box::pin(read).await {
        Ok(topology) => topology,
        Err(failure) => {
            let what = "bindings and queues are";
            findings.push(Finding::not_checked(&sink.subject, what, &failure));
            return findings;
        }
    };
    if let Some(how) = &rabbitmq.create {
        topology.create(how, &destinations);
    }
    findings.extend(bindings::judge(&sink.subject, &topology, &destinations, &optional(sink)));
    findings
}

fn alarm(subject: &str, ResourceAlarm { node, resource }: &ResourceAlarm) -> Finding {
    let message =
        format!("node `{node}` has a {resource} alarm, so RabbitMQ blocks all publishers");
    Finding::warning(subject, message).fix(ALARM_FIX)
}

/// The exchanges and routing keys that need no queue, because all their routes have `unroutable: drop`.
fn optional(sink: &Surveyed<'_>) -> BTreeSet<(String, String)> {
    let routes = || sink.config.routes.iter().filter(|route| route.sink == sink.index);
    let targets =
        |drops| routes().filter(move |it| it.drops_unroutable == drops).map(|it| &it.target);
    let required = targets(false).chain(routes().filter_map(RouteConfig::dead_letter));
    let of_rows = sink.of_rows.iter().filter(|it| !sink.optional.contains(it)).filter_map(names);
    let required: BTreeSet<_> = required.filter_map(literal).chain(of_rows).collect();
    let optional = targets(true).filter_map(literal).chain(sink.optional.iter().filter_map(names));
    optional.filter(|it| !required.contains(it)).collect()
}

fn literal(target: &TargetConfig) -> Option<(String, String)> {
    let TargetConfig::Exchange { exchange, routing_key } = target else { return None };
    Some((exchange.literal()?, routing_key.literal()?))
}

fn names(destination: &Destination) -> Option<(String, String)> {
    let Destination::Exchange { exchange, routing_key } = destination else { return None };
    Some((exchange.to_string(), routing_key.to_string()))
}

/// A warning where the broker takes bodies of `limit` bytes at most, and an event may be larger.
fn too_large(subject: &str, limit: usize, max_event_size: usize) -> Option<Finding> {
    let message = format!(
        "the broker accepts messages of at most {limit} bytes, but `max_event_size` is \
         {max_event_size}: an event between these sizes is undeliverable and blocks its ordering \
         key"
    );
    (max_event_size > limit).then(|| {
        Finding::warning(subject, message).fix(format!(
            "`max_event_size: {limit}` in the source's settings; or set both `max_message_size = \
             {max_event_size}` in rabbitmq.conf and `max_message_size: {max_event_size}` in the \
             sink, which cannot query the broker's limit"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_events_that_the_broker_refuses_are_a_matter() {
        assert_eq!(too_large("sink `s`", 16, 16), None);
        let finding = too_large("sink `s`", 16, 17).unwrap();
        assert!(finding.fix.unwrap().starts_with("`max_event_size: 16`"));
    }
}
