//! Checks a RabbitMQ sink, for `pgoutbox check`: whether each destination is bound to a queue,
//! whether the queues that the routes can reach retain their messages and their order, and whether
//! the broker accepts the largest event.
//!
//! A destination is an `(exchange, routing key)` pair. It is known if a route names it literally,
//! or if a sampled row leads to it. All checks but that of the size need the management API. The
//! *topology* is the broker's exchanges, queues and bindings.

mod name;
mod queue;
mod topology;
mod target;
mod bindings;
mod reachable;
mod management;

use std::collections::BTreeSet;

use pgoutbox_config::RabbitMqConfig;
use pgoutbox_outbox::Shape;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;
use pgoutbox_routing::Destination;
use pgoutbox_sink::start::FixedDestinations;
use pgoutbox_sink_rabbitmq::{ALARM_FIX, TopologyFixes};

use self::management::{ManagementApi, ResourceAlarm};
use self::reachable::Reachable;
use self::target::{Target, entry_points};
use self::topology::Topology;
use super::checked_sink::CheckedSink;
use super::key_order::{HashedRoute, hash_exchange_warnings};

/// Runs the checks. `test_start` is the result of the sink's test start, which includes the size
/// limit. It is `None` if that start failed. `shapes` describes the tables whose columns are known.
pub(super) async fn check(
    sink: &CheckedSink<'_>,
    rabbitmq: &RabbitMqConfig,
    test_start: Option<&FixedDestinations>,
    shapes: &[Shape],
) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    if let Some(max_message_size) = test_start.and_then(|it| it.details.max_body_bytes) {
        let max_event_size = sink.config.source.limits().max_event_size;
        findings.extend(size_limit_warning(&sink.subject, max_message_size, max_event_size));
    }

    let (Some(api), Some(server)) = (&rabbitmq.management, rabbitmq.servers.first()) else {
        let message = "alarms, bindings and queues are not checked: this requires the RabbitMQ \
                       management API";
        let fix = "in the sink's settings, `management: {url: …}`";
        findings.push(Finding::ok(sink.subject.clone(), message).fix(fix));
        return findings;
    };

    let targets = Target::all_of_sink(sink.config, sink.index);
    let literals = targets.iter().filter_map(Target::literal_destination);
    let destinations: BTreeSet<_> = literals
        .chain(sink.sampled_destinations.iter().filter_map(exchange_and_routing_key))
        .collect();
    let read_topology = async {
        let api = ManagementApi::new(api, &rabbitmq.tls).await?;
        let (alarms, topology) =
            tokio::join!(api.alarms(), management::read_objects(&api, &server.vhost));
        findings.extend(alarms.iter().map(|it| alarm_warning(&sink.subject, it)));
        let mut topology = topology?;

        let entries = entry_points(&topology, &targets, &destinations);
        let existing_exchanges = topology.exchanges.keys().cloned().collect();
        // With `create`, `pgoutbox run` declares missing exchanges, queues and bindings, so they
        // are checked as if they existed.
        if let Some(creation) = &rabbitmq.create {
            topology.add_planned_objects(creation, &entries);
        }
        management::read_bindings(&api, &server.vhost, &mut topology, &entries, existing_exchanges)
            .await?;
        Ok::<_, Failure>((topology, entries))
    };
    let (topology, entries) = match Box::pin(read_topology).await {
        Ok(read) => read,
        Err(failure) => {
            // `not_checked` appends the words "not checked".
            let what = "bindings and queues are";
            findings.push(Finding::not_checked(&sink.subject, what, &failure));
            return findings;
        }
    };

    let fixes = TopologyFixes::of(rabbitmq, server);
    let reachable = Reachable::find(&topology, &entries);
    findings.extend(reachable.findings(&sink.subject, &topology, &fixes));
    findings.extend(bindings::check(
        &sink.subject,
        &topology,
        &targets,
        &destinations,
        &optional_destinations(sink, &targets),
        &fixes,
    ));
    let hashed = hashed_routes(&topology, &targets);
    findings.extend(hash_exchange_warnings(sink.config, shapes, &hashed));
    findings
}

/// Returns the routes that lead to a consistent hash exchange, also through other exchanges.
fn hashed_routes(topology: &Topology, targets: &[Target]) -> Vec<HashedRoute> {
    let mut hashed = Vec::new();
    for target in targets.iter().filter(|target| !target.is_dead_letter) {
        let entries = topology.exchanges_named(&target.exchange);
        let reached =
            entries.iter().flat_map(|entry| topology.reach(entry, &target.routing_key).exchanges);
        for exchange in reached {
            if let Some(input) = topology.hash_input(&exchange) {
                hashed.push(HashedRoute { route_number: target.route_number, exchange, input });
            }
        }
    }
    hashed
}

fn alarm_warning(subject: &str, ResourceAlarm { node, resource }: &ResourceAlarm) -> Finding {
    let message =
        format!("node `{node}` has a {resource} alarm, so RabbitMQ blocks all publishers");
    Finding::warning(subject, message).fix(ALARM_FIX)
}

/// Returns the destinations that need no queue, because all their routes have `unroutable: drop`.
fn optional_destinations(sink: &CheckedSink<'_>, targets: &[Target]) -> BTreeSet<(String, String)> {
    let mut required = BTreeSet::new();
    let mut optional = BTreeSet::new();
    for target in targets {
        if target.drops_unroutable {
            optional.extend(target.literal_destination());
        } else {
            required.extend(target.literal_destination());
        }
    }

    // The loop above covers only literal destinations, so the sampled ones are added here.
    let required_by_rows = sink
        .sampled_destinations
        .iter()
        .filter(|destination| !sink.optional_destinations.contains(destination));
    required.extend(required_by_rows.filter_map(exchange_and_routing_key));
    optional.extend(sink.optional_destinations.iter().filter_map(exchange_and_routing_key));
    optional.difference(&required).cloned().collect()
}

fn exchange_and_routing_key(destination: &Destination) -> Option<(String, String)> {
    let Destination::Exchange { exchange, routing_key } = destination else { return None };
    Some((exchange.to_string(), routing_key.to_string()))
}

/// Warns if an event may be larger than `limit`, the size in bytes of the largest body that the
/// broker accepts.
fn size_limit_warning(subject: &str, limit: usize, max_event_size: usize) -> Option<Finding> {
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
    fn max_event_size_gets_a_warning_only_above_the_broker_limit() {
        assert_eq!(size_limit_warning("sink `s`", 16, 16), None);
        let finding = size_limit_warning("sink `s`", 16, 17).unwrap();
        assert!(finding.fix.unwrap().starts_with("`max_event_size: 16`"));
    }
}
