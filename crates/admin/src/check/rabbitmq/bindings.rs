//! Checks, for `pgoutbox check`, that each known destination of a RabbitMQ sink is routed to a
//! queue, and notes the routes whose other destinations may not be. It does no I/O: the caller
//! supplies a [`Topology`].

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use pgoutbox_relay::status::state::list_routing_keys;
use pgoutbox_report::finding::{Finding, Level};
use pgoutbox_sink_rabbitmq::TopologyFixes;

use super::name::Name;
use super::target::Target;
use super::topology::{RoutingOutcome, Topology};

/// The most findings of one kind, and the most queue names, that are listed.
const MAX_LISTED: usize = 20;

/// Returns a finding for each problem, and a summary of the bound routing keys. `destinations` are
/// `(exchange, routing key)` pairs. Those in `optional` need no queue, because their routes drop
/// unroutable events. `subject` names the sink in each finding.
pub(super) fn check(
    subject: &str,
    topology: &Topology,
    targets: &[Target],
    destinations: &BTreeSet<(String, String)>,
    optional: &BTreeSet<(String, String)>,
    fixes: &TopologyFixes,
) -> Vec<Finding> {
    let mut errors = Vec::new();
    // The routing keys that reach no queue, by exchange.
    let mut unbound = BTreeMap::<&str, Vec<&str>>::new();
    let mut unchecked = Vec::new();
    let mut dropped = Vec::new();
    let mut queues = BTreeSet::<String>::new();
    let mut routed_count = 0;
    for destination @ (exchange, routing_key) in destinations {
        match topology.route(exchange, routing_key) {
            RoutingOutcome::Queues(found) => {
                routed_count += 1;
                queues.extend(found);
            }
            RoutingOutcome::Unknown(kind) => {
                let message = format!(
                    "routing key `{routing_key}` of exchange `{exchange}` is not checked: \
                     exchanges of type `{kind}` do not route by key alone"
                );
                let mut fix = "send a test event, and see whether it reaches your consumer's queue"
                    .to_owned();
                if kind == "headers" {
                    fix += "; its binding needs strings, because the relay sends headers as text";
                }
                unchecked.push(Finding::ok(subject, message).fix(fix));
            }
            RoutingOutcome::Unroutable if optional.contains(destination) => {
                let message = format!(
                    "no queue is bound to exchange `{exchange}` for the routing key `{routing_key}`: \
                     these events are dropped (`unroutable: drop`)"
                );
                dropped.push(Finding::ok(subject, message));
            }
            RoutingOutcome::Unroutable if exchange.is_empty() => {
                let message = format!(
                    "queue `{routing_key}`, addressed through the default exchange, does not exist"
                );
                errors.push(Finding::error(subject, message).fix(fixes.declare_queue(routing_key)));
            }
            RoutingOutcome::Unroutable => unbound.entry(exchange).or_default().push(routing_key),
            RoutingOutcome::NoExchange => errors.push(missing_error(subject, exchange, fixes)),
            RoutingOutcome::Internal => errors.push(internal_error(subject, exchange)),
        }
    }
    // A missing or internal exchange gives the same error for each of its routing keys.
    errors.dedup();

    let mut findings: Vec<Finding> = Vec::new();
    for target in targets.iter().filter(|target| target.literal_destination().is_none()) {
        // A known destination has already shown that this exchange lacks a binding.
        if target.exchange.exact().is_some_and(|exchange| unbound.contains_key(exchange)) {
            continue;
        }
        let Some(finding) = check_template(subject, topology, target, fixes) else { continue };
        if !errors.contains(&finding) && !findings.contains(&finding) {
            findings.push(finding);
        }
    }

    for (exchange, routing_keys) in unbound {
        let names: Vec<Name> =
            routing_keys.iter().map(|key| Name::Exact((*key).to_owned())).collect();
        let fix = fixes.bind_queue(&exchange_to_bind(topology, exchange, &names));
        errors.push(unbound_error(subject, exchange, &routing_keys).fix(fix));
    }
    findings.extend(truncate_with_count(errors));
    findings.extend(truncate_with_count(indirect_delay_warnings(subject, topology, targets)));
    findings.extend(truncate_with_count(unchecked));
    findings.extend(truncate_with_count(dropped));

    // If no destination reaches a queue, the findings above cover all of them.
    if routed_count > 0 {
        let message = format!(
            "{routed_count} of {} routing keys are bound to queues: {}",
            destinations.len(),
            list_names(queues.iter().map(String::as_str).collect())
        );
        findings.push(Finding::ok(subject, message));
    }
    findings
}

/// Joins the first [`MAX_LISTED`] names, and counts the rest.
pub(super) fn list_names(mut names: Vec<&str>) -> String {
    let more = names.len().saturating_sub(MAX_LISTED);
    names.truncate(MAX_LISTED);
    let listed = names.join(", ");
    if more == 0 { listed } else { format!("{listed} and {more} more") }
}

/// Checks a target that depends on the events. Returns `None` if each of its events reaches a
/// queue.
fn check_template(
    subject: &str,
    topology: &Topology,
    target: &Target,
    fixes: &TopologyFixes,
) -> Option<Finding> {
    let number = target.route_number;
    let note = |what: &str| {
        let message = format!("route {number}: {what} are not checked");
        let fix = "run `check` again when the outbox has a row of each kind of event";
        Some(Finding::ok(subject, message).fix(fix))
    };
    let Some(exchange) = target.exchange.exact() else {
        if target.exchange.is_unknown() {
            return note("exchanges that no existing row names, and their queues,");
        }
        return note("missing exchanges and bindings that no existing row needs");
    };
    // These two outcomes do not depend on the routing key.
    match topology.route(exchange, /* routing_key */ "") {
        RoutingOutcome::NoExchange => return Some(missing_error(subject, exchange, fixes)),
        RoutingOutcome::Internal => return Some(internal_error(subject, exchange)),
        _ => {}
    }

    let reach = topology.reach(exchange, &target.routing_key);
    if !reach.certain_queues.is_empty() {
        return None;
    }
    if reach.may_name_any_queue {
        return note("queues that no existing row names");
    }
    if reach.queues.is_empty() && !exchange.is_empty() && !target.drops_unroutable {
        let message = format!(
            "exchange `{exchange}` has no queue for any routing key of route {number}: the broker \
             would return its events as unroutable"
        );
        let source = exchange_to_bind(topology, exchange, slice::from_ref(&target.routing_key));
        return Some(Finding::warning(subject, message).fix(fixes.bind_queue(&source)));
    }
    note("missing bindings that no existing row needs")
}

/// Returns the last exchange that the events to `entry` reach, if there is exactly one, and else
/// `entry`. A queue that is bound to an earlier exchange would bypass the routing of the later
/// ones.
fn exchange_to_bind(topology: &Topology, entry: &str, routing_keys: &[Name]) -> String {
    let mut last: BTreeSet<String> =
        routing_keys.iter().flat_map(|key| topology.last_exchanges(entry, key)).collect();
    match last.pop_first() {
        Some(only) if last.is_empty() => only,
        _ => entry.to_owned(),
    }
}

/// Warns of each route that reaches a delayed exchange through an ordinary one, where the sink
/// cannot tell a stored event from an unroutable one.
fn indirect_delay_warnings(subject: &str, topology: &Topology, targets: &[Target]) -> Vec<Finding> {
    let mut warnings = Vec::new();
    for target in targets {
        for entry in topology.exchanges_named(&target.exchange) {
            let Some(delayed) = topology.delayed_exchange_behind(&entry, &target.routing_key)
            else {
                continue;
            };
            let message = format!(
                "route {} reaches the delayed exchange `{delayed}` through `{entry}`: an event with \
                 `x-delay` counts as undelivered unless a queue also takes it at once",
                target.route_number
            );
            let fix = format!("publish the events with `x-delay` to `{delayed}` directly");
            warnings.push(Finding::warning(subject, message).fix(fix));
        }
    }
    warnings
}

fn missing_error(subject: &str, exchange: &str, fixes: &TopologyFixes) -> Finding {
    let message = format!("exchange `{exchange}` does not exist");
    Finding::error(subject, message).fix(fixes.declare_exchange(exchange))
}

fn internal_error(subject: &str, exchange: &str) -> Finding {
    let message = format!("exchange `{exchange}` is internal: clients cannot publish to it");
    Finding::error(subject, message)
}

/// Builds the one error for all `routing_keys` that `exchange` routes to no queue.
fn unbound_error(subject: &str, exchange: &str, routing_keys: &[&str]) -> Finding {
    let noun = if routing_keys.len() == 1 { "key" } else { "keys" };
    let message = format!(
        "no queue is bound to exchange `{exchange}` for the routing {noun} {}: the broker would \
         return these events as unroutable",
        list_routing_keys(routing_keys)
    );
    Finding::error(subject, message)
}

/// Keeps the first [`MAX_LISTED`] findings, and replaces the rest with one that counts them.
fn truncate_with_count(mut findings: Vec<Finding>) -> Vec<Finding> {
    let more = findings.len().saturating_sub(MAX_LISTED);
    findings.truncate(MAX_LISTED);
    if more > 0
        && let Some(last) = findings.last().cloned()
    {
        // A note is labeled as one only if it has a fix.
        let fix = if last.severity == Level::Ok { last.fix.clone() } else { None };
        findings.push(Finding { message: format!("and {more} more like these"), fix, ..last });
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Builds a topology without policies from the management API's JSON. Each binding is
    /// `[exchange, routing key, queue]`.
    fn topology(exchanges: Value, queues: Value, bindings: Value) -> Topology {
        let queue_binding = |source, destination: &str, key| {
            json!({
                "source": source, "destination": destination, "destination_type": "queue",
                "routing_key": key,
            })
        };
        let bindings = bindings.as_array().unwrap().iter();
        let bindings: Vec<Value> = bindings
            .map(|triple| queue_binding(&triple[0], triple[2].as_str().unwrap(), &triple[1]))
            .collect();
        let policies = Vec::new();
        Topology::new(
            from_value(exchanges).unwrap(),
            from_value(queues).unwrap(),
            from_value(Value::from(bindings)).unwrap(),
            policies,
        )
    }

    /// Checks these `(exchange, routing key)` pairs, and returns the severity and message of each
    /// finding.
    fn lines(topology: &Topology, destinations: &[(&str, &str)]) -> Vec<String> {
        let destinations =
            destinations.iter().map(|(exchange, key)| ((*exchange).into(), (*key).into()));
        let optional = BTreeSet::new();
        let fixes = TopologyFixes::new("http://mq:15672", "/");
        let findings =
            check("sink `tasks`", topology, &[], &destinations.collect(), &optional, &fixes);
        findings.iter().map(|it| format!("{} {}", it.severity, it.message)).collect()
    }

    #[test]
    fn each_fault_is_reported_once() {
        let topology = topology(
            json!([
                {"name": "a", "type": "direct", "durable": true},
                {"name": "h", "type": "headers", "durable": true},
            ]),
            json!([{"name": "q", "durable": true}]),
            json!([["a", "x", "q"], ["a", "y", "q"]]),
        );
        let destinations = [
            ("a", "x"),
            ("a", "y"),
            ("a", "w"),
            ("a", "z"),
            ("h", "x"),
            ("gone", "x"),
            ("gone", "y"),
            ("", "r"),
        ];
        insta::assert_snapshot!(lines(&topology, &destinations).join("\n"), @"
        error queue `r`, addressed through the default exchange, does not exist
        error exchange `gone` does not exist
        error no queue is bound to exchange `a` for the routing keys `w`, `z`: the broker would return these events as unroutable
        ok routing key `x` of exchange `h` is not checked: exchanges of type `headers` do not route by key alone
        ok 2 of 8 routing keys are bound to queues: q
        ");
    }

    #[test]
    fn a_route_without_known_keys_is_judged_by_its_exchange() {
        let topic = |name: &str| json!({"name": name, "type": "topic", "durable": true});
        let topology = topology(
            json!([topic("all"), topic("some"), topic("none")]),
            json!([{"name": "q", "durable": true}]),
            json!([["all", "#", "q"], ["some", "order.*", "q"]]),
        );
        let target = |exchange: &str| Target {
            route_number: 1,
            exchange: Name::Exact(exchange.to_owned()),
            routing_key: Name::Partial { prefix: String::new(), suffix: String::new() },
            is_dead_letter: false,
            drops_unroutable: false,
        };
        let targets = ["all", "some", "none", "gone", ""].map(target);
        let no_destinations = BTreeSet::new();
        let fixes = TopologyFixes::new("http://mq:15672", "/");
        let findings = check("s", &topology, &targets, &no_destinations, &no_destinations, &fixes);
        let first_line = |finding: &Finding| finding.to_string().lines().next().unwrap().to_owned();
        let lines: Vec<String> = findings.iter().map(first_line).collect();
        insta::assert_snapshot!(lines.join("\n"), @"
        note     s: route 1: missing bindings that no existing row needs are not checked
        warning  s: exchange `none` has no queue for any routing key of route 1: the broker would return its events as unroutable
        error    s: exchange `gone` does not exist
        note     s: route 1: queues that no existing row names are not checked
        ");
    }

    #[test]
    fn a_delayed_exchange_behind_an_ordinary_one_is_reported() {
        let exchange = |name: &str, kind: &str, arguments: Value| json!({"name": name, "type": kind, "durable": true, "arguments": arguments});
        let events = exchange("events", "topic", json!({"alternate-exchange": "later"}));
        let later = exchange("later", "x-delayed-message", json!({"x-delayed-type": "fanout"}));
        let topology = topology(json!([events, later]), json!([]), json!([]));
        let target = |exchange: &str| Target {
            route_number: 1,
            exchange: Name::Exact(exchange.to_owned()),
            routing_key: Name::Exact("k".to_owned()),
            is_dead_letter: false,
            drops_unroutable: false,
        };
        let warnings = indirect_delay_warnings("s", &topology, &["events", "later"].map(target));
        let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
        assert!(warning.message.contains("`later` through `events`"), "{warning:?}");
    }

    #[test]
    fn the_fix_binds_the_queue_to_the_only_last_exchange() {
        let exchange =
            |name: &str, kind: &str| json!({"name": name, "type": kind, "durable": true});
        let exchanges =
            json!([exchange("front", "fanout"), exchange("a", "topic"), exchange("b", "topic")]);
        let mut topology = topology(exchanges, json!([]), json!([]));
        let destinations = BTreeSet::from([("front".to_owned(), "order.E".to_owned())]);
        let fixes = TopologyFixes::new("http://mq:15672", "/");
        // The second binding makes the choice ambiguous.
        for (bound, expected) in [("a", "a"), ("b", "front")] {
            let bindings = json!([{
                "source": "front", "destination": bound, "destination_type": "exchange",
                "routing_key": "",
            }]);
            topology.add_bindings(from_value(bindings).unwrap());
            let findings = check("s", &topology, &[], &destinations, &BTreeSet::new(), &fixes);
            let [error] = findings.as_slice() else { panic!("{findings:?}") };
            assert_eq!(error.fix, Some(fixes.bind_queue(expected)));
        }
    }

    #[test]
    fn errors_beyond_the_listing_limit_are_only_counted() {
        let topology = topology(json!([]), json!([]), json!([]));
        let keys: Vec<String> = (0..100).map(|number| number.to_string()).collect();
        let destinations: Vec<(&str, &str)> = keys.iter().map(|key| ("", key.as_str())).collect();
        let lines = lines(&topology, &destinations);
        // All 100 queues are missing. One more line counts those that are not listed.
        assert_eq!(lines.len(), MAX_LISTED + 1);
        assert_eq!(lines[MAX_LISTED], "error and 80 more like these");
    }
}
